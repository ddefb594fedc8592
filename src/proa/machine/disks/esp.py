"""Copy the files of one ESP to another, so that it boots after a power cut at any step."""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from proa.machine.system import disk
from proa.machine.system.disk import CHUNK, Files
from proa.machine.system.machine import System

_OPTIONS = "nodev,nosuid,noexec,umask=0077,flush"  # as in boot.mount
_GRUBENV = "grub/grubenv"
_OPTIONAL = ("/arguments.cfg", "/trial.cfg")  # a slot boots without them
_OWN = re.compile(r"loader/random-seed|.*\.part")
_SMALL = 64 << 10

Listing = Mapping[str, Hashable]
"""Files by path. Equal values mean equal content."""


@dataclass(frozen=True)
class Step:
    """Make the file ``new`` from the source's, rename ``old`` to it, or only delete ``old``."""

    old: str = ""
    new: str = ""


def steps(desired: Listing, present: Listing) -> list[Step]:
    """Return the steps that turn the ``present`` files into the ``desired`` ones."""
    missing = {name for name in desired if present.get(name) != desired[name]}
    spare = sorted(present.keys() - desired.keys())
    result = []
    # GRUB skips a slot without a kernel. An empty slot comes first, so that one is always left.
    for slot in sorted("ab", key=lambda slot: f"proa/{slot}/vmlinuz" in present):
        kernel = f"proa/{slot}/vmlinuz"
        changed = sorted(name for name in missing if name.startswith(f"proa/{slot}/"))
        missing -= {*changed}
        together = [name for name in changed if not name.endswith(_OPTIONAL)]
        if kernel in changed or len(together) > 1 or kernel in spare:
            result += [Step(old=kernel)] if kernel in present else []
            changed = [name for name in changed if name != kernel]
            changed += [kernel] if kernel in desired else []
            spare = [name for name in spare if name != kernel]
        result += [Step(new=name) for name in changed]
    # A boot image needs what belongs to it, and the firmware starts a disk with EFI/BOOT.
    for name in sorted(missing, key=lambda n: (n.startswith("EFI/BOOT/"), _is_image(n), n)):
        same = [old for old in spare if present[old] == desired[name] and old.endswith(".efi")]
        result.append(Step(same[0] if same else "", name))
        spare = [old for old in spare if old not in same[:1]]
    return [*result, *(Step(old=name) for name in sorted(spare, key=_is_image, reverse=True))]


def _is_image(name: str) -> bool:
    return re.fullmatch(r"EFI/Linux/[^/]*\.efi", name) is not None


def copy(files: Files, source: Path, target: Path, without: str = "") -> bool:
    """Copy the files of a mounted ESP, but not those of the slot ``without``.

    Returns whether the target has changed.
    """
    skipped = re.compile(rf"(proa|staged)-{without}\b|^proa/{without}/")
    desired = {n: key for n, key in _list(source).items() if not (without and skipped.search(n))}
    planned = steps(desired, _list(target))
    for step in planned:
        if not step.new:
            files.remove(target / step.old)
            continue
        path = target / step.new
        path.parent.mkdir(parents=True, exist_ok=True)
        if step.old:
            files.move(target / step.old, path)
            continue
        # GRUB writes its variables in place, too: a rename on FAT is not atomic.
        in_place = step.new == _GRUBENV and path.exists()
        with (
            (source / step.new).open("rb") as old,
            files.target(path) if in_place else files.replacing(path) as new,
        ):
            while data := old.read(CHUNK):
                new.write(old.tell() - len(data), data)
            changed = os.fstat(old.fileno()).st_mtime_ns
            os.utime(new.fd, ns=(changed, changed))
            new.sync()
    return bool(planned)


def _list(esp: Path) -> Listing:
    listing: dict[str, Hashable] = {}
    waiting = disk.listing(esp)  # rglob would take a directory that it cannot read for empty
    while waiting:
        path = waiting.pop()
        name = path.relative_to(esp).as_posix()
        facts = path.stat()
        if path.is_dir():
            waiting += path.iterdir()
        elif not _OWN.fullmatch(name):
            is_small = facts.st_size <= _SMALL
            listing[name] = path.read_bytes() if is_small else (facts.st_size, int(facts.st_mtime))
    return listing


@contextlib.contextmanager
def mounted(system: System, partition: Path) -> Iterator[Path]:
    """Mount an ESP for a while. Repair it first if the power failed while it was mounted."""
    with contextlib.suppress(OSError):  # it is mounted on /boot
        device = os.open(partition, os.O_RDONLY | os.O_EXCL)
        is_dirty = os.pread(device, 1, 65)[0] & 1  # as in os/init.c
        os.close(device)
        if is_dirty:
            system.run(["fsck.fat", "-a", str(partition)], 600)
    directory = Path(tempfile.mkdtemp(prefix="proa-esp-", dir=system.path("/run")))
    try:
        system.output("mount", "-t", "vfat", "-o", _OPTIONS, str(partition), str(directory))
        try:
            yield directory
        finally:
            system.output("umount", "--lazy", str(directory))
    finally:
        with contextlib.suppress(OSError):
            directory.rmdir()
