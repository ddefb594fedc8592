"""Read what systemd has logged about units: the journal's fields, never its messages."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence

from proa.machine.health import checks
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.record import dataclass

# From systemd's catalog: a unit has ended successfully, or with a failure.
_SUCCESS = "MESSAGE_ID=7ad2d189f7e94e70a38c781354912448"
_FAILURE = "MESSAGE_ID=d9b373ed55a64feb8242e02dbe79a49c"
_FIELDS = "--output-fields=UNIT,USER_UNIT,_UID,_PID,JOB_TYPE,UNIT_RESULT"


@dataclass(frozen=True)
class JournalEntry:
    """A unit was stopped on request, or has failed. ``uid`` is None for the system's units."""

    unit: str
    uid: int | None
    monotonic: float
    is_stop: bool


def stops_and_failures(system: System, since: float) -> list[JournalEntry]:
    """Return the last entries of this boot after the monotonic time ``since``."""
    entries = []
    for fields in _read(system, ("--boot", "--lines=1000", "JOB_TYPE=stop", "+", _FAILURE)):
        time = int(fields["__MONOTONIC_TIMESTAMP"]) / 1e6
        is_stop = "JOB_TYPE" in fields
        # Any user can log these fields, but not with the ID of another process or user.
        if time >= since and fields.get("_PID") == "1" and "UNIT" in fields:
            entries.append(JournalEntry(str(fields["UNIT"]), None, time, is_stop))
        elif time >= since and "USER_UNIT" in fields and "_UID" in fields:
            entries.append(
                JournalEntry(str(fields["USER_UNIT"]), int(fields["_UID"]), time, is_stop)
            )
    return entries


def last_run_failed(system: System, unit: str, uid: int | None) -> bool:
    """Return whether the last complete run of a unit has failed, in whichever boot."""
    source = ("_PID=1", f"UNIT={unit}") if uid is None else (f"_UID={uid}", f"USER_UNIT={unit}")
    # The services of users log a success only as the result of their job.
    matches = (*source, _SUCCESS, _FAILURE, "+", *source, "JOB_TYPE=start", "JOB_RESULT=done")
    return any("UNIT_RESULT" in fields for fields in _read(system, ("--lines=1", *matches)))


def _read(system: System, arguments: Sequence[str]) -> Iterator[Mapping[str, str]]:
    """Yield the fields of entries, or raise :class:`MachineError`."""
    result = system.run(["journalctl", "--quiet", "--output=json", _FIELDS, *arguments], 60)
    if result.code != 0:
        raise MachineError(Code.UNEXPECTED, f"cannot read the journal: {checks.last_line(result)}")
    for line in result.output.split("\n"):
        if line.startswith("{"):
            fields = json.loads(line)
            yield {key: value for key, value in fields.items() if isinstance(value, str)}
