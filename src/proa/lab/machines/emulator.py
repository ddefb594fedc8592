"""Run QEMU and its firmware from the SDK, so that the host needs neither."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from proa.factory.debian import sdk
from proa.factory.progress import Report

_SYSTEM = "qemu-system-x86_64"


@dataclass(frozen=True)
class Emulator:
    """The QEMU in the SDK tree ``sdk``.

    Programs are started with the SDK's own dynamic loader: that works on any host and needs neither
    root nor chroot.
    """

    sdk: Path

    @classmethod
    def from_cache(cls, caches: Path, report: Report, program: str = _SYSTEM) -> Emulator:
        """Return QEMU from the most recently used SDK with ``program``; without one, build an SDK.

        Any SDK can run any machine, so existing machines start offline, even after the SDK that
        created them was deleted.
        """
        return cls(sdk.latest(caches, f"usr/bin/{program}", report).path)

    @property
    def uefi_code(self) -> Path:
        return self.sdk / "usr/share/OVMF/OVMF_CODE_4M.fd"

    @property
    def secure_boot_code(self) -> Path:
        return self.sdk / "usr/share/OVMF/OVMF_CODE_4M.secboot.fd"

    @property
    def uefi_variables(self) -> Path:
        """The empty UEFI variable store for new machines."""
        return self.sdk / "usr/share/OVMF/OVMF_VARS_4M.fd"

    def system(self, *arguments: str) -> list[str]:
        """Return the command line of qemu-system with these arguments."""
        share = self.sdk / "usr/share"
        firmware = ("-L", f"{share}/qemu", "-L", f"{share}/seabios")
        return self.program(_SYSTEM, *firmware, *arguments)

    def img(self, *arguments: str) -> list[str]:
        """Return the command line of qemu-img."""
        return self.program("qemu-img", *arguments)

    def program(self, name: str, *arguments: str) -> list[str]:
        """Return the command line of a program in the SDK."""
        loader = f"{self.sdk}/usr/lib64/ld-linux-x86-64.so.2"
        libraries = f"{self.sdk}/usr/lib/x86_64-linux-gnu"
        if name == "swtpm":
            libraries += f":{libraries}/swtpm"
        directory = "sbin" if (self.sdk / "usr/sbin" / name).exists() else "bin"
        path = f"{self.sdk}/usr/{directory}/{name}"
        return [loader, "--library-path", libraries, path, *arguments]
