"""Add processor microcode and firmware for network cards to a ``/usr``.

The packages are not installed: most of their files are for laptops, and their scripts are for
Debian's initrd. Each package from which a file is copied also leaves its licences in the image.
"""

from __future__ import annotations

import dataclasses
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from proa.factory.debian import apt, dpkg
from proa.factory.debian.dpkg import Details
from proa.factory.image import cpio, initrd
from proa.wire.errors import UserError

# The boot image has a copy of this file, which a payload therefore need not contain.
MICROCODE = "usr/lib/proa/microcode.cpio"
LICENCES = "usr/share/licenses"

_FIRMWARE = "usr/lib/firmware"
# The files of each package, and where the kernel expects them (Documentation/arch/x86/microcode).
_VENDORS = {
    "amd64-microcode": ("amd-ucode/*.bin", "kernel/x86/microcode/AuthenticAMD.bin"),
    "intel-microcode": ("intel-ucode/*", "kernel/x86/microcode/GenuineIntel.bin"),
}
_DECLARED = re.compile(rb"(?<=\0)firmware=([\w./+-]+)\0")


@dataclass(frozen=True)
class Added:
    """The packages from which files were copied, and the package of each file."""

    packages: tuple[Details, ...]
    owners: Mapping[str, str]


def add(tree: Path, debs: Iterable[Path], modules: Path, drivers: Sequence[str]) -> Added:
    """Copy the microcode from ``debs``, and the firmware that ``drivers`` in ``modules`` name."""
    unpacked = tree.with_name("firmware")
    packages = []
    microcode = {}
    owners: dict[str, str] = {}
    for deb in debs:
        details = unpack(deb, unpacked)
        name = details.package.name
        if name in _VENDORS:
            pattern, target = _VENDORS[name]
            files = sorted((unpacked / _FIRMWARE).glob(pattern))
            microcode[target] = b"".join(file.read_bytes() for file in files)
        else:
            copied = dict(_copy_firmware(unpacked, tree, declared(modules, drivers)))
            owners |= dict.fromkeys(copied, name)
            files = list(copied.values())
        if files:
            texts = _copy_licences(unpacked, tree, name)
            owners |= dict.fromkeys(texts, name)
            text = (tree / LICENCES / name / "copyright").read_text("utf-8", "replace")
            upstream = [file.relative_to(unpacked / _FIRMWARE).as_posix() for file in files]
            names = licences(text, upstream) or (f"{name} licence",)
            packages.append(dataclasses.replace(details, licences=names))
        shutil.rmtree(unpacked)
    if microcode:
        (tree / MICROCODE).write_bytes(cpio.archive(microcode))
        owners[MICROCODE] = "(microcode)"
    return Added(tuple(packages), owners)


def unknown(modules: Path, drivers: Iterable[str]) -> list[str]:
    """Return those of the drivers that the kernel does not have."""
    paths, _ = initrd.read_dependencies((modules / "modules.dep").read_text())
    return [driver for driver in drivers if driver.replace("-", "_") not in paths]


def declared(modules: Path, drivers: Iterable[str]) -> set[str]:
    """Return the firmware files that kernel modules ask for. Missing modules are skipped."""
    paths, _ = initrd.read_dependencies((modules / "modules.dep").read_text())
    names = {driver.replace("-", "_") for driver in drivers}
    files = (modules / path for name, path in paths.items() if name in names)
    contents = (file.read_bytes() for file in files if file.exists())
    return {name.decode() for content in contents for name in _DECLARED.findall(content)}


def licences(copyright_file: str, files: Iterable[str]) -> tuple[str, ...]:
    """Return the names of the licences of ``files``, from a machine-readable copyright file."""
    stanzas = []
    for stanza in copyright_file.split("\n\n"):
        patterns = re.search(r"^Files:(.*(?:\n .*)*)", stanza, re.MULTILINE)
        if patterns and (licence := re.search(r"^License: *(.+)", stanza, re.MULTILINE)):
            stanzas.append((patterns[1].split(), licence[1]))
    result = set()
    for file in files:
        names = [name for globs, name in stanzas if any(fnmatchcase(file, g) for g in globs)]
        result.update(names[-1:])  # the last stanza that matches applies
    return tuple(sorted(result))


def unpack(deb: Path, directory: Path) -> Details:
    """Extract a package to ``directory``, and return its description."""
    for arguments in (("--extract", deb, directory), ("--field", deb)):
        result = subprocess.run(
            ["dpkg-deb", *arguments], capture_output=True, encoding="utf-8", errors="replace"
        )
        if result.returncode != 0:
            raise UserError(f"cannot unpack {deb}:\n{apt.tail(result.stderr)}")
    return dpkg.details(result.stdout)


def _copy_firmware(unpacked: Path, tree: Path, names: Iterable[str]) -> Iterator[tuple[str, Path]]:
    """Copy those of the files that a package has. Yield their new paths and their sources."""
    directory = unpacked / _FIRMWARE
    for name in sorted(names):
        source = (directory / name).resolve()
        target = tree / _FIRMWARE / name
        if source.is_file() and source.is_relative_to(directory.resolve()):
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
            yield f"{_FIRMWARE}/{name}", directory / source.relative_to(directory.resolve())


def _copy_licences(unpacked: Path, tree: Path, package: str) -> list[str]:
    (tree / LICENCES / package).mkdir(parents=True, exist_ok=True)
    sources = (unpacked / "usr/share/doc" / package / name for name in ("copyright", "license"))
    copies = {f"{LICENCES}/{package}/{file.name}": file for file in sources if file.is_file()}
    if f"{LICENCES}/{package}/copyright" not in copies:
        hint = "remove it from [firmware] in the recipe"
        raise UserError(f"cannot redistribute {package}: it has no copyright file", hint=hint)
    for path, file in copies.items():
        shutil.copyfile(file, tree / path)
    return list(copies)
