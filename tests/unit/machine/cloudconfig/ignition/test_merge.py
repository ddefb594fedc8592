"""Configs are merged by Ignition's rules, within limits."""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
from typing import Any

import pytest

from proa.machine.cloudconfig.changes import Directory, EnsureUser, Link, User, WriteFile
from proa.machine.cloudconfig.config import Config
from proa.machine.cloudconfig.keys.units import DropIn
from proa.machine.cloudconfig.plan import Inputs, plan_for
from proa.machine.system import FetchError
from support.cloudconfig import load_config, plan


def config(version: str = "3.4.0", **sections: Any) -> dict[str, Any]:
    return {"ignition": {"version": version}, **sections}


def data_url(document: Any) -> dict[str, str]:
    encoded = base64.b64encode(json.dumps(document).encode()).decode()
    return {"source": f"data:;base64,{encoded}"}


def with_children(parent: dict[str, Any], *children: Any) -> dict[str, Any]:
    ignition = {**parent["ignition"], "config": {"merge": [data_url(child) for child in children]}}
    return {**parent, "ignition": ignition}


def parsed(document: Any) -> Config:
    result, reported = load_config(json.dumps(document).encode())
    assert reported == ()
    return result


def merged_changes(kind: str, old: Any, new: Any) -> tuple[Any, ...]:
    parent, child = (config(storage={kind: [entry]}) for entry in (old, new))
    result = plan(json.dumps(with_children(parent, child)).encode())
    assert result.problems == ()
    return result.changes


def stored(path: str, content: bytes, mode: int = 0o644) -> WriteFile:
    return WriteFile(path, content, mode, overwrite=False)


def problems(document: Any) -> list[str]:
    return [problem.message for problem in plan(json.dumps(document).encode()).problems]


def file(path: str, content: str, **more: Any) -> dict[str, Any]:
    return {"path": path, "contents": {"source": f"data:,{content}"}, **more}


def test_a_child_takes_precedence_over_its_parent() -> None:
    parent = config(
        passwd={"users": [{"name": "core", "uid": 500, "groups": ["sudo"], "shell": "/bin/sh"}]},
        storage={"files": [file("/srv/a", "old", mode=384), file("/srv/b", "b")]},
        systemd={
            "units": [{"name": "x.service", "dropins": [{"name": "1.conf", "contents": "1"}]}]
        },
    )
    child = config(
        passwd={"users": [{"name": "core", "groups": ["docker", "sudo"], "shell": "/bin/bash"}]},
        storage={"files": [file("/srv/a", "new"), file("/srv/c", "c")]},
        systemd={
            "units": [{"name": "x.service", "dropins": [{"name": "2.conf", "contents": "2"}]}]
        },
    )
    merged = parsed(with_children(parent, child))
    (user,) = merged.users
    assert (user.uid, user.groups, user.shell) == (500, ("sudo", "docker"), "/bin/bash")
    assert merged.write_files == (
        stored("/srv/a", b"new", mode=0o600),
        stored("/srv/b", b"b"),
        stored("/srv/c", b"c"),
    )
    (unit,) = merged.units
    assert unit.drop_ins == (DropIn("1.conf", "1"), DropIn("2.conf", "2"))


def test_later_children_and_grandchildren_take_precedence() -> None:
    grandchild = config(storage={"files": [file("/srv/a", "grandchild"), file("/srv/g", "g")]})
    first = with_children(config(storage={"files": [file("/srv/a", "first")]}), grandchild)
    second = config(storage={"files": [file("/srv/b", "second")]})
    merged = parsed(
        with_children(config(storage={"files": [file("/srv/b", "parent")]}), first, second)
    )
    assert {f.path: f.content for f in merged.write_files} == {
        "/srv/b": b"second",
        "/srv/a": b"grandchild",
        "/srv/g": b"g",
    }


def test_a_child_can_change_the_type_of_a_path() -> None:
    parent = config(
        storage={
            "files": [file("/srv/a", "x"), file("/srv/b", "x")],
            "links": [{"path": "/srv/c", "target": "a"}],
        }
    )
    child = config(
        storage={
            "files": [file("/srv/c", "x")],
            "directories": [{"path": "/srv/a"}],
            "links": [{"path": "/srv/b", "target": "a"}],
        }
    )
    merged = parsed(with_children(parent, child))
    assert [f.path for f in merged.write_files] == ["/srv/c"]
    assert merged.proa.directories == (Directory("/srv/a"),)
    assert merged.proa.links == (Link("/srv/b", "a"),)


def test_contents_are_replaced_and_all_lines_are_appended() -> None:
    digest = {"hash": f"sha256-{hashlib.sha256(b'old').hexdigest()}"}
    old = {"path": "/srv/a", "contents": {"source": "data:,old", "verification": digest}}
    parent = config(storage={"files": [old, {"path": "/srv/b", "append": [{"source": "data:,1"}]}]})
    new = [file("/srv/a", "new"), {"path": "/srv/b", "append": [{"source": "data:,2"}]}]
    merged = parsed(with_children(parent, config(storage={"files": new})))
    assert merged.write_files == (
        stored("/srv/a", b"new"),
        WriteFile("/srv/b", b"1", None, None, append=True),
        WriteFile("/srv/b", b"2", None, None, append=True),
    )


@pytest.mark.parametrize("empty", [{}, None, {"verification": {}}, {"source": None}])
def test_empty_contents_keep_the_content_of_the_parent(empty: Any) -> None:
    child = {"path": "/srv/a", "mode": 384, "contents": empty, "append": []}
    parent = file("/srv/a", "a", append=[{"source": "data:,b"}])
    assert merged_changes("files", parent, child) == (stored("/srv/a", b"ab", 0o600),)


def test_a_child_replaces_and_removes_headers() -> None:
    def download(**headers: str | None) -> Any:
        listed = [{"name": name, "value": value} for name, value in headers.items()]
        return {"path": "/srv/a", "contents": {"source": URL, "httpHeaders": listed}}

    (change,) = merged_changes("files", download(A="1", B="1", C="1"), download(B="2", C=None))
    assert change.source.headers == (("A", "1"), ("B", "2"))


def test_a_download_that_loses_its_hash_causes_a_warning() -> None:
    old = {"source": URL, "verification": {"hash": "sha256-" + "0" * 64}}
    parent, child = (
        config(storage={"files": [{"path": "/srv/a", "contents": contents}]})
        for contents in (old, {"source": "https://example.com/other"})
    )
    (problem,) = problems(with_children(parent, child))
    assert "contents.source is not verified" in problem


DISK = {"device": "/dev/disk/by-id/a", "format": "ext4", "path": "/srv"}


def test_arguments_are_appended_as_they_are() -> None:
    parent = {**DISK, "options": ["-O", "metadata_csum"], "mountOptions": ["ro", "rw"]}
    child = {**DISK, "options": ["-O", "64bit"], "mountOptions": ["ro"]}
    file_system, _, line = merged_changes("filesystems", parent, child)
    assert file_system.options == ("-O", "metadata_csum", "-O", "64bit")
    assert line.options == "ro,rw,ro,nofail"


def test_a_child_that_repeats_options_does_not_format_the_disk_again() -> None:
    disk = {**DISK, "options": ["-m", "0"], "wipeFilesystem": True}
    assert merged_changes("filesystems", disk, disk) == merged_changes("filesystems", disk, DISK)


@pytest.mark.parametrize(
    ("outer", "inner", "mode"), [("3.6.0", "3.4.0", 0o755), ("3.4.0", "3.6.0", 0o4755)]
)
def test_the_version_of_each_config_decides_about_setuid(outer: str, inner: str, mode: int) -> None:
    child = config(inner, storage={"files": [file("/srv/a", "a", mode=0o4755)]})
    result = plan(json.dumps(with_children(config(outer), child)).encode())
    assert result.changes == (stored("/srv/a", b"a", mode),)


def test_a_config_can_be_replaced() -> None:
    parent = config(storage={"files": [file("/srv/a", "x")], "disks": [{"device": "/dev/vda"}]})
    parent["ignition"]["config"] = {
        "replace": data_url(config(passwd={"users": [{"name": "core"}]}))
    }
    replaced = parsed(parent)
    assert replaced.write_files == ()
    assert [user.name for user in replaced.users] == ["core"]


def test_replace_without_a_source_has_no_effect() -> None:
    child = config(passwd={"users": [{"name": "core"}]})
    parent = with_children(config(), child)
    parent["ignition"]["config"]["replace"] = {"verification": {}}
    assert [user.name for user in parsed(parent).users] == ["core"]


def test_problems_in_a_child_have_the_line_of_its_source() -> None:
    child = data_url(config(storage={"luks": [{"name": "x"}], "files": [{"path": "/usr/x"}]}))
    text = json.dumps(config())[:-2] + f', "config": {{"merge": [\n{json.dumps(child)}]}}}}}}'
    assert [(problem.line, problem.key) for problem in plan(text.encode()).problems] == [
        (2, "storage.files[0].path"),
        (2, "storage.luks[0]"),
    ]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("data:,", "cannot be read: line 1: JSON: Expecting value"),
        ("data:,%FF", "cannot be read: line 1: this is not UTF-8 text; save it as UTF-8"),
        ("data:,%5B%5D", "must be a JSON object"),
        (
            "data:,%7B%7D",
            "it has no ignition.version",
        ),
        ("data:;base64,?", "does not contain valid base64"),
    ],
)
def test_an_unreadable_child_rejects_the_config(source: str, expected: str) -> None:
    parent = config()
    parent["ignition"]["config"] = {"merge": [{"source": source}]}
    (problem,) = problems(parent)
    assert problem.startswith("ignition.config.merge[0]")
    assert problem.endswith(expected)


def test_a_child_with_an_unsupported_version_rejects_the_config() -> None:
    (problem,) = problems(with_children(config(), config("4.0.0")))
    assert problem.startswith('ignition.config.merge[0], line 1: ignition.version "4.0.0" is not')


def test_the_number_and_depth_of_children_are_limited() -> None:
    nested = config()
    for _ in range(6):
        nested = with_children(config(), nested)
    assert "exceeds the limit for nested configs" in problems(nested)[0]
    many = with_children(config(), *(config() for _ in range(33)))
    assert "ignition.config.merge[32] exceeds the limit for nested configs" in problems(many)[0]


def test_the_total_size_of_children_is_limited() -> None:
    big = config(passwd={"groups": [{} for _ in range(60_000)]})
    encoded = base64.b64encode(gzip.compress(json.dumps(big).encode())).decode()
    child = {"source": f"data:;base64,{encoded}", "compression": "gzip"}
    parent = config()
    parent["ignition"]["config"] = {"merge": [child, child]}
    assert "ignition.config.merge[1] is too large" in problems(parent)


# Children on the network.

URL = "https://user:secret@example.com/child.ign"


def remote(document: Any) -> dict[str, Any]:
    digest = hashlib.sha512(json.dumps(document).encode()).hexdigest()
    parent = config()
    child = {"source": URL, "verification": {"hash": f"sha512-{digest}"}}
    parent["ignition"]["config"] = {"merge": [child]}
    return parent


def test_children_are_downloaded_with_their_own_children() -> None:
    grandchild = "https://example.com/grandchild.ign"
    child = config(storage={"files": [file("/srv/a", "x")]})
    child["ignition"]["config"] = {"merge": [{"source": grandchild}]}
    pages = {
        URL: json.dumps(child).encode(),
        grandchild: json.dumps(config(storage={"files": [file("/srv/b", "y")]})).encode(),
    }
    text = json.dumps(remote(child))
    result = plan_for(Inputs(text.encode(), fetch=pages.__getitem__))
    assert (result.problems, result.needs_network) == ((), False)
    assert [f.path for f in result.changes] == ["/srv/a", "/srv/b"]


def test_nothing_is_applied_before_all_children_are_downloaded() -> None:
    child = config(passwd={"users": [{"name": "core"}]})
    document = json.dumps(remote(child)).encode()
    offline = plan_for(Inputs(document))
    assert (offline.changes, offline.problems, offline.needs_network) == ((), (), True)
    online = plan_for(Inputs(document, fetch={URL: json.dumps(child).encode()}.__getitem__))
    assert online.changes == (EnsureUser(User("core", create_groups=False)),)
    assert not (online.refused or online.needs_network)


def test_problems_are_reported_before_children_are_downloaded() -> None:
    document = remote(config())
    document["systemd"] = {"units": [{"name": "a.service", "enable": True}]}
    offline = plan_for(Inputs(json.dumps(document).encode()))
    assert offline.needs_network
    assert [str(p) for p in offline.problems] == [
        "line 1: warning: systemd.units[0].enable is not a known key; ignored;"
        ' did you mean "enabled"?'
    ]


def test_a_config_that_will_be_replaced_reports_no_problems() -> None:
    document = config(systemd={"units": [{"name": "a"}]})
    document["ignition"]["config"] = {"replace": {"source": URL}}
    offline = plan_for(Inputs(json.dumps(document).encode()))
    assert (offline.needs_network, offline.problems) == (True, ())


def test_a_child_that_is_unavailable_or_modified_rejects_the_config() -> None:
    def fails(url: str) -> bytes:
        raise FetchError("example.com does not answer")

    document = json.dumps(remote(config())).encode()
    for fetch, expected in (
        (fails, "could not be fetched: example.com does not answer"),
        (lambda url: b"{}", "is invalid: its sha512 does not match the verification hash"),
    ):
        result = plan_for(Inputs(document, fetch=fetch))
        assert result.refused
        (problem,) = result.problems
        assert problem.message == f"ignition.config.merge[0] {expected}"
        assert "secret" not in repr(result)


def test_the_number_of_downloaded_configs_is_limited() -> None:
    calls: list[str] = []

    def fetch(url: str) -> bytes:
        calls.append(url)
        child = config()
        child["ignition"]["config"] = {"merge": [{"source": f"{url}x"}, {"source": url}]}
        return json.dumps(child).encode()

    first = config()
    first["ignition"]["config"] = {"merge": [{"source": "https://example.com/"}]}
    result = plan_for(Inputs(json.dumps(first).encode(), fetch=fetch))
    assert result.refused
    assert "exceeds the limit for nested configs" in str(result.problems)
    assert len(calls) == len(set(calls)) <= 32


def test_children_with_http_headers_are_not_supported() -> None:
    parent = config()
    header = {"name": "X-Token", "value": "secret"}
    parent["ignition"]["config"] = {"merge": [{"source": URL, "httpHeaders": [header]}]}
    (problem,) = problems(parent)
    assert problem == (
        "ignition.config.merge[0] is not supported: it would be downloaded without its headers"
    )
