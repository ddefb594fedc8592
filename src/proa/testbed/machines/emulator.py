"""Run QEMU and its firmware from the SDK, so that the host needs neither."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from proa.factory.debian import sdk
from proa.progress import Report
from proa.wire.architecture import AMD64, ARM64, HOST, Architecture

_FIRMWARE = {AMD64: "OVMF/OVMF_{}_4M", ARM64: "AAVMF/AAVMF_{}"}


@dataclass(frozen=True)
class Emulator:
    """The QEMU in the SDK tree ``sdk``.

    Programs are started with the SDK's own dynamic loader: that works on any host and needs neither
    root nor chroot.
    """

    sdk: Path
    architecture: Architecture = HOST
    """That of its machines."""

    @classmethod
    def from_cache(
        cls, caches: Path, report: Report, program: str = "", architecture: Architecture = HOST
    ) -> Emulator:
        """Return QEMU from the most recently used SDK with ``program``; without one, build an SDK.

        Any SDK can run any machine, so existing machines start offline, even after the SDK that
        created them was deleted.
        """
        path = f"usr/bin/{program or f'qemu-system-{architecture.machine}'}"
        return cls(sdk.latest(caches, path, report, architecture).path, architecture)

    @property
    def uefi_code(self) -> Path:
        return self._firmware("CODE", ".fd")

    @property
    def secure_boot_code(self) -> Path:
        return self._firmware("CODE", ".secboot.fd")

    @property
    def uefi_variables(self) -> Path:
        """The empty UEFI variable store for new machines."""
        return self._firmware("VARS", ".fd")

    def _firmware(self, part: str, suffix: str) -> Path:
        return self.sdk / "usr/share" / (_FIRMWARE[self.architecture].format(part) + suffix)

    def system(self, *arguments: str) -> list[str]:
        """Return the command line of qemu-system with these arguments."""
        share = self.sdk / "usr/share"
        firmware = ("-L", f"{share}/qemu", "-L", f"{share}/seabios")
        return self.program(f"qemu-system-{self.architecture.machine}", *firmware, *arguments)

    def img(self, *arguments: str) -> list[str]:
        """Return the command line of qemu-img."""
        return self.program("qemu-img", *arguments)

    def program(self, name: str, *arguments: str) -> list[str]:
        """Return the command line of a program in the SDK."""
        loader = f"{self.sdk}/usr/{HOST.loader}"
        libraries = f"{self.sdk}/usr/lib/{HOST.triplet}"
        if name == "swtpm":
            libraries += f":{libraries}/swtpm"
        directory = "sbin" if (self.sdk / "usr/sbin" / name).exists() else "bin"
        path = f"{self.sdk}/usr/{directory}/{name}"
        return [loader, "--library-path", libraries, path, *arguments]
