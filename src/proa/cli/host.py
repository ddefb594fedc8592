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

from proa.wire.errors import UserError

MISSING_EXIT = 3

# Debian packages, each with a file or program that only this package has.
_BUILD = {
    "mmdebstrap": "mmdebstrap",
    "debian-archive-keyring": "/usr/share/keyrings/debian-archive-keyring.gpg",
    "util-linux": "unshare",
    "mount": "mount",
}
_SSH = {"openssh-client": "ssh"}
# Programs that the tests compare our own code with.
_TEST = {"cryptsetup-bin": "veritysetup", "fdisk": "sfdisk"}
_TEST |= {"postgresql": "/usr/lib/postgresql", "chromium": "chromium", "npm": "npm"}
NEEDS = {
    "autopilot": _BUILD | _SSH,
    "build": _BUILD,
    "image": _BUILD,
    "install": _SSH,
    "lock": {"debian-archive-keyring": _BUILD["debian-archive-keyring"]},
    "ssh": _SSH,
    "test": _BUILD | _SSH | _TEST,
    "tour": _BUILD | _SSH,
    "try": _BUILD | _SSH,
    "up": _BUILD | _SSH,
}


def missing(args: argparse.Namespace) -> list[str]:
    """Return the packages that a command needs and that are not installed."""
    needs = {} if args.command == "test" and args.quick else NEEDS.get(args.command, {})
    # Other users than root build in a user namespace.
    if "mmdebstrap" in needs and os.geteuid() != 0:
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
    is_root = os.geteuid() == 0
    install = ["install", "--no-install-recommends", *packages]
    typed = f"{'' if is_root else 'sudo '}apt-get {' '.join(install)}"
    message = f"these system packages are missing: {', '.join(packages)}"
    if shutil.which("apt-get") is None:
        hint = f"Install them with your package manager. On Debian and Ubuntu:\n    {typed}"
        raise UserError(message, hint=hint, code=MISSING_EXIT)
    if not is_root or "PROA_COMMAND" not in os.environ:
        raise UserError(message, hint=f"Install them with:\n    {typed}", code=MISSING_EXIT)
    print(f"▸ Installing {' '.join(packages)} with apt-get …", file=sys.stderr, flush=True)
    apt = ["env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq", "-y"]
    apt += ["-o", "DPkg::Lock::Timeout=120", "-o", "Dpkg::Use-Pty=0"]
    if _run([*apt, *install]).returncode:
        # The package lists are missing or outdated.
        _run([*apt, "update"])
        run_installer([*apt, *install], "apt-get failed", f"Fix this, and run: {typed}")


def run_installer(command: Sequence[str], failure: str, hint: str | None = None) -> None:
    """Run a command silently. If it fails, raise an error with the end of its output."""
    result = _run(command)
    if result.returncode:
        tail = "\n".join(f"    {line}" for line in result.stdout.splitlines()[-15:])
        raise UserError(f"{failure}:\n{tail}", hint=hint, code=MISSING_EXIT)


def _run(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        check=False,
    )
