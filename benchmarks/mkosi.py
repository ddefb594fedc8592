"""Build an image like Proa's with Debian 13's mkosi, for ``benchmarks.release``."""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from proa import paths
from proa.factory import build, recipe
from proa.factory.debian import archive, tree
from proa.factory.debian.sdk import Sdk
from proa.factory.image import images
from proa.progress import Report

# The same files and compression as Proa's. mkosi gets an empty initrd instead of building one.
CONFIG = """\
[Distribution]
Distribution=debian
Release=trixie
[Output]
Format=disk
OutputDirectory=out
SplitArtifacts=partitions,uki
[Build]
WorkspaceDirectory=/work/space
CacheDirectory=cache
PackageCacheDirectory=packages
Incremental=yes
Environment="SYSTEMD_REPART_MKFS_OPTIONS_EROFS={erofs}"
[Content]
Bootable=yes
Initrds=initrd
KernelModulesInitrd=no
WithDocs=no
Packages=systemd-boot-efi,{packages}
RemoveFiles={remove}
"""
PARTITIONS = {
    "1-esp": "Type=esp Format=vfat CopyFiles=/boot:/ CopyFiles=/efi:/ SizeMinBytes=512M",
    "2-usr": "Type=usr Format=erofs CopyFiles=/usr:/ Verity=data VerityMatchKey=usr Minimize=best",
    "3-verity": "Type=usr-verity Verity=hash VerityMatchKey=usr Minimize=best",
}


def builds(work: Path, packages: Sequence[str], added: str, report: Report) -> list[float]:
    """Return the seconds of a first build, and of one with the package ``added``."""
    _, _, tools = build.prepare(("ca-certificates", "mkosi"), paths.cache_dir(), report)
    root = work / "mkosi-tools"
    project = work / "mkosi/project"
    root.mkdir()
    tree.unpack(tools, root)
    files = {
        "mkosi.conf": CONFIG.format(
            erofs=" ".join(images.erofs_options("zstd")),
            packages=",".join(packages),
            remove=",".join(f"/{p}" for p in recipe.load(recipe.DEFAULT).remove if p[:4] == "usr/"),
        ),
        "initrd": "\0" * 512,
        "mkosi.sandbox/etc/apt/apt.conf.d/host": "\n".join(archive.apt_options()),
        "mkosi.sandbox/etc/apt/sources.list.d/mkosi.sources": "".join(
            f"Types: deb\nURIs: {url}\nSuites: {suite}\nComponents: main\n"
            f"Signed-By: {archive.KEYRING}\n\n"
            for url, suite in archive.find_mirrors().suites()
        ),
    }
    for name, settings in PARTITIONS.items():
        files[f"mkosi.repart/{name}.conf"] = "\n".join(["[Partition]", *settings.split(), ""])
    for name, text in files.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    shutil.copytree(paths.cache_dir() / "downloads/apt", project / "packages/cache/apt/archives")
    seconds = []
    # Unlike another entry in Packages=, a volatile package keeps mkosi's cache valid.
    for options in ((), (f"--volatile-package={added}",)):
        command = ["mkosi", "--directory=/work/project", "--force", *options, "build"]
        report(" ".join(command))
        started = time.monotonic()
        Sdk(root, "mkosi").run(command, work=project.parent)
        seconds.append(time.monotonic() - started)
    report(str({path.name: path.stat().st_size for path in (project / "out").iterdir()}))
    return seconds
