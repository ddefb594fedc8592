"""Get the last lines of the units and containers that have failed."""

from __future__ import annotations

import re
from collections.abc import Iterable

from proa.machine.containers import engines
from proa.machine.health import units
from proa.machine.system import lingering
from proa.machine.system.machine import Completed, System
from proa.wire.findings import Condition, Kind

_PARTS = 3
_LINES = 10
_LINE_LENGTH = 240
_SECRET = re.compile(
    r"(?i)(://[^/\s:@]*:)[^\s@]+(?=@)"
    r"""|((?:passw|secret|token|api.?key|private.?key|authorization)\w*["']?\s*[:=]\s*)"""
    r"""(?:"[^"]*"|'[^']*'|(?:Bearer |Basic )?\S+)"""
)


def last_lines(system: System, worse: Iterable[str], before: Condition, after: Condition) -> str:
    """Return what the first parts that are ``worse`` have printed in this boot."""
    parts = (before[p].parent if p in before and Kind.of(p).is_port else p for p in worse)
    sections = []
    for part in dict.fromkeys(parts):
        result = _read(system, part, after)
        if result is not None and result.code == 0 and result.output.strip():
            lines = hide_secrets(result.output).strip().splitlines()[-_LINES:]
            sections.append([f"Last lines of {part}:", *(line[:_LINE_LENGTH] for line in lines)])
        if len(sections) == _PARTS:
            break
    return "\n\n".join("\n".join(lines) for lines in sections)


def hide_secrets(text: str) -> str:
    """Replace passwords in URLs, and values whose names suggest a secret."""
    return _SECRET.sub(lambda match: f"{match[1] or match[2]}***", text)


def _read(system: System, part: str, after: Condition) -> Completed | None:
    if part in after and after[part].has_secrets:
        return None
    users = lingering.users(system)
    if Kind.of(part) is Kind.UNIT:
        name = part.split()[1]
        user = next((user for user in users if units.part_of(name, user) == part), None)
        match = (
            [f"_SYSTEMD_USER_UNIT={name}", f"_UID={user.uid}"]
            if user
            else [f"_SYSTEMD_UNIT={name}"]
        )
        # The journal cannot tell the unit of a process that has ended before its line was read.
        if part in after and after[part].run and not user:
            match += ["+", f"_SYSTEMD_INVOCATION_ID={after[part].run}"]
        options = ("--boot", "--quiet", "--output=cat", f"--lines={_LINES}")
        return system.run(["journalctl", *options, *match], 60)
    if Kind.of(part) is Kind.CONTAINER and part in after and after[part].aliases:
        for engine in reversed(engines.available(system, users)):
            if part.endswith(engine.suffix):
                return engine.run(system, "logs", f"--tail={_LINES}", after[part].aliases[0])
    return None
