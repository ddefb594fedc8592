"""Validate a document and report its problems, on a machine or a workstation."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from proa.machine.cloudconfig.changes import Change, WriteFile
from proa.machine.cloudconfig.document import MAX_BYTES, Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.load_config import load_config
from proa.machine.cloudconfig.plan import Inputs, plan_for
from proa.machine.system.errors import Code, MachineError
from proa.wire.record import asdict, dataclass, replace


@dataclass(frozen=True)
class Verdict:
    """The problems in a document, and whether a machine would reject it."""

    name: str
    problems: tuple[Problem, ...]
    refused: bool


# Examples for the addresses that only the machine's cloud knows (RFC 5737, RFC 3849).
_STAND_INS = {
    "COREOS_PRIVATE_IPV4": "192.0.2.1",
    "COREOS_PUBLIC_IPV4": "198.51.100.1",
    "COREOS_PRIVATE_IPV6": "2001:db8::1",
    "COREOS_PUBLIC_IPV6": "2001:db8::2",
}


class _AnyValue(dict[str, Any]):
    """A value that only the cloud knows, for templates: any key of it is such a value again."""

    def __missing__(self, key: str) -> _AnyValue:
        return self

    def __add__(self, other: object) -> _AnyValue:
        return self

    __radd__ = __add__

    def __str__(self) -> str:
        return _UNKNOWN


_UNKNOWN = "known-at-boot"
_CLOUD = Metadata(
    instance_id=_UNKNOWN,
    hostname=_UNKNOWN,
    ssh_keys=(f"ssh-ed25519 AAAAC3 {_UNKNOWN}",),
    cloud=_UNKNOWN,
    region=_UNKNOWN,
    zone=_UNKNOWN,
    raw=_AnyValue(),
)


def content(name: str) -> bytes:
    """Return a document, or raise :class:`MachineError`. "-" is standard input."""
    try:
        # One byte more than allowed, so that a larger document is rejected.
        if name == "-":
            return sys.stdin.buffer.read(MAX_BYTES + 1)
        with Path(name).open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except OSError as error:
        raise MachineError(Code.UNEXPECTED, f"{name}: {error.strerror}") from None


def validate(names: Sequence[str], *, as_json: bool, strict: bool) -> bool:
    """Print the problems in documents. Return whether a machine accepts all of them.

    ``strict`` treats warnings as errors.
    """
    verdicts = [examine(name, content(name)) for name in names]
    show(*verdicts, as_json=as_json)
    return not any(verdict.refused or (strict and verdict.problems) for verdict in verdicts)


def examine(name: str, data: bytes, network: tuple[str, bytes] | None = None) -> Verdict:
    """Read a document as a boot would, on a machine whose addresses are known. Never raises.

    ``network`` is the format and the text of a network configuration to check, too.
    """
    metadata = replace(_CLOUD, network=network)
    plan = plan_for(Inputs(data, metadata=metadata, environment=_STAND_INS))
    problems = plan.problems
    if plan.needs_network:
        message = "it includes documents from URLs, which were not downloaded and not checked"
        problems = (*problems, Problem("warning", message))
    return Verdict(name, problems, plan.refused)


def joins_cluster(data: bytes) -> bool:
    """Return whether a document names a cluster, or has options for etcd."""
    config, _ = load_config(Inputs(data, metadata=_CLOUD, environment=_STAND_INS))
    return bool(config.proa.cluster or config.etcd.variables)


def changes(data: bytes) -> tuple[Change, ...]:
    """Return what a document changes on any machine."""
    return plan_for(Inputs(data, metadata=_CLOUD, environment=_STAND_INS)).changes


def written_files(data: bytes) -> set[str]:
    """Return the paths of the files that a document writes."""
    return {change.path for change in changes(data) if isinstance(change, WriteFile)}


def show(*verdicts: Verdict, as_json: bool) -> None:
    """Print the verdicts."""
    if as_json:
        reports = [
            {
                "format": 1,
                "file": verdict.name,
                "refused": verdict.refused,
                "problems": [asdict(problem) for problem in verdict.problems],
            }
            for verdict in verdicts
        ]
        print(json.dumps(reports[0] if len(reports) == 1 else reports, indent=1), flush=True)
    else:
        print("\n".join(map(as_text, verdicts)), flush=True)


def as_text(verdict: Verdict) -> str:
    """Return a line for each problem, with a place that editors and terminals can link, and the
    verdict."""
    lines: list[str] = []
    for problem in verdict.problems:
        # In an encoded part, there is usually no column.
        numbers = [str(number) for number in (problem.line, problem.column) if number]
        lines.append(f"{':'.join([verdict.name, *numbers])}: {problem.level}: {problem.message}")
    errors = sum(problem.level == "error" for problem in verdict.problems)
    counts = _count(errors, "error"), _count(len(verdict.problems) - errors, "warning")
    words = " and ".join(count for count in counts if count)
    if verdict.refused:
        end = f"{verdict.name}: rejected, with {words}"
    elif verdict.problems:
        end = f"{verdict.name}: valid, with {words}"
    else:
        end = f"{verdict.name}: valid"
    return "\n".join((*lines, end))


def _count(number: int, word: str) -> str:
    return f"{number} {word}{'s' if number > 1 else ''}" if number else ""
