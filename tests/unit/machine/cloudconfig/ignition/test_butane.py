"""Butane configs have the same effect as the Ignition configs that butane generates from them."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from proa.machine.cloudconfig.changes import (
    AuthorizeKeys,
    CommandUnit,
    Directory,
    EnableUnit,
    EnsureUser,
    Link,
    SetHostname,
    User,
    WriteFile,
)
from proa.machine.cloudconfig.document.resource import Resource
from proa.machine.cloudconfig.plan import Plan
from support.cloudconfig import plan

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"
HEAD = "variant: flatcar\nversion: 1.1.0\n"


def changes(body: str, head: str = HEAD) -> list[Any]:
    """Return the changes for a config, which must have no problems."""
    result = plan(f"{head}{body}".encode())
    assert [str(problem) for problem in result.problems] == []
    return list(result.changes)


def problems(body: str, head: str = HEAD) -> list[str]:
    return [str(problem) for problem in plan(f"{head}{body}".encode()).problems]


def one_file(keys: str) -> Any:
    (change,) = changes(f"storage: {{files: [{{path: /srv/a, {keys}}}]}}\n")
    return change


# Supported configs.


@pytest.mark.parametrize("version", ["1.0.0", "1.1.0"])
def test_supported_versions_of_flatcar(version: str) -> None:
    assert plan(f"variant: flatcar\nversion: {version}\n".encode()) == Plan((), (), False)


@pytest.mark.parametrize("minor", range(8))
def test_supported_versions_of_fcos(minor: int) -> None:
    assert plan(f"# my machine\nversion: 1.{minor}.0\nvariant: fcos\n".encode()) == Plan(
        (), (), False
    )


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        ("variant: openshift\nversion: 4.14.0\n", '1: error: variant "openshift" is not supported'),
        (
            "variant: fcos\nversion: 1.8.0\n",
            '2: error: version "1.8.0" of fcos is not supported; use',
        ),
        (
            "variant: flatcar\nversion: 1.2.0-experimental\n",
            "is not supported; use one of 1.0.0, 1.1.",
        ),
        ("variant: flatcar\n", "is not a Butane config: it has no variant and version"),
    ],
)
def test_unsupported_variants_and_versions_are_rejected(head: str, expected: str) -> None:
    (problem,) = problems(
        f"passwd: {{users: [{{name: core, ssh_authorized_keys: ['{KEY}']}}]}}", head
    )
    assert expected in problem


def test_a_cloud_config_with_the_key_variant_is_not_butane() -> None:
    (problem,) = plan(b"#cloud-config\nvariant: x\n").problems
    assert problem.message == "variant is not a known key; ignored"


# Differences from Ignition.


@pytest.mark.parametrize(
    ("text", "mode"),
    [
        ("0644", 0o644),
        ("0o644", 0o644),
        ("420", 0o644),
        ("0x1a4", 0o644),
        ("0b110100100", 0o644),
        ("0_644", 0o644),
        ("00", 0),
    ],
)
def test_modes_are_numbers_of_yaml(text: str, mode: int) -> None:
    assert one_file(f"mode: {text}, contents: {{inline: x}}") == WriteFile(
        "/srv/a", b"x", mode, overwrite=False
    )


@pytest.mark.parametrize(("text", "meant"), [("0420", "0644"), ("0o256", "0400"), ("0416", "0640")])
def test_a_decimal_mode_with_a_leading_zero_causes_a_warning(text: str, meant: str) -> None:
    (problem,) = problems(f"storage: {{files: [{{path: /srv/a, mode: {text}}}]}}\n")
    assert f"looks like the decimal {text[-3:]}; for that write {meant}; " in problem


@pytest.mark.parametrize(("version", "mode"), [("1.6.0", 0o755), ("1.7.0", 0o4755)])
def test_setuid_needs_fcos_1_7(version: str, mode: int) -> None:
    text = f"variant: fcos\nversion: {version}\nstorage: {{files: [{{path: /a, mode: 04755}}]}}"
    assert [change.mode for change in plan(text.encode()).changes] == [mode]


@pytest.mark.parametrize(
    ("key", "instead"),
    [
        ("hostname", "/etc/hostname"),
        ("network", "/etc/systemd/network"),
        ("ssh_authorized_keys", "passwd.users"),
        ("runcmd", "systemd.units"),
        ("locksmith", "update.conf"),
        ("etcd", "cloud-config"),
    ],
)
def test_keys_of_other_formats_get_an_alternative(key: str, instead: str) -> None:
    (problem,) = problems(f"{key}: a\n")
    assert problem.startswith(f"line 3: warning: {key} is ignored: ")
    assert instead in problem


@pytest.mark.parametrize(
    "body",
    [
        "systemd: {units: [{name: iptables-restore.service, enabled: true}]}",
        "storage: {files: [{path: /var/lib/iptables/rules-save}]}",
        "storage: {links: [{path: /etc/extensions/docker-flatcar.raw, target: /dev/null}]}",
    ],
)
def test_what_only_flatcar_has_causes_a_warning(body: str) -> None:
    (problem,) = problems(body)
    assert problem.startswith(f"line 3: warning: {body.partition(':')[0]}.")


def test_a_mode_without_a_leading_zero_causes_a_warning() -> None:
    assert problems("storage: {directories: [{path: /srv/a, mode: 755}]}\n") == [
        "line 3: warning: storage.directories[0].mode 755 is decimal and means 01363; for "
        "0755 write 0755"
        "; 01341 is used"
    ]


@pytest.mark.parametrize("text", ["'0644'", "0888", "rw", "6.5", "-1", "0x", "0o", "[1]"])
def test_a_mode_must_be_a_number(text: str) -> None:
    (problem,) = problems(f"storage: {{files: [{{path: /srv/a, mode: {text}}}]}}\n")
    assert problem.startswith("line 3: error: storage.files[0].mode must be a whole number")


@pytest.mark.parametrize("text", ["true", "True", "yes", "on"])
def test_all_booleans_of_yaml_work(text: str) -> None:
    assert one_file(f"overwrite: {text}, contents: {{inline: x}}") == WriteFile("/srv/a", b"x")


def test_contents_may_be_inline() -> None:
    assert one_file("contents: {inline: 'a: b'}").content == b"a: b"
    assert one_file(
        "contents: {inline: a}, append: [{inline: b}, {source: 'data:,c'}]"
    ).content == (b"abc")


def test_inline_contents_may_be_binary() -> None:
    assert one_file("contents: {inline: !!binary aGVsbG8=}").content == b"hello"


def test_source_and_inline_exclude_each_other() -> None:
    (problem,) = problems("storage: {files: [{path: /a, contents: {inline: x, source: 'data:,'}}]}")
    assert problem.endswith("contents must have source or inline, not both")


@pytest.mark.parametrize(
    "body",
    [
        "storage: {files: [{path: /srv/a, contents: {local: x}}]}",
        "storage: {files: [{path: /srv/a, append: [{local: x}]}]}",
        "storage: {trees: [{local: x}]}",
        "systemd: {units: [{name: a.service, contents_local: x}]}",
        "systemd: {units: [{name: a.service, dropins: [{name: a.conf, contents_local: x}]}]}",
        "passwd: {users: [{name: core, ssh_authorized_keys_local: [x]}]}",
        "ignition: {config: {merge: [{local: x}]}}",
    ],
)
def test_local_files_are_rejected_with_an_alternative(body: str) -> None:
    (problem,) = problems(body)
    assert problem.startswith("line 3: error: ")
    assert "which the machine does not have" in problem
    assert "butane --files-dir" in problem


@pytest.mark.parametrize(
    ("body", "key"),
    [
        ("boot_device: {luks: {tpm2: true}}", "boot_device"),
        ("grub: {users: [{name: root, password_hash: secret}]}", "grub"),
        ("storage: {luks: [{name: root, device: /dev/vdb}]}", "storage.luks[0].name"),
        ("passwd: {users: [{name: core, should_exist: false}]}", "passwd.users[0].should_exist"),
    ],
)
def test_errors_name_unsupported_keys_as_in_butane(body: str, key: str) -> None:
    result = plan(f"{HEAD}{body}\n".encode())
    assert result.refused
    assert [(problem.line, problem.key) for problem in result.problems] == [(3, key)]
    assert "secret" not in str(result)


def test_keys_of_ignition_are_unknown_in_butane() -> None:
    assert problems(f"passwd: {{users: [{{name: core, sshAuthorizedKeys: ['{KEY}']}}]}}\n") == [
        "line 3: warning: passwd.users[0].sshAuthorizedKeys is not a known key; ignored; did you "
        'mean "ssh_authorized_keys"?'
    ]


def test_an_inline_ignition_config_is_merged() -> None:
    body = """
ignition:
  config:
    merge:
      - inline: |
          {"ignition": {"version": "3.3.0"},
           "passwd": {"users": [{"name": "core", "homeDir": "/srv/core", "noCreateHome": true}]}}
passwd:
  users:
    - name: core
      groups: [docker]
"""
    user = User(
        "core",
        groups=("docker",),
        homedir="/srv/core",
        no_create_home=True,
        create_groups=False,
    )
    assert changes(body) == [EnsureUser(user)]


# Typical documents.


def test_a_web_server_on_flatcar() -> None:
    body = f"""
passwd:
  users:
    - name: core
      ssh_authorized_keys:
        - {KEY}
storage:
  files:
    - path: /etc/hostname
      mode: 0644
      contents:
        inline: web-1
    - path: /etc/coreos/update.conf
      overwrite: true
      mode: 0640
      contents:
        inline: |
          REBOOT_STRATEGY=off
    - path: /opt/extensions/tool.raw
      mode: 0644
      contents:
        source: https://example.com/tool.raw
        verification:
          hash: sha256-{"0a" * 32}
  directories:
    - path: /srv/www
      mode: 0755
      user: {{name: core}}
      group: {{name: core}}
  links:
    - path: /etc/extensions/tool.raw
      target: /opt/extensions/tool.raw
      hard: false
systemd:
  units:
    - name: nginx.service
      enabled: true
      contents: |
        [Unit]
        Description=NGINX example
        After=docker.service
        Requires=docker.service
        [Service]
        ExecStart=/usr/bin/docker run --rm --name nginx1 -p 80:80 nginx
        [Install]
        WantedBy=multi-user.target
    - name: docker.service
      enabled: true
      dropins:
        - name: 10-proxy.conf
          contents: |
            [Service]
            Environment=HTTP_PROXY=http://proxy.example.com:3128
"""
    *before, unit, enabled, drop_in, enabled_docker, start, start_docker = changes(body)
    assert before == [
        SetHostname("web-1"),
        EnsureUser(User("core", create_groups=False)),
        AuthorizeKeys("core", (KEY,)),
        Directory("/srv/www", 0o755, "core:core"),
        WriteFile("/etc/coreos/update.conf", b"REBOOT_STRATEGY=off\n", 0o640),
        WriteFile(
            "/opt/extensions/tool.raw",
            overwrite=False,
            source=Resource("https://example.com/tool.raw", verification="sha256-" + "0a" * 32),
        ),
        Link("/etc/extensions/tool.raw", "/opt/extensions/tool.raw"),
    ]
    assert isinstance(unit, WriteFile)
    assert unit.path == "/etc/systemd/system/nginx.service"
    assert unit.content.startswith(b"[Unit]\nDescription=NGINX example\n")
    assert unit.content.endswith(b"\n[Install]\nWantedBy=multi-user.target\n")
    proxy = b"[Service]\nEnvironment=HTTP_PROXY=http://proxy.example.com:3128\n"
    assert [enabled, drop_in, enabled_docker, start, start_docker] == [
        EnableUnit("nginx.service"),
        WriteFile("/etc/systemd/system/docker.service.d/10-proxy.conf", proxy),
        EnableUnit("docker.service"),
        # It may need the downloaded file.
        CommandUnit("nginx.service", "start", "network", once=True),
        CommandUnit("docker.service", "start", "network", once=True),
    ]


def test_examples_of_fedora_coreos() -> None:
    body = """
passwd:
  users:
    - name: user1
      password_hash: $y$j9T$aUmgEDoFIDPhGxEe2FUjc/$C5A
      home_dir: /home/user1
      no_create_home: true
      groups:
        - sudo
        - plugdev
      shell: /bin/bash
storage:
  files:
    - path: /opt/file
      contents:
        inline: Hello, world!
      mode: 0644
      user:
        id: 500
      group:
        id: 501
systemd:
  units:
    - name: serial-getty@ttyS0.service
      dropins:
        - name: autologin.conf
          contents: |
            [Service]
            TTYVTDisallocate=no
"""
    assert changes(body, "variant: fcos\nversion: 1.1.0\n") == [
        EnsureUser(
            User(  # noqa: S604 (the login shell of a user)
                "user1",
                passwd="$y$j9T$aUmgEDoFIDPhGxEe2FUjc/$C5A",
                homedir="/home/user1",
                no_create_home=True,
                groups=("sudo", "plugdev"),
                shell="/bin/bash",
                create_groups=False,
            )
        ),
        WriteFile("/opt/file", b"Hello, world!", 0o644, "500:501", overwrite=False),
        WriteFile(
            "/etc/systemd/system/serial-getty@ttyS0.service.d/autologin.conf",
            b"[Service]\nTTYVTDisallocate=no\n",
        ),
    ]


def test_butane_and_ignition_make_the_same_changes() -> None:
    link = '{"path": "/etc/localtime", "target": "../usr/share/zoneinfo/Europe/Zurich"}'
    butane = f"""{HEAD}storage:
  files: [{{path: /etc/hostname, mode: 0644, contents: {{inline: web-1}}}}]
  links: [{link}]
"""
    file = '{"path": "/etc/hostname", "mode": 420, "contents": {"source": "data:,web-1"}}'
    storage = f'{{"files": [{file}], "links": [{link}]}}'
    for text in (butane, f'{{"ignition": {{"version": "3.4.0"}}, "storage": {storage}}}'):
        planned = plan(text.encode())
        assert planned.problems == ()
        assert {c.describe() for c in planned.changes} == {
            "hostname web-1",
            "time zone Europe/Zurich",
        }


# Any input.

WORDS = (
    *("ignition:", "storage:", "files:", "- path: /srv/a", "mode: 0644", "contents:", "inline: x"),
    *("passwd:", "users:", "- name: core", "systemd:", "units:", "- name: a.service", "[", "{}"),
    *("enabled: yes", "config: {merge: [{inline: '{}'}]}", "links:", "trees: [1]", "grub: {a: b}"),
)


@given(st.lists(st.tuples(st.integers(0, 4), st.sampled_from(WORDS) | st.text(max_size=9))))
@settings(suppress_health_check=[HealthCheck.too_slow], deadline=None)
def test_any_text_is_accepted_or_rejected(lines: list[tuple[int, str]]) -> None:
    body = "".join(f"{'  ' * indent}{text}\n" for indent, text in lines)
    result = plan(f"{HEAD}{body}".encode("utf-8", "surrogatepass"))
    assert result.refused == any(problem.level == "error" for problem in result.problems)
    for change in result.changes:
        assert change.describe().isprintable()


def test_an_empty_config_has_no_problems() -> None:
    assert problems("passwd:\nstorage:\nsystemd:\n") == []
