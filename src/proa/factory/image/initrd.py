"""Make the initrd: one program (``os/init.c``) and the kernel modules that it needs for ``/usr``.

The program loads modules without modprobe. It has a list with a pattern of device aliases on each
line, and the modules to load for matching devices, in order.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from proa.factory.debian.sdk import Sdk
from proa.factory.image import frames
from proa.wire.architecture import Architecture
from proa.wire.errors import UserError
from proa.wire.initrd import BUILTIN, LOAD, REQUIRED, module_name

_TIME = 1  # seconds since 1970, the same in all releases, so that initrds rarely change

_COMPILER_OPTIONS = ("-std=gnu17", "-O2", "-Wall", "-Wextra", "-Werror")
_LINKER_OPTIONS = ("-static", "-Wl,--build-id=none", "-s")


@dataclass(frozen=True)
class Modules:
    """The modules of a kernel, by name.

    ``paths`` are relative to the directory of the modules. ``needs`` has dependencies in the order
    in which to load them. ``aliases`` are pairs of a pattern and a name. ``builtin`` modules are
    part of the kernel.
    """

    paths: Mapping[str, str]
    needs: Mapping[str, Sequence[str]]
    aliases: Sequence[tuple[str, str]]
    builtin: frozenset[str]


def make(
    work: Path,
    target: Path,
    tools: Sdk,
    program: Path,
    modules: Path,
    required: Iterable[str],
    drivers: Sequence[str],
    architecture: Architecture,
) -> None:
    """Make the initrd ``target`` from ``program`` and the kernel modules in ``modules``.

    Every machine loads the ``required`` modules. ``drivers``, which can have wildcards, are loaded
    on machines with a matching device.
    """
    tree = work / "initrd"
    for name in ("dev", "modules", "proc", "run", "sys", "sysroot", "tmp", "usr"):
        (tree / name).mkdir(parents=True)
    # Programs in /usr need these paths before the root file system is mounted.
    for name in ("bin", "lib", "lib64", "sbin"):
        (tree / name).symlink_to(f"usr/{name}")
    (tree / "etc").symlink_to("usr/share/proa/etc")
    compile_program(program, tree / "init", work, tools, architecture)
    kernel_modules = read_modules(modules)
    lines = load_list(kernel_modules, required, drivers)
    for name in {name for _, names in lines for name in names}:
        shutil.copyfile(modules / kernel_modules.paths[name], tree / "modules" / name)
    text = "".join(f"{pattern} {' '.join(names)}\n" for pattern, names in lines)
    (tree / LOAD).write_text(text)
    shutil.copyfile(modules / "modules.builtin", tree / BUILTIN)
    _pack(work, target, tools)


def compile_program(
    source: Path, target: Path, work: Path, tools: Sdk, architecture: Architecture
) -> None:
    """Compile a program in C, without libraries. ``target`` is below ``work``."""
    shutil.copyfile(source, work / source.name)
    output = f"/work/{target.relative_to(work)}"
    command = [
        f"{architecture.triplet}-gcc",
        f"-specs=/usr/lib/{architecture.machine}-linux-musl/musl-gcc.specs",
        *_COMPILER_OPTIONS,
        # Use the kernel's headers after those of the C library.
        *("-idirafter", "/usr/include", "-idirafter", f"/usr/include/{architecture.triplet}"),
        *_LINKER_OPTIONS,
    ]
    tools.run([*command, "-o", output, f"/work/{source.name}"], work=work)


def _pack(work: Path, target: Path, tools: Sdk) -> None:
    for path in [work / "initrd", *(work / "initrd").rglob("*")]:
        os.utime(path, (_TIME, _TIME), follow_symlinks=False)
    script = (
        "set -o pipefail; cd /work/initrd; find . -print0 | LC_ALL=C sort -z |"
        " cpio --quiet -0 -o -H newc --reproducible -R 0:0 > /work/initrd.cpio"
    )
    tools.run(["bash", "-c", script], work=work)
    frames.encode(work / "initrd.cpio", target, tools.library("libzstd.so.1"))


def load_list(
    modules: Modules, required: Iterable[str], drivers: Sequence[str]
) -> list[tuple[str, list[str]]]:
    """Return the lines of the list: (pattern of aliases, modules to load in order).

    The first line, ``required``, applies to every machine. Raises :class:`UserError` if the kernel
    does not have one of its modules.
    """
    always: list[str] = []
    for name in map(module_name, required):
        if name in modules.paths:
            always += [module for module in _with_needs(modules, name) if module not in always]
        elif name not in modules.builtin:
            raise UserError(
                f"the kernel has no module {name!r} (see initrd.required in the recipe)"
            )
    lines = [(REQUIRED, always)]
    modules_to_load = [module_name(driver) for driver in drivers]
    for pattern, name in modules.aliases:
        # The alias of a device starts with its bus and a colon.
        if ":" in pattern and any(fnmatchcase(name, driver) for driver in modules_to_load):
            lines.append((pattern, [*_with_needs(modules, name)]))
    return lines


def _with_needs(modules: Modules, name: str) -> Iterator[str]:
    yield from modules.needs[name]
    yield name


def read_modules(directory: Path) -> Modules:
    """Read depmod's files in the directory with a kernel's modules."""
    paths, needs = read_dependencies((directory / "modules.dep").read_text())
    aliases = [line.split() for line in (directory / "modules.alias").read_text().splitlines()]
    builtin = (directory / "modules.builtin").read_text().split()
    return Modules(
        paths,
        needs,
        [(fields[1], fields[2]) for fields in aliases if fields[0] == "alias"],
        frozenset(map(module_name, builtin)),
    )


def read_dependencies(text: str) -> tuple[dict[str, str], dict[str, list[str]]]:
    """Return the paths and the dependencies of modules from the text of ``modules.dep``."""
    paths = {}
    needs = {}
    for line in text.splitlines():
        path, _, rest = line.partition(":")
        paths[module_name(path)] = path
        # depmod lists the module to load first at the end.
        needs[module_name(path)] = [module_name(other) for other in reversed(rest.split())]
    return paths, needs
