"""Ignition configs become changes and problems, and nothing is dropped without a message."""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from proa.machine.cloudconfig import later
from proa.machine.cloudconfig.changes import (
    AuthorizeKeys,
    CommandUnit,
    Directory,
    EnableUnit,
    EnsureGroup,
    EnsureUser,
    Link,
    MaskUnit,
    SetHostname,
    User,
    WriteFile,
    fingerprint,
)
from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.resource import Resource
from proa.machine.cloudconfig.plan import Plan
from support.cloudconfig import load_config, plan

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"
HASH = "$6$salt$QUtVdqDLMYGfBGrpDXH0mHRhnJcJcBPnBYYcTtkyJ0jqPZ0m1J7hGrNqNaYBtF6EwYc1Vo8T0vPZbJ7Jv1"


def planned(version: str = "3.4.0", **sections: Any) -> Plan:
    return plan(json.dumps({"ignition": {"version": version}, **sections}).encode())


def changes(**sections: Any) -> list[Any]:
    """Return the changes for a config, which must have no problems."""
    result = planned(**sections)
    assert [str(problem) for problem in result.problems] == []
    return list(result.changes)


def problems(**sections: Any) -> list[str]:
    return [str(problem).partition(": ")[2] for problem in planned(**sections).problems]


def one_file(**keys: Any) -> Any:
    (change,) = changes(storage={"files": [{"path": "/srv/a", **keys}]})
    return change


def file_problems(**keys: Any) -> list[str]:
    return problems(storage={"files": [{"path": "/srv/a", **keys}]})


# Supported configs.


@pytest.mark.parametrize("version", [f"3.{minor}.0" for minor in range(7)])
def test_every_stable_version_of_ignition_3_is_supported(version: str) -> None:
    assert planned(version) == Plan((), (), False)


@pytest.mark.parametrize(
    ("version", "complaint"),
    [
        ("1.0.0", "is not supported; use 2.0.0 to 2.4.0 or 3.0.0 to 3.6.0"),
        ("3.7.0", "is not supported; use 2.0.0"),
        ("3.5.0-experimental", "is not supported; use 2.0.0"),
        ("4.0.0", "is not supported"),
        ("three", "is not supported; use 2.0.0"),
    ],
)
def test_ssh_keys_of_a_config_with_an_unsupported_version_are_applied(
    version: str, complaint: str
) -> None:
    result = planned(version, passwd={"users": [{"name": "core", "sshAuthorizedKeys": [KEY]}]})
    assert result.refused
    account = EnsureUser(User("core", create_groups=False))
    assert result.changes == (account, AuthorizeKeys("core", (KEY,), keep=True))
    (problem,) = result.problems
    assert problem.message.startswith(f'ignition.version "{version}" ')
    assert complaint in problem.message


def test_json_that_is_not_an_ignition_config_is_rejected() -> None:
    (problem,) = plan(b'{"ignition": {}}').problems
    assert "is not an Ignition config: it has no ignition.version" in problem.message
    (problem,) = plan(b'{"ignitionVersion": 1}').problems
    assert "Ignition 1, which is not supported; rewrite the config in Butane" in problem.message


def test_a_config_may_start_with_whitespace_or_be_compressed() -> None:
    document = b'\n\n  {"ignition": {"version": "3.0.0"}}\n'
    assert plan(document) == plan(gzip.compress(document)) == Plan((), (), False)


def test_the_hostname_and_keys_of_the_cloud_apply_if_the_config_is_rejected() -> None:
    document = b'{"ignition": {"version": "4.0.0"}}'
    result = plan(document, Metadata(hostname="cloud", ssh_keys=(KEY,)))
    assert result.changes == (SetHostname("cloud"), AuthorizeKeys("core", (KEY,), keep=True))


# passwd.


def test_all_keys_of_a_user() -> None:
    user = {
        "name": "alice",
        "passwordHash": HASH,
        "sshAuthorizedKeys": [KEY],
        "uid": 1500,
        "gecos": "Alice of the web",
        "homeDir": "/srv/alice",
        "noCreateHome": True,
        "primaryGroup": "web",
        "groups": ["sudo", "docker"],
        "noUserGroup": True,
        "noLogInit": True,
        "shell": "/bin/bash",
        "shouldExist": True,
        "system": False,
    }
    group = {"name": "web", "gid": 1501, "system": True}
    assert changes(passwd={"users": [user], "groups": [group]}) == [
        EnsureGroup("web", 1501, system=True),
        EnsureUser(
            User(  # noqa: S604 (the login shell of a user)
                name="alice",
                passwd=HASH,
                uid=1500,
                gecos="Alice of the web",
                homedir="/srv/alice",
                primary_group="web",
                groups=("sudo", "docker"),
                shell="/bin/bash",
                no_create_home=True,
                no_user_group=True,
                no_log_init=True,
                create_groups=False,
            )
        ),
        AuthorizeKeys("alice", (KEY,)),
    ]


def test_errors_name_the_unsupported_keys_of_users_and_groups() -> None:
    passwd = {
        "users": [{"name": "core", "shouldExist": False}],
        "groups": [{"name": "web", "passwordHash": HASH}, {"name": "old", "shouldExist": False}],
    }
    assert problems(passwd=passwd) == [
        "error: passwd.users[0].shouldExist must not be false: users are never deleted; "
        'remove its SSH keys, and set the password hash "!"',
        "error: passwd.groups[0].passwordHash is not supported: groups have no passwords",
        "error: passwd.groups[1].shouldExist must not be false: groups are never deleted",
    ]


def test_the_group_wheel_causes_a_warning() -> None:
    (problem,) = problems(passwd={"users": [{"name": "a", "groups": ["wheel"]}]})
    assert problem.startswith("warning: passwd.users[0].groups")
    assert problem.endswith('use "sudo"')


def test_invalid_missing_and_duplicate_names_are_errors() -> None:
    users = [{"name": "a b"}, {"uid": 1}, {"name": "x"}, {"name": "x", "groups": ["a", "b:c"]}]
    assert problems(passwd={"users": users}) == [
        'error: passwd.users[0].name "a b" is not a valid name',
        "error: passwd.users[1] has no name",
        "error: passwd.users[3].name is already used by passwd.users[2]",
        "error: passwd.users[3].groups[1] is not a valid name",
    ]
    assert problems(passwd={"users": [{"name": ""}]}) == ["error: passwd.users[0] has no name"]


# Files.


@pytest.mark.parametrize(
    ("source", "content"),
    [
        ("", b""),
        ("data:,", b""),
        ("data:,hello%20world%0A", b"hello world\n"),
        ("data:,a+b%2Bc", b"a+b+c"),
        ("data:text/plain;charset=utf-8,%C3%A9", "é".encode()),
        ("data:;base64,aGVsbG8=", b"hello"),
        ("data:text/plain;charset=utf-8;base64,aGVsbG8%3D", b"hello"),
        ("DATA:;BASE64,aGVsbG8=", b"hello"),
        ("data:,aGVsbG8=;base64", b"aGVsbG8=;base64"),
    ],
)
def test_data_urls_are_decoded(source: str, content: bytes) -> None:
    assert one_file(contents={"source": source}) == WriteFile(
        "/srv/a", content, 0o644, overwrite=False
    )


def test_the_hash_is_of_the_decompressed_content() -> None:
    compressed = base64.b64encode(gzip.compress(b"hello")).decode()
    contents = {
        "source": f"data:;base64,{compressed}",
        "compression": "gzip",
        "verification": {"hash": f"sha512-{hashlib.sha512(b'hello').hexdigest()}"},
    }
    assert one_file(contents=contents).content == b"hello"


@pytest.mark.parametrize(
    ("contents", "expected"),
    [
        ({"source": "data:;base64,!"}, "is invalid: the data: URL does not contain valid base64"),
        ({"source": "data:hello"}, "is invalid: a data: URL needs a comma before its data"),
        ({"source": "data:,%zz"}, "is invalid: % must be followed by two"),
        ({"source": "data:,hello", "compression": "gzip"}, "is invalid: the gzip data"),
        ({"source": "data:,x", "compression": "xz"}, '"xz" is not one of gzip'),
        (
            {"source": "data:,x", "verification": {"hash": "sha256-" + "0" * 64}},
            "is invalid: its sha256 does not match the verification hash",
        ),
        (
            {"source": "data:,x", "verification": {"hash": "md5-" + "0" * 32}},
            "is not like sha256-HEX or sha512-HEX",
        ),
        ({"source": "s3://bucket/x"}, 'is not supported: "s3" URL; use https'),
        ({"source": "HTTPS://u:secret@a.example/"}, "is not a URL that starts with https:"),
        ({"source": "/etc/passwd"}, "is not a URL that starts with https:, http: or data:"),
        ({"source": "https://a b/"}, "is not a URL that starts with https:, http: or data:"),
        ({"source": [5]}, "must be a string"),
    ],
)
def test_invalid_contents_reject_the_config(contents: Any, expected: str) -> None:
    (problem, *_) = file_problems(contents=contents)
    assert problem.startswith("error: storage.files[0].contents")
    assert expected in problem
    assert "secret" not in problem


def test_a_gzip_bomb_is_rejected() -> None:
    compressed = base64.b64encode(gzip.compress(bytes(64 << 20))).decode()
    contents = {"source": f"data:;base64,{compressed}", "compression": "gzip"}
    (problem,) = file_problems(contents=contents)
    assert "is invalid: it is larger than 8192 KiB" in problem


def test_a_download_keeps_its_headers_and_hash() -> None:
    digest = "sha256-" + "ab" * 32
    contents = {
        "source": "https://user:secret@example.com/x.gz",
        "compression": "gzip",
        "httpHeaders": [{"name": "Authorization", "value": "Bearer secret"}, {"name": "Accept"}],
        "verification": {"hash": digest.upper().replace("SHA", "sha")},
    }
    change = one_file(contents=contents, mode=0o600, overwrite=True)
    headers = (("Authorization", "Bearer secret"),)
    source = Resource("https://user:secret@example.com/x.gz", headers, digest, "gzip")
    assert change == WriteFile("/srv/a", mode=0o600, source=source)
    assert "secret" not in repr(change) + change.describe()


def test_downloads_and_started_units_wait_for_the_network() -> None:
    files = [
        {"path": "/etc/systemd/system/x.service", "contents": {"source": "https://a.example/"}}
    ]
    units = [{"name": "web.service", "enabled": True}, {"name": "old.service", "enabled": False}]
    result = planned(storage={"files": files}, systemd={"units": units})
    assert [c.describe() for c in result.changes if c.stage == "network"] == [
        "file /etc/systemd/system/x.service from https://a.example",
        "start web.service",
    ]
    assert later.load(later.dump(result.changes)) == result.changes


def test_http_without_a_hash_causes_a_warning() -> None:
    assert file_problems(contents={"source": "http://example.com/x"}) == [
        "warning: storage.files[0].contents.source can be modified in transit; add a verification "
        "or use https"
    ]


@pytest.mark.parametrize(("mode", "expected"), [(420, 0o644), (384, 0o600), (493, 0o755), (0, 0)])
def test_a_mode_is_a_decimal_number(mode: int, expected: int) -> None:
    assert one_file(contents={"source": ""}, mode=mode).mode == expected


@pytest.mark.parametrize(("mode", "meant"), [(644, 420), (600, 384), (755, 493), (440, 288)])
def test_a_mode_that_looks_octal_causes_a_warning(mode: int, meant: int) -> None:
    (problem,) = file_problems(contents={"source": ""}, mode=mode)
    assert problem.startswith(
        f"warning: storage.files[0].mode {mode} is decimal and means 0{mode:o}; for "
        f"0{mode} write {meant}"
    )


@pytest.mark.parametrize("mode", ["0644", "420", 420.5, -1, True, [420]])
def test_a_mode_must_be_a_whole_number(mode: Any) -> None:
    (problem,) = file_problems(contents={"source": ""}, mode=mode)
    assert problem.startswith("error: storage.files[0].mode must be a whole number")


def test_modes_and_ids_have_a_maximum() -> None:
    assert file_problems(mode=4096) == ["error: storage.files[0].mode is larger than 4095"]
    document = b'{"ignition":{"version":"3.0.0"},"passwd":{"users":[{"name":"a","uid":%s}]}}'
    (problem,) = plan(document % (b"9" * 10_000)).problems
    assert problem.message == "passwd.users[0].uid must be a whole number"


@pytest.mark.parametrize(
    ("owner", "expected"),
    [
        ({}, "root:root"),
        ({"user": {"name": "core"}}, "core:0"),
        ({"user": {"id": 500}, "group": {"id": 501}}, "500:501"),
        ({"group": {"name": "docker"}}, "0:docker"),
        ({"user": {"name": "root"}, "group": {"id": 0}}, "root:root"),
    ],
)
def test_an_owner_is_a_name_or_an_id_and_root_by_default(owner: Any, expected: str) -> None:
    assert one_file(contents={"source": ""}, **owner).owner == expected


def test_files_are_only_replaced_with_overwrite() -> None:
    assert one_file(contents={"source": "data:,x"}) == WriteFile("/srv/a", b"x", overwrite=False)
    assert one_file(contents={"source": "data:,x"}, overwrite=True) == WriteFile("/srv/a", b"x")
    assert file_problems(overwrite=True) == [
        "error: storage.files[0] needs contents because overwrite is true"
    ]


def test_content_is_appended_to_new_and_existing_files() -> None:
    append = [{"source": "data:,b"}, {"source": "data:,c"}]
    assert one_file(contents={"source": "data:,a"}, append=append).content == b"abc"
    assert one_file(append=append, mode=384) == WriteFile("/srv/a", b"bc", 0o600, None, append=True)
    assert one_file() == WriteFile("/srv/a", b"", None, None, append=True)
    (problem,) = file_problems(contents={"source": "https://example.com/x"}, append=append[:1])
    assert problem.startswith("error: storage.files[0].append[0] cannot be appended to a download")


def test_a_download_is_appended_after_embedded_content() -> None:
    append = [{"source": "data:,a"}, {"source": "https://example.com/x"}]
    assert changes(storage={"files": [{"path": "/srv/a", "append": append}]}) == [
        WriteFile("/srv/a", b"a", None, None, append=True),
        WriteFile("/srv/a", b"", None, None, append=True, source=Resource("https://example.com/x")),
    ]
    (problem,) = file_problems(append=append[::-1])
    assert problem.startswith(
        "warning: storage.files[0].append[1] is appended before the downloads"
    )


@pytest.mark.parametrize(
    ("kind", "mode", "before"),
    [
        ("files", 0o4755, 0o755),
        ("files", 0o3755, 0o755),
        ("directories", 0o2775, 0o775),
        ("directories", 0o1777, 0o1777),
    ],
)
def test_setuid_and_setgid_need_version_3_6(kind: str, mode: int, before: int) -> None:
    storage = {kind: [{"path": "/srv/a", "mode": mode}]}
    assert [change.mode for change in changes(version="3.6.0", storage=storage)] == [mode]
    for version in ("2.3.0", "3.5.0"):
        result = planned(version, storage=storage)
        assert [change.mode for change in result.changes] == [before]
        assert "need Ignition 3.6.0" in result.problems[0].message


def test_values_that_are_special_in_cloud_config_keep_their_meaning() -> None:
    users = [{"name": "default", "sshAuthorizedKeys": [KEY]}, {"name": "root", "uid": 0}]
    assert changes(passwd={"users": users}) == [
        EnsureUser(User("default", create_groups=False)),
        EnsureUser(User("root", uid=0, create_groups=False)),
        AuthorizeKeys("default", (KEY,)),
    ]
    assert one_file(path="/etc/docker/certs.d/a:5000/ca.crt").path.endswith("a:5000/ca.crt")


def test_etc_hostname_sets_the_hostname() -> None:
    files = [{"path": "/etc/hostname", "mode": 420, "contents": {"source": "data:,web-1%0A"}}]
    document = {"ignition": {"version": "3.4.0"}, "storage": {"files": files}}
    result = plan(json.dumps(document).encode(), Metadata(hostname="cloud"))
    assert result == Plan((SetHostname("web-1"),), (), False)


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("/usr/bin/x", "is part of the read-only system; put it under /usr/local, /opt, /etc or"),
        ("/etc/../usr/x", 'must not contain ".."'),
        ("etc/x", "must start with /"),
        ("/boot/x", "contains the boot images"),
    ],
)
def test_an_invalid_path_is_an_error(path: str, reason: str) -> None:
    for kind, more in (("files", {}), ("directories", {}), ("links", {"target": "/a"})):
        (problem,) = problems(storage={kind: [{"path": path, **more}]})
        assert problem.startswith(f'error: storage.{kind}[0].path "{path}" {reason}')


def test_paths_must_not_conflict() -> None:
    storage = {
        "directories": [{"path": "/srv/d"}],
        "files": [{"path": "/srv/d/"}, {"path": "/srv/f"}, {"path": "/srv/l/x"}],
        "links": [{"path": "/srv/l", "target": "/srv/d"}, {"path": "/srv/f/y", "target": "x"}],
    }
    assert problems(storage=storage) == [
        "error: storage.files[0].path is already used by storage.directories[0].path",
        "error: storage.files[2].path is below storage.links[0].path, which is not a directory",
        "error: storage.links[1].path is below storage.files[1].path, which is not a directory",
    ]


def test_an_unused_file_causes_a_warning_with_the_correct_path() -> None:
    files = [{"path": "/etc/flatcar/update.conf", "contents": {"source": "data:,GROUP=beta"}}]
    assert problems(storage={"files": files}) == [
        "warning: storage.files[0] for /etc/flatcar/update.conf: GROUP has no effect here; "
        "set it in /etc/proa/update.conf"
    ]


# Directories and links.


def test_directories_are_created_before_files_and_links() -> None:
    storage = {
        "links": [
            {"path": "/etc/localtime", "target": "../usr/share/zoneinfo/Europe/Zurich"},
            {"path": "/srv/hard", "target": "/srv/d/f", "hard": True, "overwrite": True},
        ],
        "files": [{"path": "/srv/d/f"}],
        "directories": [
            {"path": "/srv/d/e", "mode": 448, "user": {"name": "core"}},
            {"path": "/srv/d", "overwrite": True},
        ],
    }
    assert changes(storage=storage) == [
        Directory("/srv/d", overwrite=True),
        Directory("/srv/d/e", 0o700, "core:0"),
        WriteFile("/srv/d/f", b"", None, None, append=True),
        Link("/etc/localtime", "../usr/share/zoneinfo/Europe/Zurich"),
        Link("/srv/hard", "/srv/d/f", hard=True, overwrite=True),
    ]


def test_an_invalid_target_of_a_link_is_an_error() -> None:
    links = [
        {"path": "/srv/a"},
        {"path": "/srv/b", "target": "x\ny"},
        {"path": "/srv/c", "target": "/usr/bin/env", "hard": True},
    ]
    assert problems(storage={"links": links}) == [
        "error: storage.links[0] has no target",
        'error: storage.links[1].target "x\ufffdy" is not a valid path',
        'error: storage.links[2].target "/usr/bin/env" is part of the read-only system; put it '
        "under /usr/local, /opt, /etc or /var, run it in a container, or add it to your recipe",
    ]


# Units.

INSTALLED = "[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n"


def one_unit(**keys: Any) -> list[Any]:
    return changes(systemd={"units": [{"name": "web.service", **keys}]})


def test_an_enabled_unit_starts_at_the_first_boot() -> None:
    assert one_unit(enabled=True, contents=INSTALLED) == [
        WriteFile("/etc/systemd/system/web.service", INSTALLED.encode()),
        EnableUnit("web.service"),
        CommandUnit("web.service", "start", once=True),
    ]


@pytest.mark.parametrize("install", ["WantedBy=sleep.target", "Alias=www.service"])
def test_a_unit_that_is_not_part_of_the_boot_is_only_enabled(install: str) -> None:
    contents = INSTALLED.replace("WantedBy=multi-user.target", install)
    assert one_unit(enabled=True, contents=contents)[1:] == [EnableUnit("web.service")]


def test_a_template_is_enabled_but_not_started() -> None:
    units = [{"name": "web@.service", "enabled": True, "contents": INSTALLED}]
    assert changes(systemd={"units": units})[1:] == [EnableUnit("web@.service")]


def test_a_disabled_unit_is_stopped_at_the_first_boot() -> None:
    assert one_unit(enabled=False) == [
        EnableUnit("web.service", enable=False),
        CommandUnit("web.service", "stop", once=True),
    ]


def test_a_unit_without_enabled_is_only_written() -> None:
    assert one_unit(contents=INSTALLED) == [
        WriteFile("/etc/systemd/system/web.service", INSTALLED.encode())
    ]


def test_enabling_a_unit_without_an_install_section_causes_a_warning() -> None:
    units = [{"name": "web.service", "enabled": True, "contents": "[Service]\nExecStart=/x\n"}]
    assert problems(systemd={"units": units}) == [
        "warning: systemd.units[0].enabled has no effect: the unit has no [Install] section"
    ]


def test_a_missing_unit_of_coreos_is_ignored_with_a_warning() -> None:
    result = planned(systemd={"units": [{"name": "fleet.service", "enabled": True}]})
    (problem,) = result.problems
    assert problem.level == "warning"
    assert problem.message.startswith("systemd.units[0].name fleet.service is ignored: ")
    # A recipe may have added it, so only the machine can skip it.
    assert [c.describe() for c in result.changes] == ["enable fleet.service", "start fleet.service"]


def test_masking_locksmithd_causes_a_warning() -> None:
    result = planned(systemd={"units": [{"name": "locksmithd.service", "mask": True}]})
    (problem,) = result.problems
    assert "set coreos.update.reboot_strategy" in problem.message


def test_masks_and_drop_ins() -> None:
    path = "/etc/systemd/system/web.service"
    assert one_unit(mask=True, enabled=True) == [MaskUnit(path)]
    dropins = [{"name": "10-a.conf", "contents": "[Unit]\n"}, {"name": "20-empty.conf"}]
    assert one_unit(mask=False, dropins=dropins) == [
        MaskUnit(path, mask=False),
        WriteFile(f"{path}.d/10-a.conf", b"[Unit]\n"),
    ]


def test_invalid_and_duplicate_names_of_units_are_errors() -> None:
    units = [
        {"name": "../../x.service"},
        {"name": "10-a.network"},
        {
            "name": "a.service",
            "dropins": [{"name": n, "contents": "a"} for n in ("../x.conf", "x")],
        },
        {"name": "a.service"},
        {},
    ]
    assert problems(systemd={"units": units}) == [
        'error: systemd.units[0].name "../../x.service" is not a unit name like "web.service"',
        "error: systemd.units[1].name is a networkd file; use storage.files with a path in "
        "/etc/systemd/network",
        'error: systemd.units[2].dropins[0].name "../x.conf" is not a file name like "10-web.conf"',
        'error: systemd.units[2].dropins[1].name "x" is not a file name like "10-web.conf"',
        "error: systemd.units[3].name is already used by systemd.units[2]",
        "error: systemd.units[4] has no name",
    ]


# Unsupported features.


@pytest.mark.parametrize("name", ["disks", "raid", "luks"])
def test_an_empty_disk_section_changes_nothing(name: str) -> None:
    assert planned(storage={name: []}) == Plan((), (), False)


def test_kernel_arguments_are_declared() -> None:
    file, _ = changes(kernelArguments={"shouldExist": ["a=1,2"], "shouldNotExist": ["b"]})
    assert (file.path, file.content) == ("/etc/proa/kernel-arguments/boot", b"a=1,2\n-b\n")
    assert changes(kernelArguments={"shouldExist": []}) == []


def test_an_entry_can_have_several_kernel_arguments() -> None:
    given = {"shouldExist": ["example", "foo bar"], "shouldNotExist": ["a b"]}
    assert changes(kernelArguments=given)[0].content == b"example\nfoo bar\n-a\n-b\n"
    assert "belongs to Proa" in problems(kernelArguments={"shouldExist": ["a init=/b"]})[0]


def test_a_kernel_argument_of_proa_rejects_the_config() -> None:
    (problem,) = problems(kernelArguments={"shouldExist": ["a", "proa.slot=b"]})
    assert problem == 'error: kernelArguments.shouldExist[1] "proa.slot=b" belongs to Proa'


def test_a_merged_config_adds_a_kernel_argument_that_its_parent_removes() -> None:
    child = {"ignition": {"version": "3.4.0"}, "kernelArguments": {"shouldExist": ["a"]}}
    merge = [{"source": f"data:;base64,{base64.b64encode(json.dumps(child).encode()).decode()}"}]
    file, _ = changes(
        ignition={"version": "3.4.0", "config": {"merge": merge}},
        kernelArguments={"shouldNotExist": ["a", "b"]},
    )
    assert file.content == b"a\n-b\n"


def test_unsupported_download_settings_are_errors_only_if_there_are_downloads() -> None:
    document = {
        "ignition": {
            "version": "3.4.0",
            "timeouts": {"httpTotal": 30},
            "proxy": {"httpsProxy": "http://user:secret@proxy.example.com"},
            "security": {"tls": {"certificateAuthorities": [{"source": "data:,x"}]}},
        }
    }
    result = plan(json.dumps(document).encode())
    assert [(p.level, p.key) for p in result.problems] == [
        ("warning", "ignition.timeouts"),
        ("warning", "ignition.proxy"),
        ("warning", "ignition.security.tls.certificateAuthorities"),
    ]
    files = [{"path": "/srv/a", "contents": {"source": "https://example.com/x"}}]
    result = plan(json.dumps({**document, "storage": {"files": files}}).encode())
    assert [p.level for p in result.problems] == ["warning", "error", "error"]
    assert "secret" not in str(result)


def test_an_unknown_key_causes_a_warning_with_a_suggestion() -> None:
    document = b"""{
  "ignition": {"version": "3.4.0"},
  "storage": {"files": [
    {"path": "/srv/a", "overwirte": true, "filesystem": "root"}
  ]},
  "networkd": {}
}"""
    assert [str(problem) for problem in plan(document).problems] == [
        "line 4: warning: storage.files[0].overwirte is not a known key; ignored; did you mean "
        '"overwrite"?',
        "line 4: warning: storage.files[0].filesystem is not a known key; ignored",
        "line 6: warning: networkd is ignored: write files to /etc/systemd/network with "
        "storage.files",
    ]


def test_keys_of_butane_are_unknown_in_ignition() -> None:
    assert problems(passwd={"users": [{"name": "core", "ssh_authorized_keys": [KEY]}]}) == [
        "warning: passwd.users[0].ssh_authorized_keys is not a known key; ignored; did you mean "
        '"sshAuthorizedKeys"?'
    ]


def test_empty_values_are_like_missing_keys() -> None:
    """Some programs write every key, even without a value."""
    child = {"source": "data:,%7B%22ignition%22:%7B%22version%22:%223.0.0%22%7D%7D"}
    document = {
        "ignition": {
            "config": {"replace": {"source": None, "verification": {}}, "merge": [child]},
            "proxy": {},
            "security": {"tls": {"certificateAuthorities": []}},
            "timeouts": {"httpTotal": None},
            "version": "3.4.0",
        },
        "kernelArguments": {},
        "passwd": {"users": [{"name": "a", "sshAuthorizedKeys": None, "groups": []}]},
        "storage": {
            "disks": [],
            "files": [
                {
                    "group": {},
                    "overwrite": False,
                    "path": "/srv/a",
                    "user": {"name": "root"},
                    "append": [],
                    "contents": {"compression": "", "source": "data:,x", "verification": {}},
                    "mode": 420,
                }
            ],
            "filesystems": [],
            "links": None,
        },
        "systemd": {},
    }
    assert plan(json.dumps(document).encode()) == Plan(
        (EnsureUser(User("a", create_groups=False)), WriteFile("/srv/a", b"x", overwrite=False)),
        (),
        False,
    )


def test_null_is_like_a_missing_key() -> None:
    nulls: dict[str, Any] = dict.fromkeys(("contents", "mode", "user", "overwrite", "append"))
    assert one_file(**nulls) == WriteFile("/srv/a", b"", None, None, append=True)


def test_messages_contain_no_secrets() -> None:
    document = {
        "ignition": {"version": "3.4.0"},
        "passwd": {
            "users": [{"name": "a", "passwordHash": "secret", "sshAuthorizedKeys": ["sEcret"]}]
        },
        "storage": {
            "files": [
                {"path": "/srv/a", "contents": {"source": "ftp://u:secret@example.com"}},
                {"path": "/srv/b", "contents": {"source": "data:,secret"}},
                {"path": "/srv/c", "append": [{"source": "data:;base64,secret!"}]},
            ]
        },
        "systemd": {"units": [{"name": "x", "contents": "secret"}]},
    }
    text = json.dumps(document)
    result = plan(text.encode())
    assert result.refused
    assert "secret" not in str(result).lower()
    assert "secret" not in repr(load_config(text.encode())).lower()


# Any input.

KEYS = (
    *("ignition", "version", "config", "merge", "replace", "source", "passwd", "users", "groups"),
    *("name", "uid", "sshAuthorizedKeys", "passwordHash", "shouldExist", "storage", "files"),
    *("path", "contents", "append", "compression", "verification", "hash", "mode", "user", "id"),
    *("directories", "links", "target", "hard", "overwrite", "systemd", "units", "enabled"),
    *("mask", "dropins", "kernelArguments", "httpHeaders", "value", "disks", "gid"),
)
leaves = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.text(max_size=8)
    | st.sampled_from(
        ["3.4.0", "/srv/a", "/srv", "data:,x", "a.service", "gzip", "core", "10.conf"]
    )
    | st.sampled_from(["data:,%7B%22ignition%22:%7B%22version%22:%223.0.0%22%7D%7D", "https://a/"])
)
trees = st.recursive(
    leaves,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(KEYS) | st.text(max_size=5), inner, max_size=5)
    ),
    max_leaves=25,
)


@given(st.dictionaries(st.sampled_from((*KEYS[:7], "systemd")), trees, max_size=5), st.booleans())
@settings(suppress_health_check=[HealthCheck.too_slow], deadline=None)
def test_any_document_is_accepted_or_rejected(tree: Any, versioned: bool) -> None:
    if versioned:
        ignition = tree.get("ignition")
        tree["ignition"] = {**(ignition if isinstance(ignition, dict) else {}), "version": "3.4.0"}
    result = plan(json.dumps(tree, indent=1).encode())
    assert all(isinstance(problem, Problem) for problem in result.problems)
    assert result.refused == any(problem.level == "error" for problem in result.problems)
    for change in result.changes:
        assert change.describe().isprintable()
        assert len(fingerprint(change)) == 64


def test_a_cloud_config_and_an_ignition_config_both_apply() -> None:
    boundary = "Content-Type: multipart/mixed; boundary=b\n\n"
    config = json.dumps({"ignition": {"version": "3.4.0"}, "passwd": {"users": [{"name": "a"}]}})
    message = (
        f"{boundary}--b\n\n#cloud-config\nhostname: web-1\nusers: [{{name: b}}]\n"
        f"--b\n\n{config}\n--b--\n"
    )
    result = plan(message.encode())
    assert result.problems == ()
    assert result.changes == (
        SetHostname("web-1"),
        EnsureUser(User("b")),
        EnsureUser(User("a", create_groups=False)),
    )


def both(cloud_config: str, **sections: Any) -> Plan:
    config = json.dumps({"ignition": {"version": "3.4.0"}, **sections})
    parts = f"--b\n\n#cloud-config\n{cloud_config}\n--b\n\n{config}\n--b--\n"
    return plan(f"Content-Type: multipart/mixed; boundary=b\n\n{parts}".encode())


@pytest.mark.parametrize("users", ["b", "[b]", "{b: true}"])
def test_users_are_added_to_every_form_of_users_in_a_cloud_config(users: str) -> None:
    result = both(f"users: {users}", passwd={"users": [{"name": "a"}]})
    assert [change.describe() for change in result.changes] == ["user b", "user a"]
    assert result.problems == ()


def test_each_format_in_a_message_keeps_its_keys_and_its_strictness() -> None:
    result = both("write_files: [{path: /usr/a}]", storage={"files": [{"path": "/usr/b"}]})
    assert [(p.line, p.level, p.key) for p in result.problems] == [
        (6, "warning", "write_files[0].path"),
        (9, "error", "storage.files[0].path"),
    ]


def test_the_password_in_ignition_replaces_the_one_in_a_cloud_config() -> None:
    passwd = {"users": [{"name": "a", "passwordHash": "!"}]}
    result = both(f"users: [{{name: a, passwd: '{HASH}'}}]", passwd=passwd)
    assert result.changes[-1].user.passwd == "!"


def test_units_do_not_wait_for_the_downloads_of_a_cloud_config() -> None:
    systemd = {"units": [{"name": "a.service", "enabled": True}]}
    result = both("write_files: [{path: /a, source: {uri: 'https://a.example'}}]", systemd=systemd)
    assert result.changes[-1] == CommandUnit("a.service", "start", "local", once=True)


def test_the_addresses_of_the_cloud_are_added_to_etc_environment() -> None:
    files = [{"path": "/etc/environment", "overwrite": True, "contents": {"source": "data:,A=1"}}]
    text = json.dumps({"ignition": {"version": "3.4.0"}, "storage": {"files": files}})
    result = plan(text.encode(), Metadata(addresses={"private_ipv4": "192.0.2.1"}))
    assert result.changes[-1].variables == (("COREOS_PRIVATE_IPV4", "192.0.2.1"),)


def test_a_hash_without_a_source_causes_a_warning() -> None:
    assert file_problems(contents={"verification": {"hash": "sha256-" + "0" * 64}}) == [
        "warning: storage.files[0].contents has no source; ignored"
    ]
