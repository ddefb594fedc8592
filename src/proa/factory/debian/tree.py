"""Install Debian packages to a tar file in the cache."""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Sequence
from pathlib import Path

from proa.factory import cache
from proa.factory.debian import archive, sdk, snapshot
from proa.factory.debian.snapshot import Snapshot
from proa.factory.progress import Report
from proa.wire.errors import UserError

# Increase this when the same packages give another result.
_REVISION = 3

# Python usually checks byte code by time stamp, but all files of an image have the same one.
# Unchecked hashes turn this check off.
_BYTE_CODE = (
    'find "$1"/usr/lib/python3* -name __pycache__ -prune -exec rm -rf {} + &&'
    ' chroot "$1" python3 -m compileall -q -j0'
    " --invalidation-mode unchecked-hash /usr/lib/python3.13 /usr/lib/python3/dist-packages"
)

_OPTIONS = (
    "--format=tar",
    "--dpkgopt=path-exclude=/usr/share/info/*",
    '--setup-hook=mkdir -p "$1"/etc/kernel "$1"/etc/initramfs-tools',
    f"--customize-hook={_BYTE_CODE}",
)

# Installs the packages "$2" in the tree "$1". It writes no tar file if they replace a package or
# add an account: the IDs of accounts depend on the order of installation, and machines own files.
_ADD = f"""
set -e
root=$1
accounts() {{ cat "$root"/etc/passwd "$root"/etc/group; }}
apt() {{ DEBIAN_FRONTEND=noninteractive chroot "$root" apt-get -qq "$@"; }}
before=$(accounts)
for d in proc sys dev; do mount --rbind "/$d" "$1/$d"; done
for d in run tmp var/cache/apt var/lib/apt/lists; do mount -t tmpfs tmpfs "$1/$d"; done
mkdir "$1"/var/cache/apt/archives
mount --bind /packages "$1"/var/cache/apt/archives
cp /snapshot/lists/* "$1"/var/lib/apt/lists
cp /snapshot/sources.list "$1"/etc/apt/sources.list.d/0000sources.list
printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin "$1"/usr/sbin/policy-rc.d
apt install --simulate $2 > /work/plan
if grep -q ^Remv /work/plan; then exit; fi
apt install -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-unsafe-io $2 >&2
[ "$(accounts)" = "$before" ] || exit 0
if [ "$(find "$1"/usr/lib/python3* -cnewer /work/plan -print -quit)" ]; then
    {_BYTE_CODE} || exit
fi
rm "$1"/usr/sbin/policy-rc.d
for d in proc sys dev run tmp var/cache/apt var/lib/apt/lists; do umount -l "$1/$d"; done
tar -C "$1" --numeric-owner --xattrs --sort=name -cf /work/root.tar .
"""


def ensure(
    packages: Sequence[str],
    tools: sdk.Sdk,
    caches: Path,
    state: Snapshot,
    report: Report,
    base: Sequence[str] = (),
) -> Path:
    """Return a tar of Debian with ``packages`` installed. Create it unless it is cached.

    The packages that are also in ``base`` are installed first and cached by themselves, so a change
    of the others takes seconds. The result depends only on the arguments, never on the cache.
    """
    first = [name for name in packages if name in base]
    added = [name for name in packages if name not in base] if first else []
    inputs = "\n".join([str(_REVISION), tools.key, state.key, *packages, *added])
    target = caches / "trees" / f"{hashlib.sha256(inputs.encode()).hexdigest()[:16]}.tar"
    if target.exists():
        return cache.used(target)
    lower = ensure(first, tools, caches, state, report) if added else None
    with cache.locked(caches / "trees.lock"), cache.scratch(caches) as work:
        if not target.exists():
            with sdk.downloading(caches / "downloads") as downloads:
                if lower:
                    _add(work, tools, lower, added, downloads, state, report)
                if not (work / "root.tar").exists():
                    _install(work, tools, packages, downloads, state, report)
            target.parent.mkdir(exist_ok=True)
            (work / "root.tar").rename(target)
            cache.prune_trees(caches)
    return cache.used(target)


def unpack(packages: Path, root: Path) -> None:
    """Unpack a tar of installed packages to the directory ``root``, without device nodes."""
    # Only the real root can make those.
    options = ("--numeric-owner", "--xattrs", "--exclude=./dev/*", "-xpf")
    result = subprocess.run(
        ["tar", "-C", root, *options, packages], capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        raise UserError(f"cannot unpack {packages}: {result.stderr.strip()}")


def _add(
    work: Path,
    tools: sdk.Sdk,
    lower: Path,
    names: Sequence[str],
    downloads: Path,
    state: Snapshot,
    report: Report,
) -> None:
    stage, root = "adding packages", work / "tree"
    report(stage)
    root.mkdir()
    unpack(lower, root)
    snapshot.download(state, names, downloads, report, stage, (), installed=root)
    _run(["bash", "-c", _ADD, "add", "/work/tree", " ".join(names)], work, tools, downloads, state)


def _install(
    work: Path,
    tools: sdk.Sdk,
    names: Sequence[str],
    downloads: Path,
    state: Snapshot,
    report: Report,
) -> None:
    snapshot.download(state, names, downloads, report, "downloading the packages")
    report("installing the packages")
    command = [
        *snapshot.mmdebstrap("/snapshot", "/packages"),
        *_OPTIONS,
        f"--include={','.join(names)}",
        *(archive.SUITE, "/work/root.tar", "/snapshot/sources.list"),
    ]
    _run(command, work, tools, downloads, state)


def _run(
    command: Sequence[str], work: Path, tools: sdk.Sdk, downloads: Path, state: Snapshot
) -> None:
    binds = {"/snapshot": state.directory, "/packages": downloads}
    try:
        tools.run(command, work=work, epoch=state.date, binds=binds)
    except sdk.ToolError as error:
        raise snapshot.failure("cannot install the packages", error.output) from None
