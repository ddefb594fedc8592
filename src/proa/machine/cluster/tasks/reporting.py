"""Report the state of the cluster to the update server, after a change and at intervals.

The leader reports for all machines. Another member reports only if it has no leader.
"""

from __future__ import annotations

import asyncio
import sys

from proa.machine.cluster import members
from proa.machine.cluster.etcd import EtcdError
from proa.machine.cluster.node import Node

_PROGRAM = (sys.executable, "-I", "-m", "proa.machine.cluster.summary")
_CHECK_SECONDS = 10.0
_INTERVAL_SECONDS = 120.0  # as in wire.cluster_state, which the agent does not import
_RETRY_SECONDS = 50.0
_PROGRAM_SECONDS = 120
_START_SECONDS = 120.0
"""After a boot, etcd needs some time to start, and to get a new certificate."""
_NO_ANSWER, _NO_LEADER = "no answer", "no leader"


async def run(node: Node) -> None:
    """Check for changes every few seconds."""
    reported = ""
    due = 0.0
    problem = ""
    started = node.system.monotonic()
    while True:
        await asyncio.sleep(_CHECK_SECONDS)
        current = await _fingerprint(node)
        is_starting = not reported and node.system.monotonic() < started + _START_SECONDS
        if is_starting and current in (_NO_ANSWER, _NO_LEADER):
            continue
        if current == reported and not (current and node.system.monotonic() >= due):
            continue
        result = await asyncio.to_thread(node.system.run, _PROGRAM, _PROGRAM_SECONDS)
        if result.code == 0:
            reported = current
            due = node.system.monotonic() + _INTERVAL_SECONDS
            problem = ""
            continue
        if result.output != problem:
            problem = result.output
            print(f"cannot report the state of the cluster: {problem.strip()}", flush=True)
        await asyncio.sleep(_RETRY_SECONDS)


async def _fingerprint(node: Node) -> str:
    """Return a text that changes with the state of the cluster, or "" if another one reports."""
    if not node.is_member:
        return ""
    try:
        status = await members.status(node.own_url, node.etcd.context)
        leader = status.get("leader", "0")
        if leader == status["header"]["member_id"]:
            return f"{status.get('raftTerm')} {await node.etcd.fingerprint('/proa/')}"
    except EtcdError:
        return _NO_ANSWER
    return _NO_LEADER if leader == "0" else ""
