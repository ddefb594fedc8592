"""Warnings about what other systems have and Proa lacks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig.absent import Survey
from support.cloudconfig import plan


def warnings_for(script):
    found, survey = [], Survey()
    survey.script(found.append, script)
    survey.finish()
    return found


@pytest.mark.parametrize(
    "script",
    [
        "/usr/bin/wget x; wget y",
        "cd /opt && A=b sudo -u git -E timeout 10 wget x 2>&1",
        "if true; then wget x; fi",
        "until wget x; do sleep 1; done",
        "a=$(wget x)",
        'echo "it is $(wget x)"',
        "echo `wget x` git",
        "(true; echo) | wget -",
        "bash -ec 'true; wget x'",
        'su - git -c "wget x"',
        "bash <(wget x)",
        "cloud-init-per once git wget x",
        "# don't\nwget x",
        "cat <<-'END' >/opt/a\n\tgit's\n\tEND\nwget x",
        "case $1 in git|perl) true;; make) wget x;; esac",
        "get() { wget x; }",
        "#!/usr/bin/env bash\nwget x",
    ],
)
def test_a_missing_program_is_found_wherever_the_shell_runs_it(script):
    assert warnings_for(script) == ["uses wget, which does not work on Proa: use curl"]


@pytest.mark.parametrize(
    "script",
    [
        "docker run debian sh -c 'apt-get update && apt-get install git'",
        "docker run -v $(pwd):/a debian \\\n  git clone x",
        "docker build - <<EOF\nRUN true && apt-get update\nEOF",
        'ssh other "true; wget x"',
        "echo 'a; wget' # ; git",
        "/opt/bin/git pull; ./make",
        "curl -o /usr/local/bin/git https://example.com/git; git pull",
        "install -m 755 a/socat /usr/local/bin/; socat",
        "if command -v apt-get; then apt-get update; fi",
        "service() { true; }; service a",
        "tools=(git\nwget); echo $((at + 1)); host=a",
        "#!/usr/bin/python3\nhost = 1",
        "proactl extension enable podman; systemctl start podman.socket",
        "systemctl disable --now snapd",
        "echo a >/etc/iptables/rules.v4; iptables-restore </etc/iptables/rules.v4",
        "echo a >/etc/cron.d/a; docker run -v /etc/cron.d:/jobs:ro cron",
    ],
)
def test_what_runs_elsewhere_or_is_brought_along_causes_no_warning(script):
    assert warnings_for(script) == []


CLOUD = "#cloud-config\n"
BUTANE = "variant: flatcar\nversion: 1.0.0\n"
SCRIPT = 'write_files: [{path: /opt/a.sh, content: "#!/bin/sh\\nwget x"}]\n'
RULES = "storage: {files: [{path: /var/lib/iptables/rules-save}]}\n"
NO_DOCKER = "storage: {links: [{path: /etc/extensions/docker-flatcar.raw, target: /dev/null}]}"
NO_UPDATES = NO_DOCKER.replace(
    "extensions/docker-flatcar.raw", "systemd/system/update-engine.service"
)
AUTHORITY = "write_files: [{path: /etc/ssl/certs/a.pem, content: BEGIN CERTIFICATE}]\n"


def unit(line):
    return f'systemd: {{units: [{{name: a.service, contents: "[Service]\\n{line}"}}]}}'


@pytest.mark.parametrize(
    ("document", "alternative"),
    [
        (CLOUD + "write_files: [{path: /etc/cron.d/backup, content: a}]", "timer"),
        (CLOUD + "write_files: [{path: /etc/rc.local, content: a}]", "systemd unit"),
        (CLOUD + "runcmd: ['echo a | crontab -']", "timer"),
        (CLOUD + "runcmd: ['echo a >> /etc/crontab']", "timer"),
        (CLOUD + "runcmd: [service docker restart]", "systemctl"),
        (CLOUD + "runcmd: [[adduser, --gecos, '', deploy]]", "useradd"),
        (CLOUD + "bootcmd: [[sh, -c, 'git pull']]", "container"),
        (CLOUD + SCRIPT + "runcmd: [sh /opt/a.sh]", "curl"),
        (CLOUD + "users: [default, {name: ops, groups: wheel}]", '"sudo"'),
        (CLOUD + "coreos: {units: [{name: rpcbind.service, enable: true}]}", "add nfs to"),
        (CLOUD + "coreos: {units: [{name: wg-quick@a.service, command: start}]}", "wireguard"),
        ("#!/bin/sh\nupdate-ca-certificates", "ca_certs"),
        ("#!/usr/bin/env python\n", "python3"),
        (BUTANE + RULES, "nftables"),
        (BUTANE + "systemd: {units: [{name: iptables-restore.service, enabled: true}]}", "nft"),
        (BUTANE + unit("ExecStart=-/usr/bin/rkt run a"), "docker"),
        (BUTANE + unit("Requires=coreos-metadata.service"), "/etc/environment"),
        (BUTANE + NO_DOCKER, "mask"),
        (CLOUD + "coreos: {units: [{name: sshd.service, mask: true}]}", "mask ssh.service"),
        (BUTANE + "systemd: {units: [{name: sshd.socket, mask: true}]}", "mask ssh.service"),
        (BUTANE + "systemd: {units: [{name: zincati.service, mask: true}]}", "proa-update.timer"),
        (BUTANE + NO_UPDATES, "proa-update.timer"),
        (CLOUD + "runcmd: [systemctl disable --now locksmithd]", "REBOOT_STRATEGY=off"),
        (CLOUD + "runcmd: [usermod -aG docker ubuntu]", '"user: ubuntu"'),
        (CLOUD + "runcmd: ['chown -R ec2-user: /srv']", "creates it"),
        (CLOUD + "chpasswd: {list: ['debian:RANDOM']}", "creates it"),
        (CLOUD + "groups: [{docker: [ubuntu]}]", "creates it"),
        (CLOUD + "groups: [{ops: {gid: 1000}}]", "use another one"),
        (BUTANE + "passwd: {users: [{name: a, uid: 1000}]}", "use another one"),
        (
            BUTANE + "storage: {files: [{path: /a, user: {id: 500}, group: {id: 500}}]}",
            "use the name core",
        ),
        (CLOUD + AUTHORITY, "ca_certs"),
    ],
)
def test_a_document_that_relies_on_another_system_is_told_the_alternative(document, alternative):
    (problem,) = plan(document.encode()).problems
    assert problem.level == "warning"
    assert alternative in problem.message


@pytest.mark.parametrize(
    "document",
    [
        CLOUD + "runcmd: [git pull]\nwrite_files: [{path: /usr/local/bin/git, content: a}]",
        CLOUD + "runcmd: [usermod -aG docker ubuntu]\nuser: ubuntu",
        CLOUD + "runcmd: [useradd -m admin, passwd -l admin, systemctl stop sshd]",
        CLOUD + "coreos: {units: [{name: update-engine.service, mask: true}]}",
        CLOUD + AUTHORITY + "coreos: {etcd2: {trusted_ca_file: /etc/ssl/certs/a.pem}}",
        CLOUD + "runcmd: [podman ps]\nproa: {extensions: [podman]}",
        CLOUD + SCRIPT + "runcmd: ['docker run -v /opt:/opt debian /opt/a.sh']",
        CLOUD + "coreos: {units: [{name: cron.service, command: start, content: '[Unit]'}]}",
        BUTANE + RULES + unit("ExecStart=iptables-restore /var/lib/iptables/rules-save"),
    ],
)
def test_a_document_that_brings_what_it_uses_gets_no_warning(document):
    assert plan(document.encode()).problems == ()


PIECES = [*"'\"\\()`<>;&|#\n $=@/", "case a in", "sh -c ", "cp ", "sudo -u", "#!", "git", "<<"]


@given(st.lists(st.sampled_from(PIECES)).map("".join))
def test_broken_scripts_give_only_printable_warnings(script):
    assert all(warning.isprintable() for warning in warnings_for(script))
