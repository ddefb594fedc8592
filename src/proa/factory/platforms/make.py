"""Make the images of a release for all kinds of platforms.

The release's disk image is the only source. qemu-img and tar convert it.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from securesystemslib.signer import CryptoSigner

from proa.factory import atomic, cache, digest
from proa.factory.debian.sdk import Sdk
from proa.factory.image import images
from proa.factory.platforms import iso, live, ova, stable, table, vagrant
from proa.factory.platforms.table import PLATFORMS, Platform
from proa.factory.signing import ssh
from proa.factory.signing.secureboot import SecureBoot
from proa.factory.signing.targets import variant_directory
from proa.progress import Report
from proa.wire import manifest, variant
from proa.wire.architecture import ARCHITECTURES, Architecture
from proa.wire.errors import UserError
from proa.wire.manifest import File, Manifest

INDEX = "images.json"

# The disk of a machine whose owner does not choose a size. Google Cloud requires whole GiB.
_DISK_BYTES = 8 << 30


@dataclass(frozen=True)
class Source:
    """A release, and the directory ``work`` with disk.raw, its disk in the size of a machine's.

    All images contain the cloud-config ``config``. ``secure_boot`` signs boot images.
    """

    release: Path
    manifest: Manifest
    work: Path
    tools: Sdk
    secure_boot: SecureBoot | None = None
    config: bytes = b""

    @property
    def version(self) -> str:
        """The version in the names of images, with the architecture unless that is amd64."""
        return variant.qualified(str(self.manifest.version), self.manifest.architecture)

    @property
    def architecture(self) -> Architecture:
        return ARCHITECTURES[self.manifest.architecture]

    @property
    def disk(self) -> Path:
        return self.work / "disk.raw"

    def convert(self, target: Path, *options: str) -> Path:
        """Convert the disk with qemu-img."""
        self.tools.run(
            ["qemu-img", "convert", *options, "/work/disk.raw", f"/out/{target.name}"],
            work=self.work,
            binds={"/out": target.parent},
        )
        return target

    def vmdk(self) -> Path:
        """Return the disk as a VMDK, which several images contain."""
        path = self.work / "disk.vmdk"
        if not path.exists():
            options = "subformat=streamOptimized,adapter_type=lsilogic,hwversion=14"
            self.convert(path, "-O", "vmdk", "-o", options)
            stable.vmdk(path, images.stable_uuid(f"disk {self.version}"))
        return path

    def configured(self, config: bytes, scratch: Path) -> Source:
        """Return a copy in the new directory ``scratch`` whose disk has a cloud-config."""
        scratch.mkdir()
        copy = dataclasses.replace(self, work=scratch, config=config)
        _copy(self.disk, copy.disk)
        start, sectors = images.partition(copy.disk, self.tools, "OEM")
        (scratch / "cloud-config.yml").write_bytes(config)
        script = (
            "cd /work; truncate -s $1 oem; mkfs.vfat --invariant -n OEM oem >/dev/null;"
            " mcopy -i oem cloud-config.yml ::;"
            " dd if=oem of=disk.raw bs=512 seek=$2 conv=notrunc,sparse status=none"
        )
        size = str(512 * sectors)
        self.tools.run(["sh", "-ec", script, "sh", size, str(start)], work=scratch)
        return copy


def make(
    platforms: Sequence[str],
    release: Path,
    out: Path,
    caches: Path,
    tools: Sdk,
    report: Report,
    key: CryptoSigner,
    config: bytes = b"",
    secure_boot: SecureBoot | None = None,
    flavour: str = "",
    architecture: str = "",
) -> Mapping[str, Any]:
    """Make the images for ``platforms`` in the new directory ``out``, and return their index.

    ``key`` signs the index, and ``secure_boot`` boot images that are not in the release. All images
    contain the cloud-config ``config``. ``flavour`` replaces the one that suits each platform.
    """
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise UserError(f"{out} exists and is not empty", hint="choose another directory")
    directories = {
        platform: choose(release, PLATFORMS[platform], flavour, architecture)
        for platform in platforms
    }
    names = {
        name: directories[platform] for platform in platforms for name in PLATFORMS[platform].files
    }
    with cache.scratch(caches) as work:
        report("checking the release")
        sources = {}
        for number, directory in enumerate(dict.fromkeys(directories.values())):
            (own := work / str(number)).mkdir()
            source = dataclasses.replace(_open(directory, own, tools), secure_boot=secure_boot)
            sources[directory] = source.configured(config, own / "configured") if config else source
        output = work / "images"
        output.mkdir()
        for name, directory in names.items():
            target = output / name.replace("VERSION", sources[directory].version)
            report(f"making {target.name}")
            _MAKERS[name](sources[directory], target)
        report("writing the index")
        index = _index({platform: sources[directories[platform]] for platform in platforms}, output)
        text = json.dumps(index, indent=1) + "\n"
        (output / INDEX).write_text(text)
        (output / f"{INDEX}.sig").write_text(ssh.sign(text.encode(), key, "proa-images"))
        (output / "allowed_signers").write_text(ssh.allowed_signer(key, "proa", "proa-images"))
        atomic.move_directory(output, out)
    return index


def architecture_of(release: Path, chosen: str) -> Architecture:
    """Return the ``chosen`` architecture if a release has it, or by default its first one."""
    default = _manifest(release)
    if chosen not in ("", default.architecture, *map(variant.architecture, default.variants)):
        hint = f'build a new version with "{chosen}" in the recipe\'s os.architectures'
        raise UserError(f"{default.version} was not built for {chosen}", hint=hint)
    return ARCHITECTURES[chosen or default.architecture]


def choose(release: Path, platform: Platform, flavour: str = "", architecture: str = "") -> Path:
    """Return the directory of the variant with ``flavour``, or of the best for a platform."""
    default = _manifest(release)
    directories = {name: variant_directory(release, name) for name in default.variants}
    directories[default.variant] = release
    prefix = architecture_of(release, architecture).name
    if flavour and f"{prefix}-{flavour}" not in directories:
        hint = f"build a new version with `proa build --flavours {flavour}`"
        raise UserError(f"{default.version} has no {flavour} kernel", hint=hint)
    usual = variant.flavour(default.variant)
    best = flavour or (variant.GENERIC if platform.generic else usual)
    return directories.get(f"{prefix}-{best}") or directories[f"{prefix}-{usual}"]


def _manifest(release: Path) -> Manifest:
    try:
        return manifest.load((release / manifest.MANIFEST).read_bytes())
    except (OSError, manifest.ManifestError):
        hint = "name a directory that `proa build` has created"
        raise UserError(f"{release} is not a release", hint=hint) from None


def _open(release: Path, work: Path, tools: Sdk) -> Source:
    contents = _manifest(release)
    microcode = contents.files.keys() & {manifest.MICROCODE}
    for name in ("disk.raw", "initrd", "vmlinuz", manifest.UKI, manifest.USR, *microcode):
        path = release / name
        expected = contents.files.get(name)
        if not expected or not path.exists() or digest.of_file(path) != expected.sha256:
            raise UserError(f"{path} is missing or damaged", hint="build the release again")
    source = Source(release, contents, work, tools)
    _copy(release / "disk.raw", source.disk)
    os.truncate(source.disk, _DISK_BYTES)
    return source


def _copy(source: Path, target: Path) -> None:
    subprocess.run(["cp", "--sparse=always", "--reflink=auto", source, target], check=True)


def _index(platforms: Mapping[str, Source], directory: Path) -> Mapping[str, Any]:
    files = {
        path.name: File(path.stat().st_size, digest.of_file(path)) for path in directory.iterdir()
    }
    first = next(iter(platforms.values()))
    version = first.version
    entries = {}
    for key, source in platforms.items():
        platform = table.platforms_for(source.architecture)[key]
        entries[key] = {
            "title": platform.title,
            "files": [name.replace("VERSION", version) for name in platform.files],
            "variant": source.manifest.variant,
            "memory": platform.memory,
            "configuration": platform.configuration,
            "start": [command.replace("VERSION", version) for command in platform.start],
        }
    return {
        "version": str(first.manifest.version),
        "kernel": first.manifest.kernel,
        "files": {name: vars(file) for name, file in sorted(files.items())},
        "platforms": entries,
    }


# --- Images -------------------------------------------------------------------------------------


def _qcow2(source: Source, target: Path) -> None:
    # OpenStack and older versions of QEMU cannot read qcow2 images with zstd.
    source.convert(target, "-c", "-O", "qcow2")


def _vmdk(source: Source, target: Path) -> None:
    shutil.copyfile(source.vmdk(), target)


def _vhd(kind: str, source: Source, target: Path) -> None:
    source.convert(target, "-O", "vpc", "-o", f"subformat={kind},force_size=on")
    stable.vhd(target, images.stable_uuid(f"disk {source.version}"))


def _gce(source: Source, target: Path) -> None:
    archive(target, [source.disk])


def _ova(hypervisor: ova.Hypervisor, source: Source, target: Path) -> None:
    description = ova.describe(f"proa-{source.version}", source.vmdk(), _DISK_BYTES, hypervisor)
    ova.write(target, description, source.vmdk())


def _xen(source: Source, target: Path) -> None:
    disk = table.QCOW2.replace("VERSION", source.version)
    target.write_text(
        "# The machine has its own boot loader, so updates can change its kernel.\n"
        'name = "proa"\ntype = "hvm"\nbios = "ovmf"\nmemory = 1024\nvcpus = 2\nserial = "pty"\n'
        f'disk = ["format=qcow2, vdev=xvda, target={disk}"]\nvif = ["bridge=xenbr0"]\n'
    )


def _vagrant(provider: str, source: Source, target: Path) -> None:
    """Write a box: a disk that accepts Vagrant's public key, and Vagrant's description of it."""
    directory = source.work / "vagrant"
    if not directory.exists():
        source.configured(vagrant.CONFIG.encode(), directory)
    disk = dataclasses.replace(source, work=directory)
    if provider == "libvirt":
        files = [disk.convert(directory / "box.img", "-c", "-O", "qcow2")]
    else:
        description = ova.describe("proa", disk.vmdk(), _DISK_BYTES, ova.VIRTUALBOX)
        files = [directory / "box.ovf", disk.vmdk()]
        files[0].write_text(description)
    for name, text in vagrant.files(provider, _DISK_BYTES >> 30).items():
        files.append(directory / name)
        files[-1].write_text(text)
    archive(target, files)


def _vagrant_catalogue(source: Source, target: Path) -> None:
    boxes = {
        provider: target.with_name(name.replace("VERSION", source.version))
        for provider, name in (
            ("libvirt", table.VAGRANT_LIBVIRT),
            ("virtualbox", table.VAGRANT_VIRTUALBOX),
        )
    }
    target.write_text(vagrant.catalogue(source.version, boxes))


def _pxe(source: Source, target: Path) -> None:
    names = (table.PXE_KERNEL, table.PXE_INITRD)
    kernel, initrd = (name.replace("VERSION", source.version) for name in names)
    options = live.command_line(source.release)
    target.write_text(live.ipxe_script(kernel, initrd, options))


def _live_initrd(source: Source, target: Path) -> None:
    files = {"cloud-config.yml": source.config} if source.config else {}
    live.write_initrd(source.release, target, files)


def _live_boot_image(source: Source, target: Path) -> None:
    work = source.work / "pxe"
    work.mkdir()
    _live_initrd(source, work / "initrd")
    epoch = source.manifest.source_date_epoch
    image = live.write_boot_image(
        source.release, source.manifest, work / "initrd", work, source.tools
    )
    if source.secure_boot:
        source.secure_boot.sign(image, source.tools, epoch)
    shutil.move(image, target)


def _iso(source: Source, target: Path) -> None:
    work = source.work / "iso"
    (work / "tree").mkdir(parents=True)
    shutil.copyfile(source.release / "vmlinuz", work / "tree/vmlinuz")
    live.write_initrd(source.release, work / "tree/initrd", {})
    (work / "tree/config").write_bytes(live.config_archive(source.config))
    options = live.command_line(source.release)
    iso.write(target, source.version, options, work, source.tools, source.architecture)


def archive(target: Path, files: Sequence[Path]) -> None:
    """Write files of one directory to a compressed tar archive. Holes in them take no space."""
    command = ["tar", "--format=oldgnu", "--sparse", "--owner=0", "--group=0", "--mtime=@0"]
    names = [path.name for path in files]
    with (
        target.open("wb") as out,
        subprocess.Popen(
            [*command, "--directory", files[0].parent, "--create", *names], stdout=subprocess.PIPE
        ) as tar,
    ):
        subprocess.run(["gzip", "-n"], stdin=tar.stdout, stdout=out, check=True)
    if tar.returncode != 0:
        raise UserError(f"cannot make {target.name}: tar failed")


_MAKERS: Mapping[str, Callable[[Source, Path], object]] = {
    table.QCOW2: _qcow2,
    table.VMDK: _vmdk,
    table.VHD: functools.partial(_vhd, "dynamic"),
    table.FIXED_VHD: functools.partial(_vhd, "fixed"),
    table.GCE: _gce,
    table.VIRTUALBOX: functools.partial(_ova, ova.VIRTUALBOX),
    table.VMWARE: functools.partial(_ova, ova.VMWARE),
    table.XEN: _xen,
    table.VAGRANT_LIBVIRT: functools.partial(_vagrant, "libvirt"),
    table.VAGRANT_VIRTUALBOX: functools.partial(_vagrant, "virtualbox"),
    table.VAGRANT: _vagrant_catalogue,
    table.ISO: _iso,
    table.PXE: _pxe,
    table.PXE_KERNEL: lambda source, target: shutil.copyfile(source.release / "vmlinuz", target),
    table.PXE_INITRD: _live_initrd,
    table.PXE_EFI: _live_boot_image,
}
