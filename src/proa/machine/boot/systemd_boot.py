"""systemd-boot, which boots UEFI machines. It counts tries in the file names of boot images.

``proa-b+3.efi`` is on trial with three tries left. systemd-boot renames it to ``proa-b+2-1.efi``
before the next boot, and so on (UAPI.1, systemd-boot(7)). The order of entries is that of
``boot_entry_compare`` in systemd 257.

The machine's kernel arguments are in an add-on beside each image. New ones are tried with a copy
of the running image, ``proa-try+3.efi``, which comes first because its name is greater.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from proa.machine.boot.entry import TRIES, BootEntry
from proa.machine.system.assignments import assignments
from proa.machine.system.disk import CHUNK, listing
from proa.machine.system.machine import System
from proa.wire import pe
from proa.wire.record import dataclass

_NAME = re.compile(
    r"proa-(?P<slot>a|b|try)(?:\+(?P<left>[0-9]{1,3})(?:-(?P<done>[0-9]{1,3}))?)?\.efi"
)
_TRY = "try"
_VERSION_PART = re.compile(r"[0-9]+|[A-Za-z]+|[~^.-]")


@dataclass(frozen=True)
class BootImage:
    """A boot image on the ESP."""

    slot: str
    path: Path
    left: int | None
    done: int


def file_name(slot: str, left: int | None = None, done: int = 0) -> str:
    """Return the file name of a boot image with this number of tries left."""
    if left is None:
        return f"proa-{slot}.efi"
    return f"proa-{slot}+{left}-{done}.efi" if done else f"proa-{slot}+{left}.efi"


class SystemdBoot:
    """The entries in ``EFI/Linux`` of the ESP."""

    def __init__(self, system: System) -> None:
        self._files = system.files
        self._directory = system.esp / "EFI/Linux"

    def entries(self) -> Mapping[str, BootEntry]:
        # If a power cut left a slot with two names, the committed one counts: it comes last.
        images = sorted(self._find("[ab]"), key=lambda f: (f.left is None, f.left or 0))
        return {f.slot: BootEntry(f.left, f.done, _version(f.path)) for f in images}

    def image(self, slot: str) -> Path | None:
        """Return the path of a slot's boot image."""
        return next((image.path for image in self._find(slot)), None)

    def remove(self, slot: str) -> None:
        for image in self._find(slot):
            self._files.remove(image.path)

    def arm(self, slot: str, uki: Path, running: str) -> None:
        self.remove(slot)
        self._files.move(uki, self._directory / file_name(slot, TRIES))
        self._prefer(slot, running)

    def rearm(self, slot: str, running: str) -> None:
        self._rename(slot, TRIES, 0)
        self._prefer(slot, running)

    def set_left(self, slot: str, left: int, done: int) -> None:
        self._rename(slot, left, done)

    def commit(self, slot: str) -> None:
        self._rename(slot, None, 0)

    def arguments(self, slot: str) -> tuple[str, ...]:
        try:
            return tuple(pe.read_text(self._addon(slot), ".cmdline").split())
        except (FileNotFoundError, pe.PeError):  # the boot image skips a damaged one, too
            return ()

    def set_arguments(self, slot: str, arguments: Sequence[str]) -> None:
        from proa.machine.boot import addon  # few machines have arguments

        path = self._addon(slot)
        if arguments:
            path.parent.mkdir(exist_ok=True)
            self._files.replace(path, addon.make(arguments))
        else:
            self._files.remove(path)

    def argument_tries(self) -> int | None:
        return next((image.left for image in self._find(_TRY)), None)

    def try_arguments(self, running: str, arguments: Sequence[str]) -> None:
        self.set_arguments(_TRY, arguments)
        image = self.image(running) or self._directory / file_name(running)
        copy = self._directory / file_name(_TRY, TRIES)
        with image.open("rb") as source, self._files.replacing(copy) as target:
            for offset in range(0, image.stat().st_size, CHUNK):
                target.write(offset, source.read(CHUNK))

    def fail_arguments(self) -> None:
        self._rename(_TRY, 0, TRIES)

    def remove_argument_trial(self) -> None:
        self.remove(_TRY)
        if self._addon(_TRY).exists():
            self._files.remove(self._addon(_TRY))

    def _addon(self, slot: str) -> Path:
        return self._directory / f"{file_name(slot)}.extra.d/arguments.addon.efi"

    def _prefer(self, slot: str, running: str) -> None:
        """Make systemd-boot choose ``slot``, by demoting the running slot if it would come first.

        A demoted entry has no tries left, so it comes last. If the trial fails, neither entry has
        tries left: the order of versions decides again, and the demoted entry comes first.
        """
        entries = self.entries()
        # On a BIOS machine, a power cut after the change to GRUB can leave one of them missing.
        if running not in entries or slot not in entries:
            return
        # The newest version comes first, then the greatest name.
        if max((slot, running), key=lambda s: (sort_key(entries[s].version), s)) == running:
            self._rename(running, 0, 0)

    def _rename(self, slot: str, left: int | None, done: int) -> None:
        target = self._directory / file_name(slot, left, done)
        images = [image.path for image in self._find(slot)]
        if images and target not in images:
            self._files.move(images.pop(0), target)
        for image in images:
            if image != target:
                self._files.remove(image)

    def _find(self, slot: str) -> list[BootImage]:
        images = []
        for path in listing(self._directory, f"proa-{slot}*"):
            if match := _NAME.fullmatch(path.name):
                left = None if match["left"] is None else int(match["left"])
                images.append(BootImage(match["slot"], path, left, int(match["done"] or 0)))
        return images


def _version(image: Path) -> str:
    """Return the version in an image, by which systemd-boot sorts it."""
    try:
        release = assignments(pe.read_text(image, ".osrel"))
    except (OSError, pe.PeError):
        return ""
    return release.get("IMAGE_VERSION") or release.get("VERSION_ID") or ""


def sort_key(version: str) -> list[tuple[int, int, str]]:
    """Return a key that sorts versions like systemd-boot (UAPI.10).

    Unlike in Semantic Versioning, ``1.0.0-rc.1`` is newer than ``1.0.0``.
    """
    key = []
    for part in (*_VERSION_PART.findall(version), ""):
        if part.isdigit():
            key.append((6, int(part), ""))
        elif part.isalpha():
            key.append((5, 0, part))
        else:
            key.append((("~", "", "-", "^", ".").index(part), 0, ""))
    return key
