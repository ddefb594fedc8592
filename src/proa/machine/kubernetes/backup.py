"""Save snapshots of Kubernetes' etcd, and restore one."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from proa.machine.cluster import storage
from proa.machine.cluster.etcd import Etcd
from proa.machine.kubernetes import model, settings, store
from proa.machine.kubernetes.model import Node
from proa.machine.system.machine import System

SNAPSHOTS = f"{model.DIRECTORY}/snapshots"
_FIRST_SNAPSHOT_SECONDS = 600
# Kubernetes' caches ignore data with a lower revision than they have seen.
_REVISIONS = ("--bump-revision=1000000000", "--mark-compacted")


def save_daily(system: System, etcd: Etcd, status: Mapping[str, Any]) -> None:
    """Save a snapshot, unless there is one from today or the cluster has only just begun."""
    age = system.now() - system.path(f"{model.PKI}/ca.key").stat().st_mtime
    if abs(age) > _FIRST_SNAPSHOT_SECONDS:
        size = int(status.get("dbSize", 0))
        storage.save_snapshot(system, etcd.urls[0], size, SNAPSHOTS, store.CLIENT_FILES)


def unpack(system: System, node: Node, snapshot: Path) -> Node:
    """Return this node as the only control plane, with the data of a snapshot."""
    data = f"restored-{round(system.now())}"
    directory = system.path(f"{settings.ETCD_DATA}/{data}")
    url = settings.etcd_peer_url(node.address)
    options = [f"--name={node.name}", f"--data-dir={directory}", *_REVISIONS]
    options += [f"--initial-cluster={node.name}={url}", f"--initial-advertise-peer-urls={url}"]
    options.append(f"--initial-cluster-token={data}")  # so that the old members are strangers
    try:
        storage.restore_snapshot(system, snapshot, options)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    return replace(node, etcd_peers={node.name: node.address}, etcd_data=data)
