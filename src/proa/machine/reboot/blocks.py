"""Share the verdicts on versions in a cluster, so that a group does not start a bad one."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Mapping

from proa.machine.cluster import access, services
from proa.machine.cluster.etcd import Etcd, EtcdError, KeyValue
from proa.machine.reboot import turns
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.update import settings
from proa.machine.update.state import TrialOutcome
from proa.wire.health import MAX_INCONCLUSIVE, Verdict
from proa.wire.version import VersionError, parse

_SECONDS = 15

Changes = Mapping[str, Mapping[str, object] | None]
"""New documents by key. None deletes a key."""


def after_outcome(
    entries: Mapping[str, KeyValue], group: str, name: str, result: TrialOutcome
) -> Changes:
    """Return what the verdict of the machine ``name`` changes. Repeating this is harmless."""
    failed = f"{turns.scope(group)}failed/{result.version}"
    prefix = f"{turns.scope(group)}inconclusive/{result.version}/"
    doubts = {key for key in entries if key.startswith(prefix)}
    document = {"machine": name, "reason": result.sentence}
    others = turns.failed_machines(entries.get(failed))
    others.pop(name, None)
    if result.verdict == Verdict.BAD:
        return {failed: {**document, "earlier": others}}
    if result.verdict == Verdict.GOOD:
        if not others:
            return dict.fromkeys(doubts | ({failed} & entries.keys()))
        machine, reason = others.popitem()
        left = {"machine": machine, "reason": reason, "earlier": others}
        return {**dict.fromkeys(doubts), failed: left}
    mine = f"{prefix}{name}/{result.attempt}"
    if failed in entries or len(doubts | {mine}) < MAX_INCONCLUSIVE:
        return {mine: document}
    return {mine: document, failed: {**document, "inconclusive": True}}


def after_offer(entries: Mapping[str, KeyValue], group: str, version: str) -> Changes:
    """Mark the failures of older versions as replaced. They count if one is offered again."""
    prefix = f"{turns.scope(group)}failed/"
    changes = {}
    for key, entry in entries.items():
        with contextlib.suppress(VersionError):
            failed = parse(key.removeprefix(prefix))
            offered = parse(version)
            if failed <= offered and bool(entry.document.get("replaced")) != (failed < offered):
                changes[key] = {**entry.document, "replaced": failed < offered}
    return changes


async def exchange(system: System, version: str, result: TrialOutcome | None = None) -> str | None:
    """Return why this machine must not start a version, or "", or None if no cluster answers.

    The cluster also gets this machine's ``result`` with that version.
    """
    group = settings.read(system).group
    try:
        etcd_access = access.find(system)
        with contextlib.closing(Etcd(etcd_access.urls, etcd_access.context)) as etcd:
            async with asyncio.timeout(_SECONDS):
                entries, _ = await etcd.entries(turns.scope(group))
                for key, marked in after_offer(entries, group, version).items():
                    await etcd.replace(key, json.dumps(marked), entries[key].changed)
                changes = after_outcome(entries, group, etcd_access.name, result) if result else {}
                for key, document in changes.items():
                    await (etcd.put(key, json.dumps(document)) if document else etcd.delete(key))
    except (EtcdError, MachineError, OSError):
        return None
    return turns.failure(entries, group, version, etcd_access.name)


async def wait_until_spared(system: System, seconds: float) -> None:
    """Wait until the services of the cluster can spare this machine, as long as it answers."""
    with contextlib.suppress(EtcdError, MachineError, OSError):
        etcd_access = access.find(system)
        with contextlib.closing(Etcd(etcd_access.urls, etcd_access.context)) as etcd:
            async with asyncio.timeout(seconds):
                while True:
                    started = turns.places((await etcd.entries(turns.STARTED))[0], turns.STARTED)
                    instances, _ = await etcd.entries(services.SERVICES)
                    down = {place.name for place in started}
                    if not any(turns.missed_services(instances, etcd_access.name, down)):
                        return
                    await asyncio.sleep(2)
