"""Install packages of another architecture, without running any of their programs.

The scripts of a package need its processor, but what they make (users, links, settings) is the same
on all. So the same packages are installed for this host, and then their files are replaced.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from proa import file_locks
from proa.factory import cache
from proa.factory.debian import deb, dpkg, store, tree
from proa.factory.debian.lock import Locked
from proa.factory.debian.sdk import Sdk
from proa.progress import Report
from proa.wire.architecture import HOST, Architecture

# Increase this when the same packages give another result.
_REVISION = 1

_DATABASE = "var/lib/dpkg"
_CONFFILE = re.compile(r"^ /(\S+) ([0-9a-f]{32})", re.MULTILINE)

# Extracts the package "$1" from the file "$2", and lists its files as dpkg does.
_EXTRACT = r"""
set -fo pipefail
dpkg-deb --fsys-tarfile "/packages/$2" |
    tar -xpvC /work/tree --numeric-owner --keep-directory-symlink --skip-old-files \
        --warning=no-existing-file --quoting-style=literal \
        --exclude=./usr/share/{doc,info,locale,man}/?* |
    sed -e 's/^\.//' -e 's,/$,,' -e 's,^$,/.,' > "/work/tree/var/lib/dpkg/info/$1.list"
"""
# Byte code is the same on all architectures.
_PACK = """
cd /work/tree
python3 -m compileall -q -j0 --invalidation-mode unchecked-hash -s $PWD -p / \
    $PWD/usr/lib/python3.13 $PWD/usr/lib/python3/dist-packages
tar --numeric-owner --xattrs --sort=name --blocking-factor=512 \
    --mtime=@$SOURCE_DATE_EPOCH --clamp-mtime -cf /work/root.tar .
"""


class _Rights(NamedTuple):
    owner: int
    group: int
    mode: int
    capabilities: bytes


def ensure(
    native: Path,
    packages: Sequence[Locked],
    target: Architecture,
    tools: Sdk,
    caches: Path,
    kept: Path,
    report: Report,
) -> Path:
    """Return a tar like ``native`` from :func:`tree.ensure`, but with ``packages``."""
    inputs = [_REVISION, native.name, tools.key, *(package.sha256 for package in packages)]
    result = native.with_stem(hashlib.sha256(repr(inputs).encode()).hexdigest()[:16])
    with file_locks.held(caches / "trees.lock"), cache.scratch(caches) as work:
        if not result.exists():
            report("replacing the packages")
            root = work / "tree"
            root.mkdir()
            tree.unpack(native, root)
            rights = dict(_rights(root))
            _remove_packages(root)
            _rename_alternatives(root, target)
            _add_packages(root, packages, tools, kept)
            _restore(root, rights)
            epoch = max(deb.built_at(store.path(kept, package)) for package in packages)
            tools.run(["sh", "-ec", _PACK], work=work, epoch=epoch)
            (work / "root.tar").rename(result)
            cache.prune_trees(caches)
    return cache.used(result)


def _remove_packages(root: Path) -> None:
    """Remove all that packages contain. What their scripts have made or changed stays."""
    conffiles = dict(_CONFFILE.findall((root / _DATABASE / "status").read_text()))
    # Byte code and depmod's files would keep their directories from becoming empty.
    for directory in [*root.glob("usr/lib/python3*/**/__pycache__"), *root.glob("usr/lib/modules")]:
        shutil.rmtree(directory)
    for name in sorted(dpkg.owners(root), reverse=True):
        path = root / name
        if not path.parent.resolve().is_relative_to(root.resolve()):
            continue
        if path.is_symlink():
            if name.startswith("usr/") or name == "lib64":
                path.unlink()
        elif path.is_dir():
            if name.startswith("usr/") and not any(path.iterdir()):
                path.rmdir()
        elif path.exists() and (name not in conffiles or _md5(path) == conffiles[name]):
            path.unlink()
    (root / "etc/ld.so.cache").unlink(missing_ok=True)
    shutil.rmtree(root / _DATABASE / "info")


def _md5(file: Path) -> str:
    return hashlib.md5(file.read_bytes(), usedforsecurity=False).hexdigest()


def _rename_alternatives(root: Path, target: Architecture) -> None:
    """Correct the links that scripts have made to libraries, such as libblas."""
    libraries = root / "usr/lib" / HOST.triplet
    for link in [*root.glob("etc/alternatives/*"), *libraries.rglob("*")]:
        if link.is_symlink():
            renamed = root / str(link.relative_to(root)).replace(HOST.triplet, target.triplet)
            content = str(link.readlink()).replace(HOST.triplet, target.triplet)
            link.unlink()
            renamed.parent.mkdir(parents=True, exist_ok=True)
            renamed.symlink_to(content)
    shutil.rmtree(libraries, ignore_errors=True)


def _add_packages(root: Path, packages: Sequence[Locked], tools: Sdk, kept: Path) -> None:
    files = {package: store.path(kept, package) for package in packages}
    status = "".join(f"{stanza}\nStatus: install ok installed\n\n" for stanza in deb.stanzas(files))
    (root / _DATABASE / "status").write_text(status, "utf-8")
    (root / _DATABASE / "info").mkdir()
    listing = "".join(f"{package.name} {file.name}\n" for package, file in files.items())
    root.with_name("debs").write_text(listing)
    command = ["xargs", "-a", "/work/debs", "-L1", "bash", "-ec", _EXTRACT, "extract"]
    tools.run(command, work=root.parent, binds={"/packages": kept})


def _rights(root: Path) -> Iterator[tuple[Path, _Rights]]:
    """Yield the rights of all files and directories."""
    for directory, directories, files in os.walk(root):
        for path in (Path(directory, name) for name in (*directories, *files)):
            if not path.is_symlink():
                info = path.stat()
                has_capabilities = "security.capability" in os.listxattr(path)
                capabilities = os.getxattr(path, "security.capability") if has_capabilities else b""
                yield path, _Rights(info.st_uid, info.st_gid, info.st_mode, capabilities)


def _restore(root: Path, rights: dict[Path, _Rights]) -> None:
    """Repeat the changes that scripts have made to rights, such as those of ssh-agent."""
    for path, now in _rights(root):
        if (before := rights.get(path, now)) != now:
            os.chown(path, before.owner, before.group)
            path.chmod(stat.S_IMODE(before.mode))
            if before.capabilities:
                os.setxattr(path, "security.capability", before.capabilities)
