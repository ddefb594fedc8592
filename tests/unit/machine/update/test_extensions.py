"""Which extensions a machine downloads and keeps, and how it lists them."""

import pytest

from proa.machine.commands import proactl
from proa.machine.system import downloads
from proa.machine.update import extensions
from support.machine import Machine, make_release
from support.read_errors import unreadable


@pytest.mark.parametrize(("built_in", "expected"), [("", ["lvm", "nfs"]), ("nfs\n", ["lvm"])])
def test_a_built_in_extension_is_not_downloaded(tmp_path, monkeypatch, built_in, expected):
    system, fetched = Machine(tmp_path, "uefi", make_release("1.0.0")).system(), []
    (tmp_path / "usr/share/proa").mkdir(parents=True)
    (tmp_path / "usr/share/proa/extensions.built-in").write_text(built_in)
    for name in ("lvm", "nfs"):
        extensions.change_by_hand(system, name, enable=True)
    monkeypatch.setattr(extensions, "_fetch", lambda system, name, *_: fetched.append(name))
    extensions.fetch_for_running(system, downloads.TIMEOUTS, print)
    assert fetched == expected


def write(system, path, text=""):
    system.path(path).parent.mkdir(parents=True, exist_ok=True)
    system.path(path).write_text(text)


@pytest.mark.parametrize("path", ["/etc/proa/extensions", extensions.BY_HAND])
def test_an_unreadable_list_removes_no_download(tmp_path, path):
    system = Machine(tmp_path, "uefi", make_release("1.0.0")).system()
    extensions.change_by_hand(system, "lvm", enable=True)
    write(system, f"{extensions.IMAGES}/lvm-1.0.0.roothash")
    with unreadable(system.path(path)), pytest.raises(OSError, match="Input/output"):
        extensions.clean(system, ["1.0.0"])
    assert extensions.is_downloaded(system, "lvm", "1.0.0")


def test_only_a_merged_extension_is_listed_as_enabled(tmp_path, monkeypatch, capsys):
    system = Machine(tmp_path, "uefi", make_release("1.0.0")).system()
    monkeypatch.setattr(extensions, "published", lambda *_: {})
    write(system, extensions.BY_HAND, "compose lvm lxc nfs")
    for name in ("compose", "lvm", "lxc"):
        write(system, f"{extensions.IMAGES}/{name}-1.0.0.roothash")
    write(system, "/usr/lib/extension-release.d/extension-release.compose")
    write(system, "/run/proa-extensions/lvm.error", "Failed to read metadata\n")
    write(system, "/usr/share/proa/extensions.built-in", "nfs\n")
    assert proactl.main(["extension", "list"], system) == 0
    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()] == [
        "compose enabled",
        "lvm failed",
        "Failed to read metadata",
        "to try again, run `sudo proactl extension enable lvm`",
        "lxc not merged",
        "nfs built in",
    ]
