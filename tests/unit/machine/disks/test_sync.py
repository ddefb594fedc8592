"""A new disk gets the data as soon as it can start the running version."""

from __future__ import annotations

import contextlib
import errno
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from proa.machine.boot import slot
from proa.machine.disks import clone, esp, member, raid, status, sync
from proa.machine.disks.member import Member, Stamp
from proa.machine.install import disk, second
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import Completed, System

ID = UUID(int=1)
NAMES = ("ESP", "BIOS", "usr-a", "usr-a-verity", "usr-b", "usr-b-verity", "ROOT")


class Mirror:
    """A machine that runs slot a from sda alone. sdb has just been partitioned."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.system = System(root, run=self._run)
        self.states, self.unreadable = {"sda": raid.State.ACTIVE}, ""
        self.old, self.new = self._disk("sda"), self._disk("sdb")
        sync.use(self.system, self.old)
        monkeypatch.setattr(member, "find", lambda *_: [self.old, self.new])
        monkeypatch.setattr(raid, "states", lambda _: dict(self.states))
        monkeypatch.setattr(slot, "find", lambda _: slot.Disk(root, "a", self.old.slots))
        monkeypatch.setattr(esp, "mounted", lambda *_: contextlib.nullcontext(root / "empty"))
        monkeypatch.setattr(clone, "_copy_slot", self._copy_slot)
        monkeypatch.setattr(sync, "spread_usr", lambda _: None)

    def _disk(self, name: str) -> Member:
        self.system.path(f"/sys/block/{name}").mkdir(parents=True)
        node = self.system.path(f"/dev/{name}")
        node.parent.mkdir(exist_ok=True)
        node.write_bytes(bytes(512))
        parts = {}
        for index, label in enumerate(NAMES, start=1):
            parts[label] = slot.Partition(index, Path(f"{node}{index}"), 0, uuid4(), busy=False)
        parts["BIOS"].node.write_bytes(bytes(1 << 20))
        return Member(name, Stamp(ID), None, parts)

    def _run(self, command, _timeout):
        if "--add" in command:
            self.states["sdb"] = raid.State.REBUILDING
        return Completed(0, "")

    def _copy_slot(self, _system, old, *_):
        if old.name == self.unreadable:
            raise OSError(errno.EIO, "Input/output error")


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    return Mirror(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("unreadable", "joins", "note"),
    [
        ("", True, None),
        ("b", True, "is incomplete: slot b was not copied from /dev/sda: Input/output error"),
        ("a", False, "cannot be updated: Input/output error"),
    ],
)
def test_only_the_running_slot_is_needed_for_a_rebuild(mirror, unreadable, joins, note):
    mirror.unreadable = unreadable
    for _ in range(2):  # the note stays after the disk has joined
        sync.run(mirror.system, print)
        assert ("sdb" in mirror.states) == joins
        assert status.notes(mirror.system).get("sdb") == note


def test_a_replacement_that_cannot_be_written_is_named(mirror, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(second, "_check", lambda *_, erase: None)
    monkeypatch.setattr(second, "prepare", fail)
    new = disk.Disk(mirror.system.path("/dev/sdc"), 0, "", {})
    with pytest.raises(MachineError, match=r"cannot write \S*/sdc: Input/output") as error:
        second.add(mirror.system, new, print, erase=False)
    assert error.value.code == Code.SLOT_FAILED
