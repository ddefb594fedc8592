"""Quote words for unit files of systemd (systemd.syntax(7)), and read their variables."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from pathlib import Path

from proa.machine.system import disk
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import raise_if_sudo_helps

CLOUD_CONFIG_DROP_IN = "/run/systemd/system/{}.d/20-cloudinit.conf"
"""Where a cloud-config sets the options of a service, as on CoreOS."""

Variables = tuple[tuple[str, str], ...]
"""Names and values, in the order in which they are written."""


def quoted(text: str) -> str:
    """Quote a line of text as one word of a unit file, without specifiers."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def command_word(text: str) -> str:
    """Quote a word of a command line in a unit file, without variables."""
    return quoted(text).replace("$", "$$")


def environment_drop_in(variables: Variables, more: Iterable[str] = ()) -> bytes:
    """Return a drop-in that gives a service these variables and adds ``more`` to its section."""
    lines = [f"Environment={_assignment(name, value)}" for name, value in variables]
    return "".join(f"{line}\n" for line in ("[Service]", *lines, *more)).encode()


def _assignment(name: str, value: str) -> str:
    """Return a quoted assignment in which ``%H``, ``%l`` and ``%m`` (hostname, short hostname and
    machine ID) are expanded: many clusters name their members with ``name: "%H"``."""
    parts = [value] if name.endswith("PASSWORD") else re.split(r"(?<!%)(%[Hlm])", value)
    inner = "".join(part if index % 2 else quoted(part)[1:-1] for index, part in enumerate(parts))
    return f'"{name}={inner}"'


def environment(root: Path, unit: str) -> dict[str, str]:
    """Return the variables that drop-ins give to a unit, which need not exist."""
    drop_ins = {
        path.name: path
        for folder in ("usr/lib", "run", "etc")
        for path in disk.listing(root / folder / "systemd/system" / f"{unit}.d", "*.conf")
    }
    if not drop_ins:
        return {}
    import shlex  # few machines have drop-ins

    settings: dict[str, list[str]] = {"Environment": [], "EnvironmentFile": []}
    text = "\n".join(_text(drop_ins[name]) for name in sorted(drop_ins))
    for line in text.replace("\\\n", " ").replace("%%", "%").splitlines():
        key, _, value = map(str.strip, line.partition("="))
        if key in settings:
            with contextlib.suppress(ValueError):  # an unclosed quote
                settings[key] = [*settings[key], *shlex.split(value)] if value else []
    variables = dict(word.split("=", 1) for word in settings["Environment"] if "=" in word)
    for name in settings["EnvironmentFile"]:
        variables |= assignments(_text(root / name.lstrip("-/")))
    return variables


def _text(path: Path) -> str:
    try:
        return (disk.read(path) or b"").decode("utf-8", "replace").replace("\r\n", "\n")
    except PermissionError as error:  # a confined unit must not read another unit's secrets
        raise_if_sudo_helps(error)
        return ""
