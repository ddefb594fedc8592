"""A machine in QEMU that resembles a physical server: it has several disks, and can have a TPM.

    server = metal.create(directory, cache, disks=2, tpm=True)    # disk1 and disk2 are empty
    with server.boot(memory=release) as shell:
        shell.run("sudo proa-install /dev/vda --mirror /dev/vdb --yes", timeout=1200)
    with server.boot("disk2", firmware=Firmware.BIOS) as shell:   # without disk1
        shell.run("sudo proactl status")
    server.remove()

Its config drive has the SSH key, so an installation needs no configuration.
"""

from __future__ import annotations

import dataclasses
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from proa.factory.platforms import live
from proa.progress import ignore
from proa.testbed.machines import configdrive, machine, qemu, qmp, shell
from proa.testbed.machines import tpm as swtpm
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Accelerator, Firmware, Hardware, Kernel
from proa.testbed.machines.shell import Shell
from proa.wire import manifest
from proa.wire.errors import UserError

_INITRD = "initrd"
_MEDIUM = "medium.raw"


def create(
    directory: Path,
    cache: Path,
    *,
    disks: int = 2,
    size: str = machine.DISK_SIZE,
    tpm: bool = False,
    firmware: Firmware = Firmware.UEFI,
    accelerator: Accelerator = Accelerator.TCG,
    memory_mib: int = 1024,
    key: Path | None = None,
    update_conf: str = "REBOOT_STRATEGY=off\n",
) -> Metal:
    """Create a stopped machine with the empty disks ``disk1``, ``disk2`` and so on.

    Its host name is the name of ``directory``. By default, it gets a new SSH ``key``.
    """
    directory.mkdir(mode=0o700, parents=True)
    emulator = Emulator.from_cache(cache, ignore, "swtpm")
    ports = (machine.free_port(), machine.free_port(), 0)
    record = Record(directory.name, "", firmware, accelerator, memory_mib, *ports)
    machine.save(directory, record)
    machine.convert(emulator, emulator.uefi_variables, directory / qemu.VARS)
    server = Metal(directory, record, emulator, key or directory / "id_ed25519", has_tpm=tpm)
    keys = [shell.make_key(server.key)]
    config = configdrive.cloud_config(hostname=record.name, ssh_keys=keys, update_conf=update_conf)
    configdrive.write(
        directory / qemu.CONFIG_DRIVE, name=record.name, ssh_keys=keys, user_data=config
    )
    server.attached = [server.new_disk(f"disk{number + 1}", size) for number in range(disks)]
    return server


class Metal(Machine):
    """``attached`` are the disks that are in the machine, in boot order.

    ``options`` are further arguments for QEMU.
    """

    def __init__(
        self, directory: Path, record: Record, emulator: Emulator, key: Path, *, has_tpm: bool
    ) -> None:
        super().__init__(directory, record)
        self.emulator = emulator
        self.key = key
        self.has_tpm = has_tpm
        self.attached: list[str] = []
        self.options: list[str] = []
        self._bays: dict[str, int] = {}
        self._kernel: Kernel | None = None

    @property
    def hardware(self) -> Hardware:
        return dataclasses.replace(
            super().hardware,
            disks=self.attached,
            tpm=self.has_tpm,
            kernel=self._kernel,
            options=self.options,
        )

    # --- power ---

    def power_on(
        self, *disks: str, memory: Path | None = None, firmware: Firmware | None = None
    ) -> None:
        """Cut the power if it is on, and start with ``disks``. By default, the same disks stay.

        With the directory of a release as ``memory``, that release starts in memory.
        """
        self.cut_power()
        self.attached = list(disks or self.attached)
        self.remember(firmware=firmware or self.record.firmware)
        if memory or self._kernel:  # a system in memory has its own host keys
            (self.directory / "known_hosts").unlink(missing_ok=True)
        for name in (_INITRD, _MEDIUM):
            (self.directory / name).unlink(missing_ok=True)
        self._kernel = self._live_kernel(memory) if memory else None
        self.start(self.emulator, die_with_parent=True)

    def _live_kernel(self, release: Path) -> Kernel:
        """Put /usr on a disk: emulated firmware needs a minute to hash it as part of the initrd."""
        initrd, medium = (self.directory.absolute() / name for name in (_INITRD, _MEDIUM))
        identifier = uuid.uuid4()
        source = f"{identifier.hex}/{manifest.USR}\n".encode()
        live.write_initrd(release, initrd, {"source": source}, with_usr=False)
        with tempfile.TemporaryDirectory(dir=self.directory) as content:
            size = Path(shutil.copy(release / manifest.USR, content)).stat().st_size
            options = ("-q", "-t", "ext4", "-O", "^has_journal", "-U", str(identifier))
            kib = f"{size * 5 // 4 >> 10}k"
            command = self.emulator.program("mke2fs", *options, "-d", content, str(medium), kib)
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        return Kernel(release.absolute() / "vmlinuz", initrd, live.command_line(release), medium)

    def start(
        self, emulator: Emulator, *, die_with_parent: bool, snapshot: str | None = None
    ) -> None:
        self._bays = {name: bay for bay, name in enumerate(self.attached)}
        super().start(emulator, die_with_parent=die_with_parent, snapshot=snapshot)

    def boot(
        self, *disks: str, memory: Path | None = None, firmware: Firmware | None = None
    ) -> Shell:
        """Like :meth:`power_on`, but wait for SSH and return a shell."""
        self.power_on(*disks, memory=memory, firmware=firmware)
        return self.connect()

    def connect(self, timeout: float = 900) -> Shell:
        """Wait for SSH and return a shell."""
        remote = self.shell(self.key)
        self.wait_until(remote, machine.boot_id, what="SSH login", timeout=timeout)
        return remote

    def clear_tpm(self) -> None:
        """Cut the power and erase the TPM's keys."""
        self.cut_power()
        swtpm.clear(self.directory)

    # --- disks ---

    def new_disk(self, name: str, size: str = machine.DISK_SIZE) -> str:
        """Create an empty disk that is not attached, and return ``name``."""
        file = self.directory / qemu.disk_file(name)
        machine.qemu_img(self.emulator, "create", "-q", "-f", "qcow2", str(file), size)
        return name

    def plug(self, name: str) -> str:
        """Attach a disk while the machine runs. Return the path that udev soon creates for it."""
        bay = min(set(range(qemu.BAYS)) - set(self._bays.values()))
        self._monitor(f"drive_add 0 {qemu.drive(name)}")
        self._monitor(f"device_add {qemu.device(name, bay)}")
        self._bays[name] = bay
        self.attached.append(name)
        return path_of(name)

    def unplug(self, name: str) -> None:
        """Pull a disk out of the running machine. The guest cannot write to it any more."""
        self._monitor(f"drive_del {name}")
        self._monitor(f"device_del {name}-device")
        self.attached.remove(name)
        del self._bays[name]

        def is_gone() -> bool:
            devices = qmp.execute(self.directory / qemu.QMP, "qom-list", path="/machine/peripheral")
            return all(device["name"] != f"{name}-device" for device in devices)

        self._wait(is_gone, f"removal of {name}", 120)

    def _monitor(self, command: str) -> None:
        if (answer := qmp.monitor(self.directory / qemu.QMP, command)) not in ("", "OK"):
            raise UserError(f"{command} on machine {self.record.name}: {answer}")

    # --- serial console ---

    def console(self) -> str:
        """Return the output of the serial console since the power was switched on."""
        return self.serial_since(self._powered_on)

    def wait_for_console(self, text: str, timeout: float = 600) -> None:
        """Wait until :meth:`console` contains ``text``."""
        self._wait(lambda: text in self.console(), f"{text!r} on the console", timeout)

    def type(self, line: str) -> None:
        """Type a line on the serial console."""
        with qmp.unix_socket(self.directory / qemu.CONSOLE, 30) as connection:
            for byte in f"{line}\r".encode():
                connection.sendall(bytes([byte]))
                time.sleep(0.02)  # QEMU drops what the guest has not read when the socket closes
            time.sleep(1)

    def _wait(self, is_done: Callable[[], bool], what: str, timeout: float) -> None:
        end = time.monotonic() + timeout
        while not is_done():
            if not self.is_running or time.monotonic() > end:
                why = f"within {timeout:.0f} s" if self.is_running else "before it stopped"
                raise UserError(f"machine {self.record.name}: no {what} {why}")
            self.power_cycle_if_hung()
            time.sleep(0.2)


def path_of(name: str) -> str:
    """Return the path of a disk in the guest. Unlike ``/dev/vda``, it never changes."""
    return f"/dev/disk/by-id/virtio-{name}"
