"""Print what keeps this member from running etcd 3.6, as a JSON list. The updater runs this."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Collection
from pathlib import Path

from proa.machine.cluster import access, members, upgrade
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.system import etcd_settings
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import system_from_environment


def main() -> None:
    """Check the data of this machine."""
    system = system_from_environment()
    directory = etcd_settings.data_directory(system)
    database = system.path(directory) / upgrade.DATABASE
    voters = system.text(upgrade.VOTERS)
    try:
        etcd_access = access.find(system)
        with_etcd = blockers(Etcd(etcd_access.urls, etcd_access.context), database, voters.split())
        print(json.dumps(asyncio.run(with_etcd)))
    except (EtcdError, MachineError, OSError, ValueError) as error:
        print(json.dumps([f"the data cannot be checked: {error}"]))


async def blockers(etcd: Etcd, database: Path, voters: Collection[str]) -> list[str]:
    """Return what etcd 3.6 would reject, even after the promotion of ``voters`` is stored."""
    with contextlib.closing(etcd):
        actual = {member.id: member.learner for member in await members.listed(etcd)}
        keys = await etcd.v2_keys()
    stored = upgrade.stored_members(database)
    learners = {member: learner and member not in voters for member, learner in stored.items()}
    reasons = []
    if learners != actual:
        reasons.append("this member has an outdated list of members")
    if keys:
        reasons.append(f"the v2 API ends, but still has keys: {', '.join(keys[:5])}")
    return reasons


if __name__ == "__main__":
    main()
