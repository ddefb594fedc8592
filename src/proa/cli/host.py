"""The system packages that commands need on this host.

The launcher uses this module before any library is installed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from proa import paths
from proa.wire.errors import ErrorKind, UserError

_APT = (
    *("env", "DEBIAN_FRONTEND=noninteractive", "LC_ALL=C", "apt-get", "-qq", "-y"),
    *("-o", "DPkg::Lock::Timeout=120", "-o", "Dpkg::Use-Pty=0"),
)

# Debian packages, each with a file or program that only this package has.
_LOCK = {
    "apt": "apt-get",
    "debian-archive-keyring": "/usr/share/keyrings/debian-archive-keyring.gpg",
}
_BUILD = _LOCK | {"util-linux": "unshare", "mount": "mount"}
_SSH = {"openssh-client": "ssh"}
# Programs that the tests compare our own code with.
_TEST = {"cryptsetup-bin": "veritysetup", "fdisk": "sfdisk", "mmdebstrap": "mmdebstrap"}
_TEST |= {"postgresql": "/usr/lib/postgresql", "chromium": "chromium", "npm": "npm"}
_TEST |= {"nftables": "nft", "xz-utils": "xz", "bsdiff": "bsdiff", "dosfstools": "mkfs.vfat"}
# For the root file systems of test machines.
_MKFS = {"xfsprogs": "mkfs.xfs", "e2fsprogs": "mkfs.ext4"}
NEEDS = {
    "apps": _SSH,
    "autopilot": _BUILD | _SSH,
    "build": _BUILD,
    "dashboard": _SSH,
    "deploy": _SSH,
    "image": _BUILD,
    "install": _SSH,
    "kubeconfig": _SSH,
    "lock": _LOCK,
    "ssh": _SSH,
    "test": _BUILD | _SSH | _TEST | _MKFS,
    "tour": _BUILD | _SSH | _MKFS,
    "try": _BUILD | _SSH,
    "up": _BUILD | _SSH,
}


def missing(args: argparse.Namespace) -> list[str]:
    """Return the packages that a command needs and that are not installed."""
    needs_nothing = args.command == "test" and (args.quick or args.list)
    needs = {} if needs_nothing else NEEDS.get(args.command, {})
    if args.command == "autopilot" and paths.fleet_file():  # it runs on the first machine
        needs = _SSH
    # Other users than root build in a user namespace.
    if "util-linux" in needs and os.geteuid() != 0:
        needs = needs | {"uidmap": "newuidmap"}
    # Programs in /sbin count, even if it is not in the user's PATH.
    path = os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin"
    return [
        package
        for package, proof in needs.items()
        if not (Path(proof).exists() if "/" in proof else shutil.which(proof, path=path))
    ]


def provide(packages: Sequence[str]) -> None:
    """Install packages if root has run the launcher. Otherwise, raise an error with the command."""
    if not packages:
        return
    if "apt" in packages:
        raise UserError(
            "this command needs Debian 12, Debian 13 or Ubuntu 24.04, because it uses their apt",
            hint="Run it in a virtual machine or in a privileged container with one of them.\n"
            "  Or let a server build: `proa init`, `proa install` and `proa deploy` work here.",
            kind=ErrorKind.MISSING_PACKAGE,
        )
    message = f"these system packages are missing: {', '.join(packages)}"
    if shutil.which("apt-get") is None:
        hint = "These are Debian's names. Install them with your package manager."
        raise UserError(message, hint=hint, kind=ErrorKind.MISSING_PACKAGE)
    sudo = "" if os.geteuid() == 0 else "sudo "
    install = ["install", "--no-install-recommends", *packages]
    typed = f"{sudo}apt-get {' '.join(install)}"
    if sudo or "PROA_COMMAND" not in os.environ:
        # New cloud servers and containers have no package lists.
        hint = f"Install them with:\n    {sudo}apt-get update\n    {typed}"
        raise UserError(message, hint=hint, kind=ErrorKind.MISSING_PACKAGE)
    print(f"▸ Installing {' '.join(packages)} with apt-get …", file=sys.stderr, flush=True)
    if _run([*_APT, *install]).returncode:
        _update_lists()  # they are missing or outdated
        run_installer([*_APT, *install], "apt-get failed", f"Fix this, and run: {typed}")


def _update_lists() -> None:
    """Update the host's package lists. A source that fails may not be needed."""
    if " is expired " in _run([*_APT, "update"]).stdout:
        warning = "the mirror's package lists have expired. The packages may lack security fixes."
        print(f"warning: {warning}", file=sys.stderr, flush=True)
        _run([*_APT, "-o", "Acquire::Check-Valid-Until=false", "update"])


def run_installer(command: Sequence[str], failure: str, hint: str | None = None) -> None:
    """Run a command silently. If it fails, raise an error with the end of its output."""
    result = _run(command)
    if result.returncode:
        tail = "\n".join(f"    {line}" for line in result.stdout.splitlines()[-15:])
        raise UserError(f"{failure}:\n{tail}", hint=hint, kind=ErrorKind.MISSING_PACKAGE)


def _run(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        check=False,
    )
