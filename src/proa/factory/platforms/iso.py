"""Make a CD image that starts a release in memory, by BIOS and UEFI, also from a USB stick."""

from __future__ import annotations

import mmap
import os
import shutil
from pathlib import Path

from proa.factory import atomic
from proa.factory.debian.sdk import Sdk
from proa.factory.platforms import live
from proa.wire.architecture import AMD64, Architecture
from proa.wire.errors import UserError

_MODULES = (
    *("part_gpt", "part_msdos", "iso9660", "search", "search_label", "normal", "configfile"),
    *("linux", "serial", "terminal", "echo", "test", "sleep", "reboot", "minicmd"),
)

# GRUB looks for the disk again, because it does not always know from which one it was started.
_EARLY = "search --no-floppy --label PROA --set=root\nconfigfile ($root)/grub.cfg\n"

# On arm64, the firmware's console includes the serial port.
_SERIAL = """\
serial --unit=0 --speed=115200
terminal_input serial console
terminal_output serial console
"""
_MENU = """\
set timeout=3
menuentry "Proa VERSION, in memory" {
  echo "Loading Proa VERSION ..."
  linux /vmlinuz OPTIONS
  initrd /initrd /config
}
"""

# No password on the console: anyone who can boot a CD already has full access to the machine.
_LOGIN = "systemd.set_credential=agetty.autologin:core systemd.set_credential=login.noauth:yes"

_MAKE_ESP = """
truncate --size=4M tree/efi.img
mkfs.vfat --invariant -n EFI tree/efi.img > /dev/null
mmd -i tree/efi.img ::/EFI ::/EFI/BOOT
mcopy -i tree/efi.img BOOT*.EFI ::/EFI/BOOT/
find tree -exec touch --date=@0 {} +
"""
_XORRISO = ("xorriso", "-as", "mkisofs", "-quiet", "-volid", "PROA", "-rational-rock")
_BIOS = (
    *("-b", "bios.img", "-no-emul-boot", "-boot-load-size", "4", "-boot-info-table"),
    *("--grub2-boot-info", "--grub2-mbr", "/usr/lib/grub/i386-pc/boot_hybrid.img"),
)
_UEFI = ("--efi-boot", "efi.img", "-efi-boot-part", "--efi-boot-image", "--protective-msdos-label")


def write(
    target: Path, version: str, options: str, work: Path, tools: Sdk, architecture: Architecture
) -> None:
    """Write the CD image ``target``. ``work/tree`` has the kernel, the initrd and ``config``."""
    menu = _MENU.replace("VERSION", version).replace("OPTIONS", f"{options} {_LOGIN}")
    (work / "tree/grub.cfg").write_text(_SERIAL + menu if architecture == AMD64 else menu)
    (work / "early.cfg").write_text(_EARLY)
    grub = ("grub-mkimage", "--config=early.cfg", "--prefix=/")
    for_uefi = (f"--format={architecture.grub}", f"--output={architecture.default_boot_file}")
    tools.run([*grub, *for_uefi, *_MODULES], work=work)
    if architecture.has_bios:
        for_bios = ("--format=i386-pc-eltorito", "--output=tree/bios.img", "biosdisk")
        tools.run([*grub, *for_bios, *_MODULES], work=work)
    tools.run(["sh", "-ec", _MAKE_ESP], work=work)
    loaders = (*_BIOS, *_UEFI) if architecture.has_bios else _UEFI
    tools.run([*_XORRISO, "-output", "proa.iso", *loaders, "tree"], work=work)
    shutil.move(work / "proa.iso", target)


def customize(image: Path, config: bytes, target: Path) -> None:
    """Write a copy of a CD image with another cloud-config."""
    archive = live.config_archive(config)
    start = archive[: archive.index(live.CONFIG.encode()) + len(live.CONFIG)]
    with image.open("rb") as file:
        position = -1
        if image.stat().st_size:
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
                position = content.find(start)
        if position < 0:
            hint = "make it with `proa image iso`"
            raise UserError(f"{image} has no place for a cloud-config", hint=hint)
        with (
            atomic.replacement(target, 0o644) as descriptor,
            os.fdopen(descriptor, "wb", closefd=False) as out,
        ):
            shutil.copyfileobj(file, out)
            out.seek(position)
            out.write(archive)
