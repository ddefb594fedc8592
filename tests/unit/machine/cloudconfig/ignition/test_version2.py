"""A config of Ignition 2 has the same effect as its equivalent in version 3."""

import json
from urllib.parse import quote

import pytest

from proa.machine.cloudconfig.changes import FileSystem, Link, MountLine, SetMounts, WriteFile
from support.cloudconfig import plan

DATA = "/dev/disk/by-id/data"


def config(version="2.3.0", children=None, **sections):
    return json.dumps({"ignition": {"version": version, "config": children}, **sections}, indent=1)


def planned(*arguments, **sections):
    return plan(config(*arguments, **sections).encode())


def changes(*arguments, **sections):
    result = planned(*arguments, **sections)
    assert result.problems == ()
    return list(result.changes)


def file(text, **more):
    return {"filesystem": "root", "path": "/srv/a", "contents": {"source": f"data:,{text}"}, **more}


def files(*entries):
    return changes(storage={"files": entries})


@pytest.mark.parametrize("minor", range(5))
def test_files_of_every_version_overwrite_by_default(minor):
    storage = {"files": [file("x", mode=384, user={"id": 500}, group={})]}
    assert changes(f"2.{minor}.0", storage=storage) == [WriteFile("/srv/a", b"x", 0o600, "500:0")]


def test_overwrite_can_be_turned_off():
    assert files(file("x", overwrite=False)) == [WriteFile("/srv/a", b"x", overwrite=False)]


def test_a_file_without_contents_is_emptied():
    assert files(file("", contents={"verification": {}})) == [WriteFile("/srv/a", b"")]


def test_entries_for_one_file_apply_in_their_order():
    a, b = file("a", append=True), file("b", append=True)
    assert files(a, b) == [WriteFile("/srv/a", b"ab", None, None, append=True)]
    assert files(file("x", mode=384), a) == [WriteFile("/srv/a", b"xa", 0o600)]
    assert files(file("x"), a, file("y")) == [WriteFile("/srv/a", b"y")]


def test_create_and_duplicates_add_to_a_user():
    users = [
        {"name": "a", "homeDir": "", "create": {"uid": 1200, "homeDir": "/srv", "groups": ["adm"]}},
        {"name": "a", "groups": ["docker"]},
    ]
    user = {"name": "a", "uid": 1200, "homeDir": "/srv", "groups": ["adm", "docker"]}
    assert changes(passwd={"users": users}) == changes("3.0.0", passwd={"users": [user]})


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ([{"enable": True}], {"enabled": True}),
        ([{"enable": False, "mask": False}], {}),
        ([{"enable": True, "enabled": False}], {"enabled": False}),
        ([{"contents": "[Unit]"}, {"contents": ""}], {"contents": "[Unit]"}),
    ],
)
def test_units_are_upgraded(old, new):
    name = {"name": "a.service"}
    expected = changes("3.0.0", systemd={"units": [name | new]})
    assert changes(systemd={"units": [name | unit for unit in old]}) == expected


def test_networkd_units_become_files():
    unit = {"name": "a.network", "contents": "a", "dropins": [{"name": "b.conf", "contents": "b"}]}
    assert changes(networkd={"units": [unit]}) == [
        WriteFile("/etc/systemd/network/a.network", b"a"),
        WriteFile("/etc/systemd/network/a.network.d/b.conf", b"b"),
    ]


@pytest.mark.parametrize("force", [True, False])
def test_create_only_wipes_a_file_system_with_force(force):
    mount = {"device": DATA, "format": "ext4", "create": {"force": force, "options": ["-m", "0"]}}
    assert changes("2.0.0", storage={"filesystems": [{"name": "data", "mount": mount}]}) == [
        FileSystem(DATA, "ext4", "", "none", force, options=("-m", "0"))
    ]


def test_a_file_system_with_files_is_mounted_with_a_warning():
    storage = {
        "filesystems": [{"name": "data", "mount": {"device": DATA, "format": "ext4"}}],
        "files": [file("x", filesystem="data")],
        "links": [{"filesystem": "data", "path": "/b", "target": "/srv/a", "hard": True}],
    }
    result = planned(storage=storage)
    line = MountLine(DATA, "/mnt/data", "ext4", "defaults,nofail")
    link = Link("/mnt/data/b", "/mnt/data/srv/a", hard=True)
    assert result.changes[1:] == (SetMounts((line,)), line, WriteFile(link.target, b"x"), link)
    assert [(p.level, p.key) for p in result.problems] == [("warning", "storage.filesystems[0]")]


@pytest.mark.parametrize(
    "root",
    [{"path": "/sysroot"}, {"mount": {"device": "/dev/disk/by-label/ROOT", "format": "ext4"}}],
)
def test_the_root_file_system_may_have_another_name(root):
    storage = {"filesystems": [{"name": "r", **root}], "files": [file("x", filesystem="r")]}
    assert changes(storage=storage) == [WriteFile("/srv/a", b"x")]


def test_files_for_the_oem_partition_cause_a_warning():
    system = {"name": "oem", "mount": {"device": "/dev/disk/by-label/OEM", "format": "btrfs"}}
    grub = file("x", filesystem="oem", path="/grub.cfg")
    result = planned(storage={"filesystems": [system], "files": [grub]})
    assert result.changes == (WriteFile("/oem/grub.cfg", b"x"),)
    assert [(p.level, p.key) for p in result.problems] == [("warning", "storage.files[0].path")]


@pytest.mark.parametrize(("version", "key"), [("2.2.0", "append"), ("3.4.0", "merge")])
def test_children_may_have_either_version(version, key):
    old = config("2.0.0", storage={"files": [file("a")]})
    more = {"path": "/srv/a", "append": [{"source": "data:,b"}]}
    new = config("3.0.0", storage={"files": [more]})
    children = [{"source": f"data:,{quote(child)}"} for child in (old, new)]
    assert changes(version, {key: children}) == [WriteFile("/srv/a", b"ab")]
    assert changes(version, {"replace": children[0]}) == [WriteFile("/srv/a", b"a")]


@pytest.mark.parametrize(
    ("section", "entry", "key"),
    [
        ("passwd.users", {"name": "a", "create": {"homeDir": "wrong"}}, "[0].create.homeDir"),
        ("storage.files", file("x", filesystem="wrong"), "[0].filesystem"),
        ("storage.files", file("x", path="/usr/wrong"), "[0].path"),
        ("storage.filesystems", {"mount": {"device": DATA, "format": "zfs"}}, "[0].mount.format"),
        (
            "storage.filesystems",
            {"name": "root", "mount": {"device": DATA, "format": "ext4"}},
            "[0].name",
        ),
        ("storage.raid", {"name": "a", "level": "raid1", "devices": [DATA]}, "[0].devices"),
        ("networkd.units", {"name": "../a.network", "contents": "a"}, "[0]"),
    ],
)
def test_an_error_has_the_key_and_line_that_the_author_wrote(section, entry, key):
    outer, inner = section.split(".")
    text = config(**{outer: {inner: [entry]}})
    (problem,) = plan(text.encode()).problems
    assert (problem.level, problem.key) == ("error", section + key)
    word = "{" if key == "[0]" else problem.key.rpartition(".")[2]
    assert word in text.splitlines()[problem.line - 1]


def test_the_number_of_duplicates_is_limited():
    (problem,) = planned(passwd={"users": [{"name": "a", "groups": ["adm"]}] * 200}).problems
    assert "more than 100 duplicates" in problem.message
