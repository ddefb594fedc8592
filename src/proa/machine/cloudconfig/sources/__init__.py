"""Find the cloud-config and metadata that a cloud or hypervisor provides for this machine.

There are two stages. :func:`find` reads what is attached to the machine, before the network is up.
:func:`find_online` reads metadata services; :func:`wants_network` returns whether there are any.
:func:`fingerprint` detects whether :func:`find` would return the same as at the last boot.

    facts     what identifies the platform: SMBIOS, disk labels, kernel command line
    detect    which sources to try, in order
    local     sources that need no network: disks, files, values from the hypervisor
    clouds/   the table of clouds, and one module for the metadata service of each
    client    HTTP requests to services that may be slow, broken or hostile
    race      which of several sources to use

docs/reference/datasources.md describes them for users.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from proa.machine.cloudconfig.document import MAX_BYTES, Problem, printable
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.values import digest
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import detect
from proa.machine.cloudconfig.sources.detect import Candidate, Candidates
from proa.machine.cloudconfig.sources.facts import FLATCAR, gather
from proa.machine.cloudconfig.sources.source import Source as Source
from proa.machine.cloudconfig.sources.source import Tried
from proa.machine.system import CommandFailed, FetchError, files
from proa.wire.record import asdict, replace

if TYPE_CHECKING:  # only a machine that asks the network needs HTTP
    from proa.machine.cloudconfig.sources.client import Timeouts

SETTLE_SECONDS = 10
_NO_ANSWER = "no source answered"

NOCLOUD_FILES = ("user-data", "meta-data", "network-config", "vendor-data")

MAX_DISK = 4 * 1024 * 1024
"""Largest disk in bytes that :func:`fingerprint` reads. Config drives are usually smaller."""


def locate(machine: Machine) -> Candidates:
    """Return the places where this machine may have a source, once udev knows its disks."""
    candidates = detect.detect(gather(machine))
    if _disks_are_known(candidates):
        return candidates
    # udev may still be working on a disk. This takes no time if it is idle.
    command = ("udevadm", "settle", f"--timeout={SETTLE_SECONDS}")
    label = machine.root / "dev/disk/by-label/config-2"
    with contextlib.suppress(CommandFailed):  # look for sources anyway
        machine.run((*command, f"--exit-if-exists={label}"), b"")
    return detect.detect(gather(machine))


def _disks_are_known(candidates: Candidates) -> bool:
    """Return whether there is already a disk, or a source that comes before all disks.

    The OEM's document is on the system's own disk, and other disks have precedence.
    """
    earlier_kinds = ("seed", "credentials", "fw-cfg")
    return any(
        (c.at.startswith("/dev/disk/") and c.kind != "oem")
        or (c.kind in earlier_kinds and c.at != FLATCAR)
        or (c.explicit and c.at)
        for c in candidates.local
    )


def fingerprint(machine: Machine, candidates: Candidates) -> str | None:
    """Return a digest of everything that :func:`find` would read, without mounting or parsing it.

    Where it is the same, :func:`find` finds the same. ``None`` if there is no such digest: nothing
    to read, a large disk, or a source that can only be asked.
    """
    digests = [_digest(candidate, machine.root) for candidate in candidates.local]
    if not digests or None in digests:
        return None
    return digest(repr((asdict(candidates), digests)).encode())


def _digest(candidate: Candidate, root: Path) -> str | None:
    with contextlib.suppress(OSError, files.FileProblem):
        if candidate.at.startswith("/dev/"):
            with (root / candidate.at.lstrip("/")).open("rb") as disk:
                size = disk.seek(0, os.SEEK_END)
                disk.seek(0)
                return digest(_without_padding(disk.read())) if 0 < size <= MAX_DISK else None
        if candidate.kind in ("vagrant", "file", "oem"):
            file = files.read(root, candidate.at, MAX_BYTES)
            return digest(file.content) if file else None
        if candidate.kind == "seed":
            folder = candidate.at.removesuffix("user-data")
            read = (files.read(root, f"{folder}{name}", MAX_BYTES) for name in NOCLOUD_FILES)
            return digest(repr([file.content if file else None for file in read]).encode())
    return None


def _without_padding(data: bytes) -> bytes:
    """Return a disk without the empty sectors at its end, which are often the largest part."""
    empty = bytes(2048)
    size = len(data)
    while data.endswith(empty, 0, size):
        size -= len(empty)
    return data[:size]


def find(machine: Machine, candidates: Candidates | None = None) -> Source | None:
    """Return the first valid source that needs no network, or ``None``.

    If there is no valid source and none on the network either, return the first invalid one, with
    its problems.

    A source with ``follow`` is incomplete until :func:`find_online` has read the rest. The document
    of the OEM is a source only if there is no other.
    """
    candidates = candidates or locate(machine)
    source, oem, tried = _first(candidates, machine)
    if source is not None:
        source = _unless_overridden(source, candidates)
    if (source is None or source.unread) and candidates.network:
        return None  # try the network first; find_online() finds this source again
    if source is not None:
        source = _with_oem(source, oem)
    elif oem is not None or candidates.problems:
        source = oem or Source("no source of configuration", Metadata(), None)
    else:
        return None
    return replace(source.plus(*candidates.problems), tried=tried)


def _first(
    candidates: Candidates, machine: Machine
) -> tuple[Source | None, Source | None, tuple[Tried, ...]]:
    """Return the first valid source or else the first invalid one, the OEM's, and all attempts."""
    if not candidates.local:
        return None, None, ()
    from proa.machine.cloudconfig.sources.local import read_local

    valid: Source | None = None
    oem: Source | None = None
    invalid: list[Source] = []
    tried: list[Tried] = []
    for candidate in candidates.local:
        if (candidate.kind == "oem" and oem) or (candidate.kind != "oem" and valid):
            continue
        start = time.monotonic()
        source = read_local(candidate, machine)
        if source is None:
            outcome = "not found"
        elif candidate.kind == "oem":
            oem = source
            outcome = "used as defaults"
        elif _is_valid(source):
            valid = source
            outcome = "used"
        else:
            invalid.append(source)
            outcome = "; ".join(problem.message for problem in source.problems)
        name = source.name if source else f"{candidate.kind} {printable(candidate.at, 200)}"
        tried.append(Tried(name.rstrip(), round(time.monotonic() - start, 3), outcome))
    # A source that cannot be read is reported, but may not exist.
    invalid.sort(key=lambda source: not source.unread)
    usable = [source for source in invalid if source.unread or not candidates.network]
    return valid or next(iter(usable), None), oem, tuple(tried)


def _is_valid(source: Source) -> bool:
    return not (source.unread or source.is_empty)


def _unless_overridden(source: Source, candidates: Candidates) -> Source | None:
    """Return the source unless the kernel command line names another one."""
    explicit = next((c for c in candidates.network if c.explicit), None)
    if explicit is None or any(c.explicit for c in candidates.local):
        return source
    if explicit.kind != "url":
        return None
    if source.user_data or source.fallback:
        reason = "the kernel command line names another source"
        source = source.plus(
            Problem("warning", f"{source.name}: user-data ignored, because {reason}")
        )
    return replace(source, user_data=None, follow=explicit.at, follow_seed=False, fallback=None)


def _with_oem(source: Source, oem: Source | None) -> Source:
    """Add the OEM's document as vendor-data, if there is none. CoreOS did the same."""
    if oem is None:
        return source
    vendor_data = source.vendor_data if source.vendor_data is not None else oem.user_data
    return replace(source, vendor_data=vendor_data).plus(*_as_warnings(oem.problems))


def _as_warnings(problems: Iterable[Problem]) -> tuple[Problem, ...]:
    """Return errors as warnings, so that they do not reject the document of another source."""
    return tuple(replace(problem, level="warning") for problem in problems)


def wants_network(machine: Machine, source: Source | None = None) -> bool:
    """Return whether there is a source on the network. This only reads a few small files.

    ``source`` is what :func:`find` returned.
    """
    return bool(source.follow if source else detect.detect(gather(machine)).network)


def find_online(
    machine: Machine, local_source: Source | None = None, timeouts: Timeouts | None = None
) -> Source | None:
    """Return the source on the network; ``None`` if there is none to try.

    ``local_source`` is the result of :func:`find`, which this completes. ``timeouts`` defaults to
    the setting ``DEADLINE`` and coreos-cloudinit's values. If no service answers, the source has an
    error that lists the attempts, and the OEM's vendor-data.
    """
    if local_source is not None:
        return _follow(local_source, machine, timeouts)
    candidates = detect.detect(gather(machine))
    if not candidates.network:
        return None
    # A disk may have appeared meanwhile, and unreadable ones have to be reported.
    local, oem, tried = _first(candidates, machine)
    if local is not None and _is_valid(local):
        local = _unless_overridden(local, candidates)
        if local is not None:
            return _follow(_with_oem(replace(local, tried=tried), oem), machine, timeouts)
    source = _ask(candidates.network, machine, timeouts)
    tried += source.tried
    if local is not None and source.name == _NO_ANSWER:
        source = local.plus(*source.problems)
    elif local is not None:
        source = source.plus(*_as_warnings(local.problems))
    return replace(_with_oem(source, oem).plus(*candidates.problems), tried=tried)


def _ask(candidates: Sequence[Candidate], machine: Machine, timeouts: Timeouts | None) -> Source:
    """Return one of these sources on the network, or else an error that lists the attempts."""
    from proa.machine.cloudconfig.sources import client, race  # they import HTTP

    if timeouts is None:
        seconds = detect.deadline(gather(machine))
        timeouts = client.Timeouts(deadline=seconds) if seconds else client.TIMEOUTS
    racers = [
        racer for candidate in candidates for racer in race.racers(candidate, machine, timeouts)
    ]
    source, tried = race.race(racers, machine, timeouts)
    if source is None:
        attempts = "; ".join(f"{t.name}: {t.outcome} ({t.seconds:.0f} s)" for t in tried)
        problem = Problem("error", f"no source of configuration answered: {attempts}")
        source = Source(_NO_ANSWER, Metadata(), None, (problem,))
    return replace(source, tried=tried)


def _follow(local_source: Source, machine: Machine, timeouts: Timeouts | None) -> Source:
    """Complete a local source with the user-data or the seed that it refers to."""
    if not local_source.follow:
        return local_source
    from proa.machine.cloudconfig.sources.reading import merged

    kind = "url"
    at = local_source.follow
    if local_source.follow_seed:
        kind = "nocloud"
        at = detect.seed_address(at, gather(machine).dmi)
    other = find_named(kind, at, machine, timeouts) or Source(_NO_ANSWER, Metadata(), None)
    if local_source.follow_seed and other.user_data is None and not other.unread:
        other = other.plus(Problem("error", f"{other.name} has no user-data; check seedfrom"))
    source = replace(local_source, tried=local_source.tried + other.tried, follow="")
    if other.unread and local_source.fallback:
        return replace(source, user_data=local_source.fallback).plus(*_as_warnings(other.problems))
    # As in cloud-init, local values have precedence. So the instance ID is the same in all stages.
    metadata = merged(local_source.metadata, other.metadata)
    return replace(
        source.plus(*other.problems),
        name=local_source.name if other.unread else f"{local_source.name} and {other.name}",
        metadata=replace(metadata, network=other.metadata.network or metadata.network),
        user_data=other.user_data,
        vendor_data=other.vendor_data or local_source.vendor_data,
    )


def find_named(
    kind: str, at: str, machine: Machine, timeouts: Timeouts | None = None
) -> Source | None:
    """Read one source, as requested with ``coreos-cloudinit -from-…``; ``None`` if it is missing.

    ``kind`` is one of :data:`detect.KINDS` or ``waagent`` (Azure's agent). ``at`` is a directory
    for ``config-drive``, ``nocloud`` and ``waagent``, a file for ``ovf`` and ``file``, and a URL
    for ``url`` and the services, which have defaults.
    """
    candidate = Candidate(kind, at, "named", seed={"seedfrom": at})
    if kind in (*detect.LOCAL, "waagent") and "://" not in at:
        from proa.machine.cloudconfig.sources.local import read_local

        return read_local(candidate, machine)
    return _ask([candidate], machine, timeouts)


def wants_check_in(source: Source) -> bool:
    """Return whether the cloud waits for a report that the machine is ready."""
    return source.metadata.cloud == "azure"


def check_in(source: Source, timeouts: Timeouts | None = None, base: str = "") -> Problem | None:
    """Report to the cloud that this machine is ready, if it waits for that (Azure).

    Call this after the configuration has been applied at the first boot of an instance. ``base``
    overrides the URL of the cloud. Return a warning if the report fails.
    """
    if not wants_check_in(source):
        return None
    from proa.machine.cloudconfig.sources.client import TIMEOUTS, Client
    from proa.machine.cloudconfig.sources.clouds import azure

    try:
        azure.report_ready(Client("Azure", base or azure.WIRE_SERVER, timeouts or TIMEOUTS))
    except FetchError as failed:
        return Problem("warning", f"cannot report to Azure that this machine is ready: {failed}")
    return None
