"""The processor architectures that Proa runs on, and their names in other programs."""

from __future__ import annotations

import os

from proa.wire.record import dataclass


@dataclass(frozen=True)
class Architecture:
    name: str
    """Debian's and Docker's name, with which the names of variants begin."""
    machine: str
    """The output of ``uname -m`` on Linux."""
    systemd: str
    """The name in systemd's options."""
    efi: str
    """The end of the names of EFI programs."""
    pe_machine: int
    """The number in the headers of EFI programs."""
    grub: str
    """GRUB's format for UEFI."""
    has_bios: bool
    loader: str
    """The dynamic loader, relative to ``/usr``."""
    console: str
    """The serial port of a virtual machine."""
    kexec_file_load: int
    """The number of that system call."""

    @property
    def triplet(self) -> str:
        """The directory of libraries below ``/usr/lib``, and the prefix of compilers."""
        return f"{self.machine}-linux-gnu"

    @property
    def default_boot_file(self) -> str:
        """The program in ``EFI/BOOT`` that the firmware starts without a boot entry."""
        return f"BOOT{self.efi.upper()}.EFI"


AMD64 = Architecture(
    name="amd64",
    machine="x86_64",
    systemd="x86-64",
    efi="x64",
    pe_machine=0x8664,
    grub="x86_64-efi",
    has_bios=True,
    loader="lib64/ld-linux-x86-64.so.2",
    console="ttyS0",
    kexec_file_load=320,
)
ARM64 = Architecture(
    name="arm64",
    machine="aarch64",
    systemd="arm64",
    efi="aa64",
    pe_machine=0xAA64,
    grub="arm64-efi",
    has_bios=False,
    loader="lib/ld-linux-aarch64.so.1",
    console="ttyAMA0",
    kexec_file_load=294,
)
ARCHITECTURES = {AMD64.name: AMD64, ARM64.name: ARM64}
"""The first one that a release has is that of its default variant."""

BY_MACHINE = {AMD64.machine: AMD64, ARM64.machine: ARM64}

HOST = BY_MACHINE.get(os.uname().machine, AMD64)
"""The architecture of this computer, if it runs Linux on one of them."""
