"""Boot a release without a disk: the whole system is in the initrd, which os/init.c recognises."""

from __future__ import annotations

import io
import shutil
from collections.abc import Mapping
from pathlib import Path

from proa.factory.debian.sdk import Sdk
from proa.factory.image import cpio, images
from proa.factory.payload.boot_recipe import section
from proa.wire import manifest, pe
from proa.wire.architecture import ARCHITECTURES
from proa.wire.errors import UserError

# The kernel cannot mount /usr from a file in a tmpfs. The machine keeps its ID if it starts again.
_OPTIONS = ("rootfstype=ramfs", "systemd.machine_id=firmware")

CONFIG = "memory/cloud-config.yml"
MAX_CONFIG = 256 << 10


def write_initrd(
    release: Path, target: Path, files: Mapping[str, bytes], *, with_usr: bool = True
) -> None:
    """Write the release's initrd and its /usr to one file. The kernel unpacks both.

    ``files`` are the machine's configuration. In a directory ``seed``, they are like the files of a
    ``cidata`` disk; ``cloud-config.yml`` has defaults for other configurations. Without /usr,
    ``source`` says on which file system it is.
    """
    with target.open("wb") as out:
        # The kernel looks for microcode at the start of the initrd.
        if (release / manifest.MICROCODE).exists():
            out.write((release / manifest.MICROCODE).read_bytes())
        with (release / "initrd").open("rb") as file:
            shutil.copyfileobj(file, out)
        out.write(bytes(-out.tell() % 4))
        for directory in sorted({f"memory/{name}".rpartition("/")[0] for name in ("", *files)}):
            out.write(cpio.head(directory, cpio.DIRECTORY))
        for name, data in files.items():
            out.write(cpio.head(f"memory/{name}", cpio.FILE, len(data)))
            out.write(cpio.padded(data))
        if with_usr:
            usr = release / manifest.USR
            out.write(cpio.head(f"memory/{manifest.USR}", cpio.FILE, usr.stat().st_size))
            with usr.open("rb") as file:
                shutil.copyfileobj(file, out)
            out.write(bytes(-out.tell() % 4))
        out.write(cpio.head("TRAILER!!!", 0))


def config_archive(config: bytes) -> bytes:
    """Return an initrd with a cloud-config of at most :data:`MAX_CONFIG` bytes.

    Its size never changes, so that :func:`proa.factory.platforms.iso.customize` can replace it.
    """
    if len(config) > MAX_CONFIG:
        raise UserError(f"the cloud-config is larger than {MAX_CONFIG >> 10} KiB")
    out = io.BytesIO()
    out.write(cpio.head(CONFIG, cpio.FILE, MAX_CONFIG))
    out.write(config.ljust(MAX_CONFIG, b"\n"))
    out.write(cpio.head("TRAILER!!!", 0))
    return out.getvalue()


def unpack_boot_image(release: Path) -> None:
    """Add the kernel, the initrd and the microcode to the files of a published release."""
    if ".ucode" in pe.sections(release / manifest.UKI):
        (release / manifest.MICROCODE).write_bytes(_section(release, ".ucode"))
    (release / "vmlinuz").write_bytes(_section(release, ".linux"))
    (release / "initrd").write_bytes(_section(release, ".initrd"))


def write_boot_image(
    release: Path, content: manifest.Manifest, initrd: Path, work: Path, tools: Sdk
) -> Path:
    """Write an EFI program that starts the release in memory, and return it.

    ``work`` is a new directory.
    """
    (work / "tree/usr/lib").mkdir(parents=True)
    (work / "tree/usr/lib/os-release").write_bytes(_section(release, ".osrel").rstrip(b"\0"))
    (work / "out").mkdir()
    (work / "out/vmlinuz").hardlink_to(release / "vmlinuz")
    (work / "out/initrd").hardlink_to(initrd)
    image = images.make_uki(
        work,
        work / "out",
        tools,
        content.kernel,
        command_line(release),
        content.source_date_epoch,
        ARCHITECTURES[content.architecture],
    )
    _hide_os_release(image)
    return image


def _hide_os_release(image: Path) -> None:
    """Rename the section that ukify always adds, so that the image boots with 1 GiB of memory.

    To add that file to the initrd, systemd-stub would make a fourth copy of the whole system.
    """
    with image.open("r+b") as file:
        file.seek(file.read(4096).index(b".osrel\0\0"))
        file.write(b".release")


def command_line(release: Path) -> str:
    """Return the kernel command line for a release in memory, from that of its boot image."""
    words = _section(release, ".cmdline").rstrip(b"\0\n").decode().split()
    return " ".join([*_OPTIONS, *(word for word in words if not word.startswith("usrhash="))])


def _section(release: Path, name: str) -> bytes:
    """Return a part of the release's boot image, such as its kernel, ``.linux``."""
    path = release / manifest.UKI
    image = path.read_bytes()
    extent = section(image, name.encode())
    if extent is None:
        raise UserError(f"{path} has no section {name}", hint="build it again")
    start, size = extent
    return image[start : start + size]


def ipxe_script(kernel: str, initrd: str, options: str) -> str:
    """Return a script for iPXE. It can be extended with `set options cloud-config-url=…`."""
    return (
        "#!ipxe\n"
        "# A script that chains to this one can add options for the kernel:\n"
        "#   set options cloud-config-url=http://192.0.2.1/user-data\n"
        f"kernel {kernel} initrd={initrd} {options} ${{options}}\ninitrd {initrd}\nboot\n"
    )
