"""Keep etcd's data small and safe: defragmentation, alarms, snapshots, and restoring them."""

from __future__ import annotations

import contextlib
import ssl
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from proa.machine.cluster import joining, members
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.cluster.members import Member
from proa.machine.system import etcd_settings
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.etcd_settings import AUTHORITY, CERTIFICATE, KEY
from proa.machine.system.machine import System
from proa.wire.join import Answer

SNAPSHOTS = f"{joining.DIRECTORY}/snapshots"

_NAME = "????-??-??T??????Z.db"
_DAY = 24 * 3600
_KEPT = 3
# A member answers nothing while it defragments its data, so small data is left alone.
_SMALL = 16 << 20
_SECONDS = 300.0


def save_snapshot(
    system: System,
    url: str,
    size: int,
    snapshots: str = SNAPSHOTS,
    client_files: Sequence[str] = (AUTHORITY, CERTIFICATE, KEY),
) -> None:
    """Save a copy of the data of ``size`` bytes, unless there is one from today.

    It has the keys of etcd's v3 API only.
    """
    directory = system.path(snapshots)
    directory.mkdir(mode=0o700, exist_ok=True)
    saved = sorted(directory.glob(_NAME))
    now = system.now()
    if any(0 <= now - snapshot.stat().st_mtime < _DAY for snapshot in saved):
        return
    if system.free(directory) < 2 * size + _SMALL:
        raise MachineError(Code.NO_ROOM, "no snapshot of etcd's data: the disk is almost full")
    files = zip(("cacert", "cert", "key"), client_files, strict=True)
    options = [f"--{name}={system.path(file)}" for name, file in files]
    new = directory / time.strftime("%Y-%m-%dT%H%M%SZ.db", time.gmtime(now))
    save = ["etcdctl", f"--endpoints={url}", *options, "snapshot", "save", str(new)]
    result = system.run(save, _SECONDS)
    for partial in directory.glob("*.part"):
        partial.unlink()
    if result.code != 0:
        raise MachineError(Code.UNEXPECTED, f"no snapshot of etcd's data: {_last(result.output)}")
    # First those from a clock that was ahead.
    saved.sort(key=lambda snapshot: snapshot.name < new.name)
    for old in saved[: 1 - _KEPT]:
        old.unlink()


def _last(output: str) -> str:
    return output.strip().rpartition("\n")[2]


# --- Defragmentation ----------------------------------------------------------------------------


async def shrink(
    etcd: Etcd,
    etcd_members: Sequence[Member],
    context: ssl.SSLContext | None,
    quota: int = etcd_settings.QUOTA,
) -> None:
    """Return free space in etcd's data to the disk, and clear the alarm about too much data.

    ``etcd_members`` are the members in the order in which they do this, one after another.
    """
    alarms = (await etcd.call("/v3/maintenance/alarm", {"action": "GET"})).get("alarms", ())
    full = [alarm for alarm in alarms if alarm["alarm"] == "NOSPACE"]
    machines, revision = await etcd.entries(members.MACHINES)
    max_used: float | None = 0.5
    if full:
        # After a compaction, members report the space that they use only with some later write.
        max_used = None if await _compact(etcd, revision) else 0.9
    sizes = []
    for member in etcd_members:
        entry = machines.get(members.MACHINES + member.name)
        free = entry.document.get("free_gib", 0) if entry is not None else 0
        with contextlib.suppress(EtcdError):  # this member is down
            sizes.append(await _defragment(member, context, free, revision, max_used))
    if max(sizes, default=0) < 0.9 * quota:
        for alarm in full:
            body = {"action": "DEACTIVATE", "memberID": alarm["memberID"], "alarm": "NOSPACE"}
            await etcd.call("/v3/maintenance/alarm", body)


async def _compact(etcd: Etcd, revision: int) -> bool:
    """Remove the revisions before this one, and return whether there were any.

    In both cases, this waits until the member that answers has deleted them from its file.
    """
    try:
        await etcd.call("/v3/kv/compaction", {"revision": str(revision), "physical": True})
    except EtcdError as error:
        if "compacted" not in str(error):
            raise
        return False
    return True


async def _defragment(
    member: Member,
    context: ssl.SSLContext | None,
    free_gib: int,
    revision: int,
    max_used: float | None,
) -> int:
    """Defragment a member's data if it uses less than this part of its file. Return its size.

    ``max_used`` is None after a compaction, which the member may still be carrying out.
    """
    status = await members.status(member.client_url, context)
    size = int(status["dbSize"])
    # A member that lags may receive a snapshot meanwhile, which damages its data before 3.5.23.
    if int(status["header"].get("revision", 0)) < revision or member.learner:
        return size
    # etcd writes a new file first, and stops if there is no space for it.
    if not _SMALL < size < free_gib << 30:
        return size
    if max_used is not None and int(status["dbSizeInUse"]) >= max_used * size:
        return size
    with contextlib.closing(Etcd([member.client_url], context)) as etcd:
        if max_used is None:
            await _compact(etcd, revision)
        path = "/v3/maintenance/defragment"
        await etcd.call(path, {}, leader=False, repeat=False, seconds=_SECONDS)
    status = await members.status(member.client_url, context)
    return int(status["dbSize"])


# --- Restoring ----------------------------------------------------------------------------------


def unpack(system: System, answer: Answer, snapshot: Path) -> Mapping[str, str]:
    """Return settings for an etcd that has the data of a snapshot, and only one member."""
    variables = etcd_settings.for_member(
        answer.cluster,
        answer.name,
        answer.address,
        {answer.name: etcd_settings.peer_url(answer.address)},
        data=f"restored-{round(system.now())}",
        new=True,
    )
    options = [
        f"--{name.lower().replace('_', '-')}={variables[f'ETCD_{name}']}"
        for name in (
            "NAME",
            "DATA_DIR",
            "INITIAL_CLUSTER",
            "INITIAL_CLUSTER_TOKEN",
            "INITIAL_ADVERTISE_PEER_URLS",
        )
    ]
    restore_snapshot(system, snapshot, options)
    system.output("chown", "--recursive", "etcd:etcd", variables["ETCD_DATA_DIR"])
    return variables


def restore_snapshot(system: System, snapshot: Path, options: Sequence[str]) -> None:
    """Make a data directory from a snapshot, with the options of `etcdutl snapshot restore`."""
    # An owner's recipe may leave out etcdutl. Before 3.6, etcdctl can do the same.
    program = "etcdutl" if system.path("/usr/bin/etcdutl").exists() else "etcdctl"
    result = system.run([program, "snapshot", "restore", str(snapshot), *options], _SECONDS)
    if result.code != 0:
        message = f"{snapshot}: cannot be restored: {_last(result.output)}"
        raise MachineError(Code.UNEXPECTED, message)


def start_alone(system: System, variables: Mapping[str, str] | None) -> None:
    """Start etcd as the only member of the cluster, with the data of this machine or of a snapshot.

    ``variables`` are the result of :func:`unpack`. Start proa-cluster.service afterwards.
    """
    members.systemctl(system, "stop", "proa-cluster.service", "etcd.service")
    members.start(system, variables, alone=variables is None)
