"""Choose the slot that boots next, with one interface for systemd-boot and GRUB.

The same disk boots with UEFI (systemd-boot) and BIOS (GRUB), so both boot loaders get every change.
The number of tries left is read from the one that booted the machine.

An entry of a slot is in one of three states:

``left is None``  committed
``left > 0``      on trial: it boots first, at most that many times
``left == 0``     failed or demoted: it boots only if there is no other entry

A staged slot has no entry: its boot image is where neither boot loader looks.

New kernel arguments get one more entry for the running slot, which boots first while it has tries
left. Committed arguments belong to both slots, and stay when a slot is overwritten.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from proa.machine.boot import mirror
from proa.machine.boot.entry import TRIES, BootEntry
from proa.machine.system.machine import System
from proa.wire.record import replace


class Loaders:
    """Both boot loaders. A power cut during any call leaves a slot that boots.

    Each change is copied to the other disk of a mirror before the call returns.
    """

    def __init__(self, system: System) -> None:
        from proa.machine.boot.grub import Grub
        from proa.machine.boot.systemd_boot import SystemdBoot

        self._system = system
        self._systemd_boot = SystemdBoot(system)
        grub = Grub(system)
        self._booted: SystemdBoot | Grub = self._systemd_boot if system.uefi else grub
        self._all: list[SystemdBoot | Grub] = [self._systemd_boot]
        if grub.present:
            # GRUB first: it copies from the UKI, which systemd-boot then moves.
            self._all.insert(0, grub)

    def entries(self) -> Mapping[str, BootEntry]:
        """Return the entries by slot. A slot that cannot boot has none."""
        images = self._systemd_boot.entries()
        if self._booted is self._systemd_boot:
            return images
        return {
            slot: replace(entry, version=images[slot].version if slot in images else "")
            for slot, entry in self._booted.entries().items()
        }

    def image(self, slot: str) -> Path | None:
        """Return the path of a slot's boot image."""
        return self._systemd_boot.image(slot)

    def remove(self, slot: str) -> None:
        """Remove the entry of a slot before it is overwritten."""
        for loader in self._all:
            loader.remove(slot)
        self._system.files.remove(self.staged(slot))
        mirror.follow(self._system)

    def staged(self, slot: str) -> Path:
        """Return the path of a slot's boot image while it has no entry."""
        return self._system.esp / f"proa/staged-{slot}.efi"

    def disarm(self, slot: str, running: str) -> None:
        """Remove the entry of a slot, but keep it staged."""
        for loader in self._all[:-1]:
            loader.remove(slot)
        if (image := self.image(slot)) is not None:
            self._system.files.move(image, self.staged(slot))
        self.commit(running)  # it may have been demoted

    def arm(self, slot: str, uki: Path, running: str) -> None:
        """Boot the slot next, on trial. ``uki`` is a file on the ESP that is moved."""
        self._remove_argument_trial()
        for loader in self._all:
            loader.arm(slot, uki, running)
        mirror.follow(self._system)

    def rearm(self, slot: str, running: str) -> None:
        """Put a slot that has an entry on trial again."""
        self._remove_argument_trial()
        for loader in self._all:
            loader.rearm(slot, running)
        mirror.follow(self._system)

    def return_try(self, slot: str) -> None:
        """Do not count this boot as a try."""
        entry = self._booted.entries().get(slot)
        if entry is not None and entry.left is not None:
            for loader in self._all:
                loader.set_left(slot, min(entry.left + 1, TRIES), max(entry.done - 1, 0))
            mirror.follow(self._system)

    def fail(self, slot: str) -> None:
        """End the trial of a slot without success."""
        for loader in self._all:
            loader.set_left(slot, 0, TRIES)
        mirror.follow(self._system)

    def commit(self, slot: str) -> None:
        """End the trial of the running slot with success."""
        if self.staged(slot).exists():  # GRUB has started it, after a power cut during `arm`
            self._systemd_boot.arm(slot, self.staged(slot), slot)
        for loader in self._all:
            loader.commit(slot)
        mirror.follow(self._system)

    # --- Kernel arguments -----------------------------------------------------------------------

    def arguments(self, slot: str) -> tuple[str, ...]:
        """Return the kernel arguments that are added to those of a slot's boot image."""
        return self._booted.arguments(slot)

    def argument_tries(self) -> int | None:
        """Return the tries left for new arguments, or None if they have no entry."""
        return self._booted.argument_tries()

    def try_arguments(self, running: str, arguments: Sequence[str]) -> None:
        """Boot the running slot with these arguments next, on trial."""
        self._remove_argument_trial()
        for loader in self._all:
            loader.try_arguments(running, arguments)
        mirror.follow(self._system)

    def fail_arguments(self) -> None:
        """Leave no tries for the new arguments."""
        for loader in self._all:
            loader.fail_arguments()
        mirror.follow(self._system)

    def commit_arguments(self, running: str, arguments: tuple[str, ...]) -> None:
        """Give both slots these arguments, and remove the entry of the trial."""
        for slot in sorted("ab", key=lambda name: name == running):
            for loader in self._all:
                if loader.arguments(slot) != arguments:
                    loader.set_arguments(slot, arguments)
        self._remove_argument_trial()
        mirror.follow(self._system)

    def _remove_argument_trial(self) -> None:
        """Remove the entry, which would come before the trial of a version or a demoted slot."""
        for loader in self._all:
            loader.remove_argument_trial()
