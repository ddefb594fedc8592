"""Create and control Proa machines in systemd-nspawn: an unchanged release boots in two seconds.

These machines have the same methods as machines in QEMU. They cannot test what needs hardware: the
kernel, the initrd, dm-verity, the boot loaders themselves, and udev. A power cut loses unwritten
data only if the machine has its own root file system (:mod:`root_disk`).
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from proa.testbed import process
from proa.testbed.machines import machine, node, qemu, root_disk
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import APPLICATION, SSH, Record
from proa.testbed.machines.network import Network
from proa.testbed.process import Process
from proa.wire.errors import UserError

# The directories that the initrd creates on an empty disk.
_DIRECTORIES = ("usr", "etc", "var", "boot", ".etc/work", ".etc/upper")

_ESP_OFFSET = 1 << 20

_REMOVE_CGROUPS = """\
mount -t cgroup2 cgroup2 /sys/fs/cgroup
cd /sys/fs/cgroup && find "proa-lab/$0" -depth -type d -exec rmdir {} + && rmdir proa-lab
"""


class Machine(machine.Machine):
    """An existing machine, running or stopped. It can share a ``network`` with others."""

    network: Network | None = None
    address: str = ""
    """Its address in that network."""

    def start(
        self, emulator: Emulator, *, die_with_parent: bool, snapshot: str | None = None
    ) -> None:
        """Power on the machine. With ``die_with_parent`` it stops when this process ends."""
        if snapshot is not None:
            raise UserError("a machine in systemd-nspawn has no snapshots")
        ports = {self.record.ssh_port: SSH, self.record.application_port: APPLICATION}
        namespaces = ("--pid", "--mount-proc", "--mount", "--propagation=private", "--fork")
        if self.network is not None:
            ports = {}  # the network forwards them
        command = [
            *(self.network.enter() if self.network is not None else ()),
            *("unshare", *namespaces, "--kill-child", sys.executable, "-m", node.__name__),
            *(str(self.directory), self.record.name, str(emulator.sdk)),
            *(f"{host}:{guest}" for host, guest in ports.items()),
        ]
        log = self.directory / qemu.SERIAL_LOG
        started = process.start(
            command, directory=self.directory, log=log, die_with_parent=die_with_parent
        )
        self.remember(qemu=started, started=time.time())

    @property
    def root(self) -> Path:
        """The host's path to the machine's files.

        If the machine has its own root file system, the path is valid only while it runs.
        """
        root = self.directory.absolute() / node.ROOT
        if self.record.qemu is None or not (self.directory / root_disk.FILE).exists():
            return root
        return Path(f"/proc/{self.record.qemu.pid}/root{root.resolve()}")

    def cut_power(self) -> None:
        """Kill all processes of the machine. Its own root file system loses unsynced data."""
        init = self._first_process()
        if init is not None and (self.directory / root_disk.FILE).exists():
            root_disk.lose_unwritten_data(self.root, self.directory / root_disk.FILE)
        super().cut_power()
        # The kernel ends the first process of the PID namespace after all others.
        while init is not None and process.is_running(init):
            time.sleep(0.01)
        if init is not None and self.network is not None:
            self.network.unplug(self.record.name)
        remove = ["unshare", "--mount", "sh", "-c", _REMOVE_CGROUPS, node.cgroup(self.directory)]
        subprocess.run(remove, capture_output=True, check=False)

    def _first_process(self) -> Process | None:
        if not self.is_running or self.record.qemu is None:
            return None
        pid = self.record.qemu.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return process.identify(int(children[0])) if children else None

    def network_is_up(self) -> bool:
        return self.is_running

    def power_cycle_if_hung(self) -> None:
        """Do nothing: there is no firmware that could hang."""


def new_record(name: str) -> Record:
    """Return the record of a machine with free ports. Firmware and memory have no effect."""
    return Record(
        name=name,
        version="1.0.0",
        firmware=qemu.Firmware.BIOS,
        accelerator=qemu.Accelerator.NSPAWN,
        memory_mib=512,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=1,
    )


def create(
    directory: Path,
    record: Record,
    emulator: Emulator,
    *,
    disk: Path,
    ssh_keys: Sequence[str],
    user_data: str,
    network: Network | None = None,
    address: str = "",
    root_filesystem: root_disk.FileSystem | None = None,
    root_size: int = root_disk.DEFAULT_SIZE,
) -> Machine:
    """Create the machine ``record`` in ``directory`` from the raw disk image ``disk``.

    In a ``network``, it gets a new address unless one is given. Its files are in a directory of
    the host, or on a ``root_filesystem`` of ``root_size`` bytes.
    """
    if network is not None:
        address = address or network.new_address()
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(
        prefix=f".{directory.name}-", dir=directory.parent
    ) as temporary:
        new = Path(temporary, "machine")
        new.mkdir(mode=0o700)
        for name in _DIRECTORIES:
            (new / node.ROOT / name).mkdir(parents=True)
        (new / "usr").mkdir()
        subprocess.run(["cp", "--sparse=always", str(disk), str(new / node.DISK)], check=True)
        _copy_boot_files(emulator, disk, new / node.BOOT)
        _write_files(new, address)
        if root_filesystem is not None:
            root_disk.create(new / root_disk.FILE, root_filesystem, root_size)
        # The machine's services must be able to read it, whatever the user's umask is.
        subprocess.run(["chmod", "-R", "go=rX", new / node.ROOT], check=True)
        (new / node.CLOUD_CONFIG).write_text(user_data)
        metadata = {"instance-id": record.name, "local-hostname": record.name}
        (new / node.METADATA).write_text(json.dumps({**metadata, "public-keys": list(ssh_keys)}))
        machine.save(new, record)
        new.rename(directory)
    created = Machine(directory, record)
    if network is not None:
        _connect(created, network, address)
    return created


def copy(original: Machine, name: str, metadata: Mapping[str, str], address: str = "") -> Machine:
    """Copy a stopped machine, and change these keys of its ``metadata``.

    In a network, the copy gets another MAC address, and a new IP address unless one is given.
    """
    directory = original.directory.with_name(name)
    subprocess.run(["cp", "-aT", "--sparse=always", original.directory, directory], check=True)
    record = replace(
        original.record,
        name=name,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
    )
    machine.save(directory, record)
    file = directory / node.METADATA
    file.write_text(json.dumps({**json.loads(file.read_text()), **metadata}))
    copied = Machine(directory, record)
    if original.network is not None:
        address = address or original.network.new_address()
        _write_files(directory, address)
        _connect(copied, original.network, address)
    return copied


def _write_files(directory: Path, address: str) -> None:
    for path, text in node.files(address).items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(text)


def _connect(guest: Machine, network: Network, address: str) -> None:
    guest.network = network
    guest.address = address
    network.forward(guest.record.ssh_port, address, SSH)
    network.forward(guest.record.application_port, address, APPLICATION)


def _copy_boot_files(emulator: Emulator, disk: Path, boot: Path) -> None:
    """Copy the files of the EFI system partition."""
    command = emulator.program("mcopy", "-s", "-n", "-i", f"{disk}@@{_ESP_OFFSET}", "::*")
    environment = {"MTOOLS_SKIP_CHECK": "1"}
    subprocess.run([*command, str(boot)], env=environment, check=True, capture_output=True)
