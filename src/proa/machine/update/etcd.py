"""Reject a release whose etcd could not start with the data of this member."""

from __future__ import annotations

import json
import re
import sys

from proa.machine.system import etcd_settings
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import UNCONFINED, System
from proa.wire.manifest import Manifest

WITHOUT_V2 = (3, 6)


def check(system: System, manifest: Manifest) -> None:
    """Raise :class:`MachineError` if this machine has to prepare etcd's data for a release."""
    new = _of_release(manifest)
    if new < WITHOUT_V2 or not etcd_settings.is_member(system):
        return
    old = installed(system)
    blockers = []
    if new > (old[0], old[1] + 1):
        blockers = [f"etcd cannot skip version {old[0]}.{old[1] + 1}"]
    elif old < WITHOUT_V2:
        # The updater's unit may not read the data.
        program = (sys.executable, "-I", "-m", "proa.machine.cluster.readiness")
        blockers = json.loads(system.output(*UNCONFINED, "--", *program).splitlines()[-1])
    if blockers:
        message = f"{manifest.version} has etcd {new[0]}.{new[1]}: {'; '.join(blockers)}"
        hint = 'see "Prepare for etcd 3.6" in Proa\'s docs/guides/clusters.md'
        raise MachineError(Code.UNEXPECTED, message, hint)


def check_older(system: System, manifest: Manifest) -> None:
    """Raise :class:`MachineError` if an older release has an etcd that cannot read today's data."""
    old = _of_release(manifest)
    if etcd_settings.is_member(system) and (0, 0) < old < (now := installed(system)):
        raise MachineError(
            Code.OLDER_VERSION,
            f"{manifest.version} has etcd {old[0]}.{old[1]}, which cannot read this member's data "
            f"from etcd {now[0]}.{now[1]}",
            "ship a newer release that solves the problem",
        )


def _of_release(manifest: Manifest) -> tuple[int, int]:
    """Return the major and minor version of a release's etcd, or (0, 0) if it has none."""
    versions = (package.version for package in manifest.packages if package.name == "etcd-server")
    return _minor(next(versions, ""))


def installed(system: System) -> tuple[int, int]:
    """Return the major and minor version of this release's etcd."""
    return _minor(system.output("etcd", "--version"))


def _minor(text: str) -> tuple[int, int]:
    match = re.search(r"(\d+)\.(\d+)\.\d", text)
    return (int(match[1]), int(match[2])) if match else (0, 0)
