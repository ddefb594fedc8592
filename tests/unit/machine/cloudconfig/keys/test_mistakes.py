"""A mistake gives nobody more access, spares the other entries, and is explained."""

from __future__ import annotations

import pytest

from proa.machine.cloudconfig.changes import AuthorizeKeys
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.network import forms
from support.cloudconfig import config_of, load_config, plan, problems_of

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"
WHOLE_KEY = f"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI{'B' * 43}"


def read(body):
    config, problems = load_config(f"#cloud-config\n{body}\n".encode())
    assert {problem.level for problem in problems} == {"warning"}
    return config


@pytest.mark.parametrize(
    ("written", "mode"),
    [
        *((f"permissions: {mode}", mode) for mode in (0o400, 0o440, 0o500, 0o555, 0o660, 0o2755)),
        ('"permissions": "256"', 0o400),
        ("permissions: '420'", 0o600),
        ("permissions: [0600]", 0o600),
        ("permission: '0600'", 0o600),
        ("Permissions: 256", 0o400),
        ("mode: '0640'", 0o640),
        ("mode: '0777'", 0o644),
        ("owner: $NAME, permissions: '4755'", 0o755),
        ("onwer: web, permissions: '6750'", 0o750),
    ],
)
def test_a_mistaken_mode_gives_no_more_access_than_was_meant(written, mode):
    assert read(f"write_files: [{{path: /opt/a, {written}}}]").write_files[0].mode == mode


def test_no_decimal_number_gives_others_more_than_its_mode():
    octal = (411, 440, 444)  # as decimal numbers, these are modes that nobody uses
    modes = [mode for mode in range(0o1000) if mode not in (410, *octal)]
    items = "".join(f"- {{path: /opt/a, permissions: {mode}}}\n" for mode in modes)
    files = read(f"write_files:\n{items}").write_files
    assert [m for m, file in zip(modes, files, strict=True) if file.mode & ~m & 0o7077] == []


@pytest.mark.parametrize("user", ["$NAME", "{name: a b}", "{name: ''}", "{nmae: bob}", "[bob]"])
def test_core_gets_nothing_of_an_invalid_default_user(user):
    body = f"user: {user}\npassword: a\nssh_authorized_keys: [{KEY}]\nssh_import_id: [gh:a]"
    cloud = f"{KEY}.cloud"
    planned = plan(f"#cloud-config\n{body}".encode(), Metadata(ssh_keys=(cloud,)))
    assert planned.changes == (AuthorizeKeys("core", (cloud,), tolerated=(KEY,)),)


@pytest.mark.parametrize(
    "line",
    [
        *("usr: a", "User: a", "username: a", "user:", "system_info: {default_user: {name: a}}"),
        *("users: [{name: a}]", "users: a, b", "users: {a: true}"),
    ],
)
def test_core_does_not_get_the_password_if_another_user_may_be_meant(line):
    assert read(f"{line}\npassword: a").passwords == ()


@pytest.mark.parametrize(
    "users", ["[default, a]", "a, default", "{default: true, a: true}", "[{name: core}]", "[]"]
)
def test_core_gets_the_password_if_it_is_one_of_the_users(users):
    assert [one.user for one in read(f"users: {users}\npassword: a").passwords] == ["core"]


@pytest.mark.parametrize("text", ["$PASSWORD", "${var.pw}", "{{ secret }}", "<your password>"])
def test_a_variable_of_a_template_becomes_no_password(text):
    config = read(f"password: '{text}'\nuser: {{name: a, plain_text_passwd: '{text}'}}")
    assert (config.passwords, config.users[0].plain_text_passwd) == ((), None)
    assert read(f"password: '{text}7'").passwords


@pytest.mark.parametrize(
    "written",
    [
        *("contents: a", "content: a, Append: true", "content: a, append: $A"),
        *("content: a, overwrite: flase", "source: {uri: 'https://a.example', Hash: b}"),
    ],
)
def test_a_mistake_does_not_replace_a_file_with_the_wrong_content(written):
    assert read(f"write_files: [{{path: /etc/ssh/sshd_config, {written}}}]").write_files == ()


@pytest.mark.parametrize(
    ("written", "mode"),
    [("Mode: 384", 0o600), ("permissions: '0400'", 0o400), ("mdoe: 0777", 0o644)],
)
def test_a_misspelt_restriction_of_butane_still_applies(written, mode):
    storage = f"storage: {{files: [{{path: /a, contents: {{inline: a}}, {written}}}]}}"
    passwd = "passwd: {users: [{name: a, Shell: /bin/false}]}"
    config, _ = load_config(f"variant: flatcar\nversion: 1.0.0\n{storage}\n{passwd}".encode())
    assert (config.write_files[0].mode, config.users[0].shell) == (mode, "/bin/false")


@pytest.mark.parametrize(
    "written",
    [
        *("sudo: false", "sudo: 'False'", "sudo: ~", "Sudo: no", "groups: $A", "group: web"),
        *("sudo: 'ALL=NOPASSWD:/bin/ls'", "sudo: [ALL=ALL, '!/bin/su']"),
    ],
)
def test_a_restricted_default_user_cannot_become_root(written):
    config, _ = load_config(f"#cloud-config\nuser: {{name: bob, {written}}}".encode())
    assert not {"sudo", "docker"} & {*config.users[0].groups}


@pytest.mark.parametrize(
    ("written", "name", "value"),
    [
        ("lock_password: true", "lock_passwd", True),
        ("lock_password: false", "lock_passwd", None),
        ("expire_date: 2999-01-01", "expiredate", "2999-01-01"),
        ("shell: nologin", "shell", "/usr/sbin/nologin"),
        ("shell: git-shell", "shell", "/usr/sbin/nologin"),
        ("Shell: /bin/false", "shell", "/bin/false"),
        ("Sudo: ALL=ALL", "sudo", ()),
        ("sudo: [ALL=(ALL) ALL, '!/bin/su']", "sudo", ("ALL=(ALL) ALL", "ALL=(ALL:ALL) !ALL")),
    ],
)
def test_a_mistaken_restriction_of_a_user_still_applies(written, name, value):
    assert getattr(read(f"users: [{{name: a, {written}}}]").users[0], name) == value


@pytest.mark.parametrize(
    ("body", "wrong"),
    [
        ("runcmd: [%s ls]", "{echo a: b},"),
        ("users: [%s a]", "{name: $A, lock_passwd: $B}, [b],"),
        ("users: {%s a: true}", "b: [c],"),
        ("groups: [%s a]", "[b], {$A: c},"),
        ("write_files: [%s {path: /opt/a}]", "a, {path: /opt/b, content: {a: b}},"),
        ("coreos: {units: [%s {name: a.service, enable: true}]}", "b.service, {name: c},"),
        ("chpasswd: {list: [%s 'a:RANDOM']}", "b, {c: d}, 'e:random',"),
        (f"ssh_authorized_keys: [%s {KEY}]", "{a: b},"),
        ("mounts: [%s [sdb, /data]]", "sdc,"),
        ("packages: [%s podman]", "[[a]],"),
    ],
)
def test_a_wrong_entry_does_not_take_the_others_with_it(body, wrong):
    assert read(body % wrong) == config_of(body % "")


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ("users: [default, {name: a, expiredate: 2012-09-01}]", "is in the past"),
        ("write_files: [{path: /etc/hostname, content: a}]", "set only the key hostname"),
        ("manage_etc_hosts: true\nwrite_files: [{path: /etc/hosts}]", "use one of them"),
        ("users: [default, {name: ops, groups: wheel}]", "sudo"),
        ("groups: [{wheel: [core]}]", "sudo"),
        ("users: [{name: core, sudo: false}]", "core is in the group sudo"),
        ("users: [{name: core, shell: /bin/false}]", "usermod --shell"),
        ("coreos: {units: [{name: rpcbind.service, enable: true}]}", "is ignored"),
        ("proa: {update: {reboot_delay: 0}}", "the default applies"),
        ("HOSTNAME: a", 'keys are case-sensitive; did you mean "hostname"?'),
        ("Package_Update: true", "keys are case-sensitive"),
        ("power_state: {mode: Reboot}", "write it in lower case"),
        ("write_files: [{path: /opt/a, encoding: Base64}]", "write it in lower case"),
        ("users: [Default]", "write it in lower case"),
        ("swap: {size: 2g}", "write it in upper case"),
        ("timezone: europe/berlin", "is case-sensitive"),
        ('hostname: "a\\_"', "no-break space"),
        ('runcmd:\n- echo "a # b"', "starts a comment"),
        ("password: #secret", "starts a comment"),
        ("password: &secret", "starts an anchor"),
        ("write_files: [{path: /opt/a, content: !!binary IyEvYmluL3NoDQo=}]", "Windows line ends"),
        ("runcmd: [[ls, ~]]", "is null in YAML"),
        ("runcmd:\n- [ -d /opt ]", "is a list with one item"),
        ("mounts: [[sdb, /data, ext4, defaults,noatime]]", "quote options"),
        ("write_files:\n- path: /opt/a\n  content: >\n    #!/bin/sh\n    ls", "into one line"),
        ("write_files:\n- path: /opt/a\n  content:\n    A=1\n    B=2", "into one line"),
        ("runcmd:\n- docker run \\\n    nginx", "into one line"),
        ("runcmd:\n- >\n  mkdir /a\n  touch /a/b", "into one line"),
        ("runcmd:\n- cat >/a <<EOF\n  b\n  EOF", "into one line"),
        ("runcmd:\n- ls\n  - id", "indent all items"),
        ("runcmd:\n  -ls\n  -id", "space after the dash"),
        ("runcmd:\n- ! grep a /b && ls", "starts a tag"),
        ("runcmd: [[echo, a, '>', /b]]", "as one string"),
        ("runcmd: [install -m 755 a /usr/bin/]", "/usr/bin/a, which is read-only"),
        ("runcmd: [curl -Lo /bin/a example.com]", "read-only"),
        ("runcmd: [echo >/lib/systemd/system/a.service]", "read-only"),
        ("runcmd: [systemctl restart nginx]", "in a container"),
        ("runcmd: [restart ssh]", "use systemctl"),
        ("bootcmd: [[curl, example.com]]", "before the network is up"),
        ("runcmd: [source /etc/environment]", "needs bash"),
        ("runcmd: [usermod -aG wheel core]", 'use "sudo"'),
        ("users: [{name: a, primary_group: wheel}]", 'use "sudo"'),
        ("users: [{name: a, sudo: a ALL=(ALL) ALL}]", "leave out the user's name"),
        ("users: [{name: a, sudo: ALL=(ALL) NOPASSWD ALL}]", "add a colon"),
        ("users: [{name: a, sudo: ALL=(ALL ALL}]", "parenthesis"),
        ("users: [{name: a, sudo: ALL=(ALL) docker}]", "full path"),
        ("users: [{name: a, runcmd: [ls]}]", "top level"),
        ("users:\n  name: a", '"- name:"'),
        ("password: {a}", "start with {"),
        (f"ssh_authorized_keys:\n  {KEY}\n  {KEY}", "only the first works"),
        (f"ssh_authorized_keys:\n- {WHOLE_KEY[:60]}\n  {WHOLE_KEY[60:]}", "incomplete"),
        ("ssh_authorized_keys: [~/.ssh/id_rsa.pub]", "not its name"),
        (f"ssh_keys: [{KEY}]", "use ssh_authorized_keys"),
        ("coreos:\nunits: []", "indent it under coreos"),
        ("mounts: [sdb /data]", "like a line of fstab"),
        ("proa: {containers: [{name: web, image: a, user: b}]}", "--user="),
        ("write_files:\n- path: /a\n  content: |\n    a\n    permissions: '0600'", "is not set"),
        ("write_files: [{path: /a, content: IyEvYmluL3NoCg==}]", "set encoding"),
        ("write_files: [{path: /opt/a/}]", "proa.directories"),
        ("write_files: [{path: /lib/systemd/system/a.service}]", "/etc/systemd/system"),
        ("write_files: [{path: /etc/ssh/sshd_config.d/a, content: a}]", "end with .conf"),
        ("write_files: [{path: /etc/sudoers.d/a.b, content: a}]", "names with a dot"),
    ],
)
def test_the_warning_names_the_cause(body, cause):
    (problem,) = problems_of(f"{body}\n")
    assert ": warning: " in problem
    assert cause in problem


@pytest.mark.parametrize(
    "body",
    [
        "hostname: a # the name",
        "hostname: a #the name",
        "runcmd: [cp /usr/bin/a /usr/local, cp -t /opt /bin/a, curl --cacert /usr/share/a b]",
        "runcmd:\n- >\n  A=1\n  B=2\n  ls",
        "packages: [{apt: [[curl, 8.0]]}]",
        f"ssh_authorized_keys: [{WHOLE_KEY}]",
        "users: [{name: a, groups: [users, admin], sudo: ALL=(ALL) ALL}]",
        "users: [{name: a, groups: [wheel, sudo]}]",
        "users: [{name: a, sudo: ['ALL = (root) NOPASSWD: /bin/ls a=b', ALL=sudoedit /a]}]",
        "runcmd:\n- >\n  mkdir /a &&\n  touch /a/b",
        "runcmd:\n- >\n  docker run alpine\n  echo a",
        "runcmd:\n- >\n  A=1\n  ls",
        "write_files:\n- path: /opt/a\n  content: >\n    #!/bin/sh\n\n    ls",
        "hostname: a\nwrite_files: [{path: /etc/hostname, content: a}]",
        "users: [{name: a, expiredate: 2999-01-01}]",
    ],
)
def test_what_works_as_meant_causes_no_warning(body):
    assert problems_of(f"{body}\n") == []


@pytest.mark.parametrize(
    ("body", "advice"),
    [
        ("hostname:a\nfqdn: b", "on the line before, add a space after the colon"),
        ("runcmd:\n- ls\n-id -u", "add a space after the dash"),
        ("runcmd:\n- [ -f /a ] && ls", "quote the command"),
        ('runcmd:\n- "/opt/a b" c', "quote the whole value"),
        ('runcmd:\n- "grep a\\.b /c"', "single quotes"),
        ("users:\n%{ for a in b ~}", "Terraform"),
    ],
)
def test_a_syntax_error_says_what_to_do(body, advice):
    assert advice in problems_of(f"{body}\n")[0]


@pytest.mark.parametrize(
    "body",
    [
        "password: !hunter2",
        "chpasswd: {root:hunter2}",
        "users: ['bob:hunter2']",
        "proa: {containers: [{name: web, image: a, env: {A=hunter2}, secrets: {b:hunter2}}]}",
        "proa: {containers: [{name: web, image: 's3://a/b?token=hunter2'}]}",
        "proa: {update: {fleet_lock: 'htps://a:hunter2@b'}}",
    ],
)
def test_a_mistyped_secret_is_not_repeated(body):
    _, problems = load_config(f"#cloud-config\n{body}\n".encode())
    assert problems
    assert "hunter2" not in repr(problems)


def test_a_network_key_without_a_number_probably_means_ipv4():
    _, problems = forms.read("v2", b"ethernets: {eth0: {dhcp: true, gateway: 192.0.2.1}}")
    assert [problem.suggestion for problem in problems] == ["dhcp4", "gateway4"]
