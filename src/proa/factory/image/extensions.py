"""Make system extensions: images that machines lay over their ``/usr`` (systemd-sysext(8)).

An extension has the files of its packages that the release lacks. It is published like a release:
a directory with a manifest, an image and its hashes. So payloads, signatures and deltas are the
same. Instead of a boot image, it has an empty file.

Debian's installation scripts do not run on the machine. What replaces them for a package is in
``os/extensions/PACKAGE``.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

from proa.factory import digest, system
from proa.factory.debian import dpkg, lock
from proa.factory.debian.sdk import Sdk
from proa.factory.image import images, leftovers, rootfs
from proa.factory.image.files import Sources
from proa.factory.recipe import Extension, Recipe
from proa.wire import kubernetes, manifest, variant
from proa.wire.architecture import Architecture
from proa.wire.errors import UserError
from proa.wire.version import Version

# Where the defaults of an extension's files in /etc are.
_SHARE = "usr/share/proa/extensions"


def check_names(names: Collection[str], targets: Collection[Architecture]) -> None:
    """Raise :class:`UserError` unless extensions can be published for these architectures."""
    published = [variant.qualified(name, target.name) for name in names for target in targets]
    for name in published:
        if published.count(name) > 1 or not manifest.SHORT_NAME.fullmatch(name):
            hint = "give it a name of at most 26 characters that does not end with -arm64"
            raise UserError(f"cannot publish an extension as {name}", hint=hint)


def make(
    name: str,
    extension: Extension,
    root: Path,
    installed: Collection[str],
    out: Path,
    tools: Sdk,
    recipe: Recipe,
    version: Version,
    epoch: int,
    sources: Sources,
    caches: Path,
) -> None:
    """Make the directory ``out`` with an extension.

    ``root`` has all packages of the release and of its extensions, and ``installed`` are the names
    of those in the release.
    """
    details = [installed.package for installed in dpkg.packages(root)]
    recommended = [package.name for package in details if package.name in extension.recommends]
    packages = dpkg.closure(root, [*extension.packages, *recommended])
    packages -= set(installed) - {rootfs.ICU}
    work = out.with_name(f"{name}.work")
    tree = work / "tree"
    tree.mkdir(parents=True)
    out.mkdir(parents=True)
    # Whether a script or a link works depends on the files of the release, too.
    removals = rootfs.removals(recipe)
    rootfs.remove(root, (pattern for pattern in removals if pattern.startswith("usr/")))
    leftovers.remove(root)
    for path, owner in sorted(dpkg.owners(root).items()):
        if owner in packages:
            _copy(root / path, tree / path, empty=path.startswith("var/"))
    rootfs.remove(tree, removals)
    for package in sorted(packages):
        rootfs.overlay(system.directory() / "extensions" / package, tree)
    if name in map(kubernetes.extension, recipe.kubernetes):
        rootfs.add_kubernetes(tree, tools)
    sources.write(extension.files, tree)
    _complete(tree, name, extension, version, recipe.id)
    usr = images.make_usr(work, out, tools, version, epoch, recipe.compression, name, caches)
    (out / manifest.UKI).touch()
    files = {
        path.name: manifest.File(path.stat().st_size, digest.of_file(path))
        for path in sorted(out.iterdir())
    }
    content = manifest.Manifest(
        version=version,
        architecture=recipe.architecture.name,
        source_date_epoch=epoch,
        root_hash=usr.root_hash,
        kernel="",
        files=files,
        packages=(
            *(package for package in details if package.name in packages),
            *lock.as_packages(sources.entries(extension.files)),
        ),
        inputs={
            "compression": recipe.compression,
            "recipe": hashlib.sha256(repr((recipe, extension)).encode()).hexdigest(),
        },
    )
    (out / manifest.MANIFEST).write_bytes(manifest.dump(content))
    shutil.rmtree(work)


def _copy(source: Path, target: Path, *, empty: bool) -> None:
    """Copy a file or link. Create a directory only if it may be ``empty``."""
    if source.is_symlink() or source.is_file():
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(source, target, follow_symlinks=False)
    elif source.is_dir() and empty:
        target.mkdir(parents=True, exist_ok=True)


def _complete(tree: Path, name: str, extension: Extension, version: Version, os_id: str) -> None:
    """Add what systemd needs, and move everything below /usr."""
    files = {
        # Only this version of the system accepts the extension.
        f"lib/extension-release.d/extension-release.{name}": (
            f"ID={os_id}\nVERSION_ID={version}\nEXTENSION_RELOAD_MANAGER=1\n"
        ),
        f"lib/tmpfiles.d/proa-{name}.conf": "".join(_tmpfiles(tree, name)),
    }
    if extension.units:
        started = f"[Unit]\nUpholds={' '.join(extension.units)}\n"
        files[f"lib/systemd/system/multi-user.target.d/proa-{name}.conf"] = started
    for path, text in filter(all, files.items()):
        (tree / "usr" / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / "usr" / path).write_text(text)
    if (tree / "etc").exists():
        (tree / _SHARE / name).mkdir(parents=True)
        (tree / "etc").rename(tree / _SHARE / name / "etc")


def _tmpfiles(tree: Path, name: str) -> Iterator[str]:
    """Yield the lines that link the files in /etc, and create the directories in /var."""
    files = (p.relative_to(tree) for p in sorted((tree / "etc").rglob("*")) if not p.is_dir())
    links = [f"L /{file} - - - - /{_SHARE}/{name}/{file}" for file in files]
    ours = "".join(path.read_text() for path in tree.glob("usr/lib/tmpfiles.d/*-proa.conf"))
    for line in (*links, *rootfs.var_lines(tree)):
        if line.split()[1] not in ours.split():  # os/extensions takes precedence
            yield f"{line}\n"
