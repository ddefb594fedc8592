"""Build a release: from a recipe and Debian packages to a directory of images.

Builds are reproducible. The same recipe, version, trusted root and state of Debian's archive give
the same bytes; the manifest's ``inputs`` name everything that the bytes depend on.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.factory import atomic, cache, digest, privileges, recipe, system
from proa.factory.debian import archive, dpkg, sdk, snapshot, tree
from proa.factory.debian.snapshot import Snapshot
from proa.factory.image import extensions, images, initrd, inventory, kernel, rootfs
from proa.factory.progress import WARNING, Report, with_time_left
from proa.factory.signing import secureboot
from proa.wire import manifest
from proa.wire.errors import UserError
from proa.wire.version import Version


def stages(caches: Path) -> dict[str, float]:
    """Return the stages of a build, and their seconds on two cores at a pace of 1."""
    return {
        "downloading the build tools": 0,
        "installing the build tools": 20,
        "downloading the packages": 0,
        "installing the packages": 22,
        "adding packages": 6,
        "unpacking the packages": 1,
        "making /usr": 3,
        "compressing the kernel": 0 if any(caches.glob("kernels/*")) else 2,
        "compressing /usr": 4 if any(caches.glob("compression/*/sizes")) else 20,
        "making the initrd": 1,
        "making the disk image": 1,
        "writing the manifest": 4,
    }


@dataclass(frozen=True)
class BuildOptions:
    """What to build, and where.

    ``root_json`` is the TUF root that machines of this release trust. If its directory has a key
    for Secure Boot, that key signs the boot images. ``compression`` replaces the recipe's.
    ``epoch`` (seconds since 1970) is the time stamp of all files; the default is the date of the
    newest package index.
    """

    version: Version
    root_json: Path
    out: Path
    cache: Path
    recipe: Path = recipe.DEFAULT
    compression: str | None = None
    epoch: int | None = None
    refresh: bool = False
    extensions: tuple[str, ...] = ()
    """The names of extensions to build with the release."""


def build(options: BuildOptions, report: Report) -> Path:
    """Build a release and return its directory.

    The directory appears when the release is complete. Raises :class:`UserError`.
    """
    _check(options)
    report = with_time_left(report, stages(options.cache))
    plan = recipe.load(options.recipe)
    own = dataclasses.replace(recipe.load(recipe.DEFAULT), kernel=plan.kernel).packages
    # Without one of Proa's packages, apt would pick a substitute before it sees the owner's.
    base = own if {*own} <= {*plan.packages} else ()
    state, tools, packages = prepare(
        plan.packages, options.cache, report, refresh=options.refresh, base=base
    )
    everything = packages
    if options.extensions:
        more = [name for key in options.extensions for name in plan.extensions[key].packages]
        everything = tree.ensure([*plan.packages, *more], tools, options.cache, state, report, base)
    return build_from(packages, state, tools, options, report, everything)


def prepare(
    packages: Sequence[str],
    caches: Path,
    report: Report,
    *,
    refresh: bool = False,
    base: Sequence[str] = (),
) -> tuple[Snapshot, sdk.Sdk, Path]:
    """Return the state of the archive to build from, the SDK, and a tar of installed packages.

    A cached snapshot can name packages that the mirror no longer has. Then the archive's current
    state is used instead.
    """
    mirrors = archive.find_mirrors()
    report("reading the package lists")
    state = snapshot.current(mirrors, caches, refresh=refresh)

    def install(state: Snapshot) -> tuple[Snapshot, sdk.Sdk, Path]:
        if state.warning:
            report(f"{WARNING}{state.warning}. The release may lack security fixes.")
        tools = sdk.ensure(caches, state, report)
        return state, tools, tree.ensure(packages, tools, caches, state, report, base)

    try:
        return install(state)
    except snapshot.OutdatedSnapshot:
        newer = snapshot.current(mirrors, caches, refresh=True)
        if newer.key == state.key:
            raise
        report("the mirror has newer packages: starting again with these")
        return install(newer)


def build_from(
    packages: Path,
    state: Snapshot,
    tools: sdk.Sdk,
    options: BuildOptions,
    report: Report,
    everything: Path | None = None,
) -> Path:
    """Build a release from a tar of installed packages, and return its directory.

    ``packages`` is the result of :func:`proa.factory.debian.tree.ensure`, and ``state`` the state
    of the archive that these packages are from. ``everything`` also has those of the extensions.
    """
    _check(options)
    plan = recipe.load(options.recipe)
    epoch = state.date if options.epoch is None else options.epoch
    compression = options.compression or plan.compression
    own = system.directory()
    with cache.scratch(options.cache) as work:
        root, out = work / "tree", work / "release"
        root.mkdir()
        out.mkdir()

        report("unpacking the packages")
        tree.unpack(packages, root)
        installed, owners = dpkg.packages(root), dpkg.owners(root)
        kernel_release = rootfs.kernel_version(root)
        modules = root / "usr/lib/modules" / kernel_release

        report("making /usr")
        rootfs.make(root, plan, options.version, epoch, tools, own / "rootfs", options.root_json)

        attach = root / "usr/lib/proa/attach"
        initrd.compile_program(own / "attach.c", attach, work, tools)

        report("compressing the kernel")
        kernel.recompress(modules / "vmlinuz", work, tools, options.cache, report)

        report("compressing /usr")
        usr = images.make_usr(
            work, out, tools, options.version, epoch, compression, caches=options.cache
        )

        report("making the initrd")
        initrd.make(
            work,
            out / "initrd",
            tools,
            own / "init.c",
            modules,
            plan.initrd_required,
            plan.initrd_drivers,
        )

        report("making the boot image")
        command_line = images.command_line(plan.cmdline, usr.root_hash)
        shutil.copyfile(modules / "vmlinuz", out / "vmlinuz")
        uki = images.make_uki(work, out, tools, kernel_release, command_line, epoch)
        if secure_boot := secureboot.find(options.root_json.parent):
            secure_boot.sign(uki, tools, epoch)

        report("making the disk image")
        images.make_disk(work, out, tools, usr, command_line, own / "boot", epoch, secure_boot)
        images.write_boot(out / "disk.raw", out / manifest.BOOT, tools)

        report("writing the manifest")
        serial = images.stable_uuid(f"sbom {usr.root_hash}")
        sbom = inventory.sbom(installed, plan.name, options.version, epoch, serial)
        inventory.write(out, root, owners, sbom)
        files = {
            path.name: manifest.File(path.stat().st_size, digest.of_file(path))
            for path in sorted(out.iterdir())
        }
        content = manifest.Manifest(
            version=options.version,
            architecture=archive.ARCHITECTURE,
            source_date_epoch=epoch,
            root_hash=usr.root_hash,
            kernel=kernel_release,
            files=files,
            packages=tuple(details.package for details in installed),
            inputs={
                **{f"index {suite}": value for suite, value in state.indices.items()},
                **{f"tool {name}": value for name, value in tools.versions().items()},
                "compression": compression,
                "update server": _without_secrets(plan.server),
                "recipe": hashlib.sha256(repr(plan).encode()).hexdigest(),
                "system files": digest.of_tree(own),
                "trusted root": digest.of_file(options.root_json),
                **({"Secure Boot": digest.of_file(secure_boot.certificate)} if secure_boot else {}),
            },
            channels=plan.channels,
        )
        (out / manifest.MANIFEST).write_bytes(manifest.dump(content))
        if options.extensions and everything:
            shutil.rmtree(root)
            root.mkdir()
            tree.unpack(everything, root)
            names = [details.package.name for details in installed]
            for name in options.extensions:
                report(f"making the extension {name}")
                extensions.make(
                    name,
                    plan.extensions[name],
                    root,
                    names,
                    out / manifest.EXTENSIONS / name,
                    tools,
                    dataclasses.replace(plan, compression=compression),
                    options.version,
                    epoch,
                )
        atomic.move_directory(out, options.out)
    return options.out


def _check(options: BuildOptions) -> None:
    privileges.require_root()
    # The modes of new files must not depend on the user's umask.
    os.umask(0o022)
    if options.out.exists() and any(options.out.iterdir()):
        raise UserError(
            f"{options.out} exists and is not empty",
            hint="releases are never changed: choose another directory, or remove this one",
        )
    if not options.root_json.is_file():
        raise UserError(f"{options.root_json}: no such file", hint="create keys: proa keys init")


def _without_secrets(server: str) -> str:
    """Identify an update server. Its URL can contain a password."""
    return server if server == "disabled" else hashlib.sha256(server.encode()).hexdigest()
