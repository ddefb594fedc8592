"""Copy the programs of packages to a ``/usr``, without installing the packages.

The system gets none of their dependencies, users, units or settings.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from proa.factory.debian import apt, dpkg
from proa.factory.debian.sdk import Sdk, ToolError
from proa.factory.image import firmware
from proa.wire.architecture import HOST, Architecture
from proa.wire.errors import UserError

_DIRECTORIES = ("usr/bin", "usr/sbin")
_NEEDED = re.compile(r"\(NEEDED\).*\[(.+)\]")
_HINT = "add it to packages.include in the recipe, which installs it with its dependencies"


def add(
    tree: Path, debs: Iterable[Path], tools: Sdk, target: Architecture = HOST
) -> firmware.Added:
    """Copy the programs in ``debs`` to ``tree``. Raise :class:`UserError` if one cannot start."""
    unpacked = tree.with_name("binaries")
    packages: list[dpkg.Details] = []
    owners: dict[str, str] = {}
    for deb in debs:
        details = firmware.unpack(deb, unpacked)
        name = details.package.name
        files = [file for folder in _DIRECTORIES for file in sorted(unpacked.glob(f"{folder}/*"))]
        if not files:
            raise UserError(f"{name} has no program in /usr/bin or /usr/sbin", hint=_HINT)
        for file in files:
            path = file.relative_to(unpacked).as_posix()
            if (tree / path).is_symlink() or (tree / path).exists():
                raise UserError(f"cannot copy /{path} from {name}: the system has it", hint=_HINT)
            file.rename(tree / path)
            _check_libraries(tree, path, name, tools, target)
            owners[path] = name
        packages.append(details)
        shutil.rmtree(unpacked)
    return firmware.Added(tuple(packages), owners)


def _check_libraries(tree: Path, path: str, package: str, tools: Sdk, target: Architecture) -> None:
    if (tree / path).is_symlink():
        return
    loader = f"/{target.loader}"
    with (tree / path).open("rb") as file:
        if loader.encode() not in file.read(4096):  # a script, or linked statically
            return
    root = f"/work/{tree.name}"
    try:
        if target == HOST:
            tools.run(["chroot", root, loader, "--list", f"/{path}"], work=tree.parent)
        else:
            needed = _NEEDED.findall(
                tools.run(["readelf", "-d", f"{root}/{path}"], work=tree.parent)
            )
            tools.run(["ls", *needed], work=tree / "usr/lib" / target.triplet)
    except ToolError as error:
        message = f"/{path} from {package} lacks a library:\n{apt.tail(error.output)}"
        raise UserError(message, hint=_HINT) from None
