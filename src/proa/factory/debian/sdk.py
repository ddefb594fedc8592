"""The SDK: a directory with Debian and all build tools.

Builds use the tools in the SDK and not those of the host, so every host builds the same bytes. The
host needs only Python, apt and util-linux. Tools run in a private mount namespace with the
SDK as root directory, and leave no mounts behind on the host.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa import file_locks
from proa.factory import cache, privileges
from proa.factory.debian import deb, dpkg, snapshot, store
from proa.factory.debian.extract import extract
from proa.factory.debian.lock import Lock, Locked
from proa.factory.debian.locking import Locker
from proa.factory.debian.resolve import Request
from proa.progress import Report
from proa.wire.architecture import AMD64, ARM64, HOST, Architecture
from proa.wire.errors import UserError

_BOOT_LOADERS = {
    AMD64.name: ("grub-efi-amd64-bin", "grub-pc-bin", "systemd-boot-efi"),
    ARM64.name: ("grub-efi-arm64-bin", "systemd-boot-efi"),
}
_EMULATORS = {
    AMD64.name: ("ovmf", "qemu-system-x86"),
    ARM64.name: ("qemu-efi-aarch64", "qemu-system-arm"),
}
PACKAGES = (
    *_BOOT_LOADERS[HOST.name],
    *_EMULATORS[HOST.name],
    "apt",
    "binutils",
    "ca-certificates",
    "cpio",
    "cryptsetup-bin",
    "debian-archive-keyring",
    "dosfstools",
    "e2fsprogs",
    "erofs-utils",
    "fdisk",
    "grub-common",
    "iproute2",
    "kmod",
    "linux-libc-dev",
    "libpython3-stdlib",
    "mmdebstrap",
    "mtools",
    "musl-tools",
    "osslsigncode",
    "python3",
    "python3-pefile",
    "qemu-utils",
    "swtpm",
    "slirp4netns",
    "systemd",
    "systemd-repart",
    "systemd-ukify",
    "tar",
    "udev",
    "xorriso",
    "xz-utils",
    "zstd",
    # The lab makes a container image from this static program.
    "busybox-static",
)

# Runs in the new mount namespace. $BINDS has one "source target" pair per line.
_ENTER = r"""
set -e
# Root must not become the owner of the SDK, who can be an ordinary user.
mount --bind -o nosuid "$SDK" "$SDK"
for d in proc sys dev; do mount --rbind "/$d" "$SDK/$d"; done
mount -t tmpfs -o mode=1777 tmpfs "$SDK/tmp"
mount -t tmpfs -o mode=0755 tmpfs "$SDK/run"
printf '%s' "$BINDS" | while read -r source target; do
    mount --rbind "$source" "$SDK$target"
done
for f in /etc/resolv.conf /etc/hosts /etc/ssl/certs/ca-certificates.crt; do
    [ ! -e "$f" ] || [ ! -e "$SDK$f" ] || mount --bind "$(readlink -f "$f")" "$SDK$f"
done
cd "$SDK"
pivot_root . mnt
cd /work
umount -l /mnt
# The scripts of some packages write the hostname to their settings.
/usr/bin/hostname localhost
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 LC_ALL=C.UTF-8 TZ=UTC \
    SOURCE_DATE_EPOCH="$EPOCH" PYTHONDONTWRITEBYTECODE=1 ${PROXIES} "$@"
"""

# Running the scripts of all packages would take much longer than extracting them.
_CONFIGURE = """
cp /usr/share/base-passwd/passwd.master /etc/passwd
cp /usr/share/base-passwd/group.master /etc/group
cp /usr/share/libc-bin/nsswitch.conf /etc
ln -s mawk /usr/bin/awk
ln -s which.debianutils /usr/bin/which
# These are mount points for the files of the host.
mkdir -p /etc/ssl/certs
touch /etc/hosts /etc/machine-id /etc/resolv.conf /etc/ssl/certs/ca-certificates.crt
ldconfig
systemd-sysusers
"""

# With a process namespace, all processes that a tool has started end with it.
_NAMESPACES = (
    "--mount",
    "--propagation=private",
    "--uts",
    "--pid",
    "--mount-proc",
    "--fork",
    "--kill-child",
)


class ToolError(UserError):
    """A tool has failed. ``output`` is its complete output."""

    def __init__(self, message: str, output: str) -> None:
        super().__init__(message)
        self.output = output


@dataclass(frozen=True)
class Sdk:
    """The SDK in the directory ``path``. ``key`` identifies its content."""

    path: Path
    key: str

    def run(
        self,
        command: Sequence[str | Path],
        *,
        work: Path,
        epoch: int = 0,
        binds: Mapping[str, Path] | None = None,
    ) -> str:
        """Run ``command`` in the SDK with ``work`` as ``/work``, and return its output.

        ``binds`` maps other absolute paths in the SDK to directories of the host. Raises
        :class:`ToolError` with the end of the output if the command fails.
        """
        targets = {"/work": work, **(binds or {})}
        for target in targets:
            (self.path / target.lstrip("/")).mkdir(parents=True, exist_ok=True)
        environment = {
            "SDK": str(self.path),
            "BINDS": "".join(f"{source} {target}\n" for target, source in targets.items()),
            "EPOCH": str(epoch),
            "PROXIES": _proxies(),
        }
        arguments = [str(part) for part in command]
        status, out, err = _unshared(
            ["bash", "-c", _ENTER, "proa-sdk", *arguments], environment=environment
        )
        if status != 0:
            output = err or out
            tail = "\n".join(output.splitlines()[-15:])
            raise ToolError(f"{arguments[0]} failed in the SDK (exit {status}):\n{tail}", output)
        return out

    def library(self, name: str) -> Path:
        """Return a shared library of the SDK. The host can load it if it needs only libc."""
        return self.path / "usr/lib" / HOST.triplet / name

    def versions(self) -> dict[str, str]:
        """Return the versions of the installed build tools."""
        installed = {d.package.name: d.package.version for d in dpkg.packages(self.path)}
        return {name: installed[name] for name in PACKAGES if name in installed}


def _proxies() -> str:
    names = ("http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
    return " ".join(f"{n}={os.environ[n]}" for n in names if " " not in os.environ.get(n, " "))


def _unshared(command: Sequence[str], *, environment: Mapping[str, str]) -> tuple[int, str, str]:
    """Run ``command`` in new namespaces, and return its exit status, stdout and stderr.

    If this process is interrupted, run() kills the first process of the namespace, and the kernel
    all others.
    """
    result = subprocess.run(
        ["unshare", *privileges.unshare_options(), *_NAMESPACES, "--", *command],
        # pivot_root is in /usr/sbin, which ordinary users may not have in their PATH.
        env={**environment, "PATH": f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/bin:/sbin:/bin"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    return result.returncode, result.stdout, result.stderr


def cross_tools(target: Architecture) -> tuple[str, ...]:
    """Return the packages for this host that compile for another architecture, and emulate it."""
    return (f"gcc-{target.triplet.replace('_', '-')}", *_EMULATORS[target.name])


def target_files(target: Architecture) -> tuple[str, ...]:
    """Return the packages of another architecture whose files a build for it needs."""
    return (*_BOOT_LOADERS[target.name], "musl-dev")


def ensure(caches: Path, packages: Sequence[Locked], kept: Path, report: Report) -> Sdk:
    """Return the SDK with these packages from the store ``kept``. Create it unless it is cached."""
    listing = "\n".join(package.sha256 for package in packages)
    key = hashlib.sha256(listing.encode()).hexdigest()[:16]
    tree = caches / "sdk" / key
    with file_locks.held(caches / "sdk.lock"):
        if not tree.is_dir():
            with cache.scratch(caches) as work:
                report("installing the build tools")
                _create(work / "tree", packages, kept)
                tree.parent.mkdir(parents=True, exist_ok=True)
                (work / "tree").rename(tree)
    return Sdk(cache.used(tree), key)


def current(
    caches: Path, report: Report, packages: Sequence[str] = (), target: Architecture = HOST
) -> tuple[Lock, Sdk]:
    """Return a lock with today's ``packages``, and its SDK, for something that is no release.

    The store is in the cache: see :func:`cached_store`.
    """
    locker = Locker(caches, cached_store(caches), report)
    request = Request(tuple(packages), PACKAGES)
    if target != HOST:
        names = tuple(name.replace(HOST.name, target.name) for name in packages)  # kernels
        foreign = Request(names, target_files(target), architecture=target.name)
        request = Request(tuple(packages), (*PACKAGES, *cross_tools(target)), foreign=(foreign,))
    locked = locker.make(request, mirrors=snapshot.usual_mirrors(caches)).lock
    locker.keep(locked)
    return locked, ensure(caches, locked.all_tools, cached_store(caches), report)


def cached_store(caches: Path) -> Path:
    """Return the store for packages that need not outlive the cache."""
    return caches / store.DIRECTORY


def latest(caches: Path, program: str, report: Report, target: Architecture = HOST) -> Sdk:
    """Return the SDK that was used last and has ``program``, a path relative to its root.

    Use this if the version of the program does not matter. It creates an SDK only if the cache has
    none with the program, and with the tools for ``target``.
    """
    trees = [tree for tree in (caches / "sdk").glob("*") if (tree / program).exists()]
    if target != HOST:
        trees = [tree for tree in trees if (tree / "usr/lib/grub" / target.grub).exists()]
    if not trees:
        return current(caches, report, target=target)[1]
    tree = max(trees, key=lambda tree: tree.stat().st_mtime)
    return Sdk(cache.used(tree), tree.name)


def _create(tree: Path, packages: Sequence[Locked], kept: Path) -> None:
    """Extract the packages, and set up only what the tools need."""
    files = {package: store.path(kept, package) for package in packages}
    tree.mkdir()
    foreign = [package for package in packages if package.architecture not in (HOST.name, "all")]
    extract([files.pop(package) for package in foreign], tree)
    extract(files.values(), tree)
    status = "".join(f"{stanza}\nStatus: install ok installed\n\n" for stanza in deb.stanzas(files))
    (tree / "var/lib/dpkg/status").write_text(status, "utf-8")
    (tree / "mnt").mkdir()
    Sdk(tree, "").run(["sh", "-ec", _CONFIGURE], work=tree.parent)
