"""The devices of a document, as they are or as they will be after the changes so far."""

from __future__ import annotations

import os
from collections.abc import Mapping

from proa.machine.cloudconfig.apply import blocks
from proa.machine.cloudconfig.apply.blocks import Block
from proa.machine.cloudconfig.apply.disks import is_complete
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, root_ids
from proa.machine.system import CommandFailed, files
from proa.machine.system.files import FileProblem
from proa.wire.record import dataclass

MIB = 1024 * 1024

OWN = "/var/lib/proa/own-disks"
"""The UUIDs of what documents have created or reused. No document erases these, even if it has
another name for the device."""
_OUTPUT = "/run/proa/cloudinit/program.log"
_NEW_DEVICE_SECONDS = 45
"""How long a busy udev may take for a device that has just been created or opened."""


@dataclass(frozen=True)
class Device:
    """A device with its size in bytes and its content. ``block`` is ``None`` until it exists."""

    path: str
    size: int
    tags: Mapping[str, str]
    block: Block | None = None

    @property
    def name(self) -> str:
        return self.path.removeprefix("/dev/")

    @property
    def has_table(self) -> bool:
        return "PTTYPE" in self.tags and "TYPE" not in self.tags  # FAT looks like a table, too

    @property
    def is_empty(self) -> bool:
        return not self.tags or not is_complete(self.tags)


class Devices:
    """One pass over a document's disks. While it is ``checking``, no disk is changed."""

    def __init__(self, machine: Machine, *, checking: bool) -> None:
        self.machine = machine
        self.checking = checking
        self.aliases: dict[str, str] = {}
        self.repartitioned: set[str] = set()
        """The disks whose present partitions will be gone."""
        self.shared_out: set[str] = set()
        """The document's names of the disks that will get a table from ``disk_setup``."""
        self.expendable: set[str] = set()
        """The partitions of tables that the document has just overwritten."""
        self.formatted: set[str] = set()
        """The UUIDs of the new file systems."""
        self._expected: dict[str, Device] = {}
        self._claimed: set[str] = set()
        file = files.read(machine.root, OWN, MAX_FILE)
        self._own = set(file.content.decode(errors="replace").split()) if file else set()

    def node(self, path: str) -> str:
        return str(self.machine.root / path.lstrip("/"))

    def exists(self, path: str) -> bool:
        return os.path.exists(self.node(path))  # noqa: PTH110

    def get(self, text: str) -> Device:
        """Return the device with this name in the document, or raise :class:`FileProblem`."""
        text = self.aliases.get(text, text)
        if text in self._expected:
            return self._expected[text]
        block = blocks.find(self.machine, text)
        path = f"/dev/{block.name}"
        if path in self._expected:
            return self._expected[path]
        if block.disk in self.repartitioned:
            raise FileProblem(f"the document removes {printable(text, 200)}")
        return Device(path, blocks.size_of(block), blocks.probe(self.machine, block), block)

    def expect(self, device: Device, *aliases: str) -> None:
        """Note what a change will leave, for the checks of later changes."""
        self._expected |= dict.fromkeys((device.path, *aliases), device)

    def claim(self, device: Device) -> None:
        """Raise :class:`FileProblem` unless the document may use this device."""
        if device.block:
            blocks.reject_if_system(self.machine, device.block)
        if device.path in self._claimed:
            raise FileProblem(f"the document uses {device.name} twice")
        self._claimed.add(device.path)

    # What may be erased.

    def is_own(self, device: Device) -> bool:
        """Return whether an earlier document has set up the device or one of its partitions."""
        tag_sets = [device.tags]
        if device.block and "PTTYPE" in device.tags:
            parts = blocks.partitions(self.machine, device.block)
            tag_sets += (blocks.probe(self.machine, part) for part in parts)
        return any(_uuid(tags) in self._own for tags in tag_sets)

    def adopt(self, path: str) -> None:
        """Protect what is on a device now from later documents."""
        if not self.checking and (uuid := _uuid(self.get(path).tags)) and uuid not in self._own:
            self._own.add(uuid)
            content = "".join(f"{entry}\n" for entry in sorted(self._own)).encode()
            files.write(self.machine.root, OWN, content, 0o600, *root_ids())

    def occupied(self, device: Device, key: str, first_time: bool) -> FileProblem:
        """Return the problem that a device has other content."""
        hint = f"{key} would replace it"
        if not first_time or self.is_own(device):
            hint = "a changed document does not erase it, but wipefs does"
        return FileProblem(f"{device.name} has {blocks.name_of(device.tags)}; {hint}")

    def free(self, device: Device) -> None:
        """Raise :class:`FileProblem` if a device is in use. Stop idle arrays on it."""
        if device.block is None or device.block.disk in self.repartitioned:
            return
        arrays = blocks.arrays_on(self.machine, device.block)
        blocks.reject_if_used(self.machine, device.block, besides=arrays)
        for array in arrays:  # udev assembles all that it finds
            blocks.reject_if_used(self.machine, array)
            if not self.checking:
                self.run("mdadm", "--stop", str(array.path))

    def erase(self, device: Device) -> None:
        if device.tags:
            self.machine.run(("wipefs", "--all", "--force", "--", self.node(device.path)), b"")
            if device.block and "PTTYPE" in device.tags:  # --force leaves the kernel's partitions
                self.machine.ask(("partx", "--delete", "--", self.node(device.path)), b"")
            blocks.settle(self.machine)

    # Programs.

    def wait(self, path: str, seconds: int = _NEW_DEVICE_SECONDS) -> None:
        """Wait until udev has set up a device."""
        try:
            self.machine.run(("udevadm", "wait", f"--timeout={seconds}", self.node(path)), b"")
        except CommandFailed:
            raise FileProblem(f"{path} has not appeared within {seconds} s") from None

    def run(self, *command: str) -> None:
        """Run a program in a unit of its own, because ours cannot write to /sys or use the TPM."""
        root = self.machine.root
        files.write(root, _OUTPUT, b"", 0o600, *root_ids())
        # --pipe would need D-Bus, which may not run yet.
        settings = ("Type=oneshot", "DefaultDependencies=no", f"StandardOutput=append:{_OUTPUT}")
        options = ("--quiet", "--collect", "--expand-environment=no")
        try:
            self.machine.run(
                ("systemd-run", *options, *(f"--property={s}" for s in settings), "--", *command),
                b"",
            )
        except CommandFailed as error:
            file = files.read(root, _OUTPUT, MAX_FILE)
            lines = file.content.decode(errors="replace").splitlines() if file else []
            reason = printable(" ".join(lines[-2:]), 200) or error
            raise CommandFailed(f"{command[0]} failed: {reason}") from None


def _uuid(tags: Mapping[str, str]) -> str:
    return tags.get("UUID") or tags.get("PTUUID", "")
