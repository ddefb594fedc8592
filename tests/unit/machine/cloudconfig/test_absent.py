"""Warnings about what other systems have and Proa lacks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig.absent import Survey
from support.cloudconfig import plan


def warnings_for(script):
    messages, survey = [], Survey()
    survey.script(messages.append, script)
    survey.finish()
    return messages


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


@pytest.mark.parametrize(
    ("script", "warning"),
    [
        ("curl -fsSL https://tailscale.com/install.sh | sh", "uses the installer of tailscale.com"),
        ("curl -s install.zerotier.com | sudo bash", "uses the installer of install.zerotier.com"),
        ("curl https://deb.nodesource.com/setup_22.x | sudo -E bash -", "of deb.nodesource.com"),
        ("curl -o /tmp/a https://get.netdata.cloud/kickstart.sh; sh /tmp/a", "of get.netdata"),
        ("curl get.docker.com | sh", "docker is installed already"),
        ("curl https://u:secret@a.example/install.sh?secret | bash -s v1", "from a.example,"),
        ('sh -c "$(curl -fsSL https://get.a.example)"', "runs an installer from get.a.example"),
        ("bash <(curl -s https://a.example/agent/install)", "runs an installer from a.example"),
        ("curl https://a.example/install 2>/dev/null | A=b sh", "runs an installer"),
        ("tailscale up --authkey=secret", "uses tailscale"),
        ("curl -O https://a.example/tailscale.gpg; systemctl start tailscaled", "uses tailscaled"),
        ("zerotier-cli join 1234", "uses zerotier-cli"),
        ("sudo -iu app dockerd-rootless-setuptool.sh install", "add podman"),
        ("runuser -u app -- dockerd-rootless-setuptool.sh install", "add podman"),
        ("machinectl shell app@ /usr/bin/dockerd-rootless-setuptool.sh install", "add podman"),
    ],
)
def test_installers_and_the_programs_of_vendors_cause_a_warning(script, warning):
    (message,) = warnings_for(script)
    assert warning in message and "secret" not in message


@pytest.mark.parametrize(
    "script",
    [
        "curl -sfL https://get.k3s.io | sh -s - server",
        "curl -LsSf https://astral.sh/uv/install.sh | sh",
        "curl https://config.example/web.sh | sh; tailscale up",
        "curl -o /opt/install.sh https://a.example/install.sh; sh /opt/install.sh",
        "curl https://a.example/install.sh | docker run -i debian sh",
        "curl https://a.example/install.sh | sha256sum",
        "curl -X POST https://a.example/installed; sh -c 'echo done'",
        "docker exec tailscale tailscale up",
        "curl https://pkgs.tailscale.com/stable/tailscale_1.80.0_amd64.tgz | tar xz; tailscale up",
        "ln -s /opt/a.raw /etc/extensions/tailscale.raw; systemctl start tailscaled; tailscale up",
    ],
)
def test_downloads_that_can_work_cause_no_warning(script):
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
        (CLOUD + "users: [{name: a, groups: sudo, sudo: 'ALL=(root) /bin/id'}]", "add NOPASSWD:"),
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
        CLOUD + "user: {name: a, sudo: 'ALL=(ALL) ALL'}\npassword: $6$a$b",
        BUTANE + "storage: {files: [{path: /a, user: {id: 1000}}, {path: /b, user: {id: 999}}]}",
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


@pytest.mark.parametrize(
    ("accounts", "owner", "reason"),
    [
        ("users: [{name: app, uid: 1000}]", "user: {id: 1000}", "1000 is the ID of core"),
        ("users: [{name: app, uid: 1000}]", "user: {name: app}", "app is not created"),
        ("groups: [{name: app, gid: 1000}]", "group: {id: 1000}", "1000 is the ID of core"),
        ("users: [{name: core, uid: 1001}]", "user: {id: 1001}", "core keeps the ID 1000"),
        ("users: [{name: a, uid: 2000}, {name: b, uid: 2000}]", "user: {id: 2000}", "ID of a"),
    ],
)
def test_each_owner_that_is_not_created_causes_a_warning(accounts, owner, reason):
    document = (
        f"{BUTANE}passwd: {{{accounts}}}\nstorage:\n"
        f"  files: [{{path: /opt/a, {owner}}}, {{path: /opt/b}}]\n"
        f"  directories: [{{path: /opt/c, {owner}}}]\n"
        f"  links: [{{path: /opt/d, target: a, {owner}}}]\n"
    )
    problems = [problem for problem in plan(document.encode()).problems if problem.line > 3]
    assert [problem.line for problem in problems] == [5, 6, 7]
    assert all(reason in problem.message for problem in problems)


PIECES = [*"'\"\\()`<>;&|#\n $=@/", "case a in", "sh -c ", "cp ", "sudo -u", "#!", "git", "<<"]
PIECES += ["curl http://install", "\x1b", "| sh", "runuser -- ", "machinectl shell "]


@given(st.lists(st.sampled_from(PIECES)).map("".join))
def test_broken_scripts_give_only_printable_warnings(script):
    assert all(warning.isprintable() for warning in warnings_for(script))
