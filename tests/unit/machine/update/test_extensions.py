"""A machine does not download an extension whose packages are part of its system."""

import pytest

from proa.machine.system import downloads
from proa.machine.update import extensions
from support.machine import Machine, make_release


@pytest.mark.parametrize(("built_in", "expected"), [("", ["lvm", "nfs"]), ("nfs\n", ["lvm"])])
def test_a_built_in_extension_is_not_downloaded(tmp_path, monkeypatch, built_in, expected):
    system, fetched = Machine(tmp_path, "uefi", make_release("1.0.0")).system(), []
    (tmp_path / "usr/share/proa").mkdir(parents=True)
    (tmp_path / "usr/share/proa/extensions.built-in").write_text(built_in)
    for name in ("lvm", "nfs"):
        extensions.change_by_hand(system, name, enable=True)
    monkeypatch.setattr(extensions, "_fetch", lambda system, name, *_: fetched.append(name))
    extensions.fetch_for_running(system, downloads.PATIENCE, print)
    assert fetched == expected
