"""Create and control Proa machines in QEMU.

Each machine has a directory:

    machine.json   settings and processes (:class:`Record`)
    disk.qcow2     its disk
    vars.qcow2     its UEFI variables
    config.iso     its config drive
    serial.log     all output of its serial port
    console.sock   its serial console
    qmp.sock       QEMU's control socket
    tpm/           the state of its TPM, if it has one

To remove a stopped machine, delete its directory.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import re
import secrets
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from proa.testbed import process
from proa.testbed.machines import configdrive, qemu, qmp, tpm
from proa.testbed.machines.clock import MachineClock
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Accelerator, Firmware, Hardware
from proa.testbed.machines.shell import USER, Shell, ShellError
from proa.testbed.process import Process
from proa.wire.architecture import HOST
from proa.wire.errors import UserError

DISK_SIZE = "8G"
RECORD = "machine.json"

# Guest ports that are forwarded from the host: SSH, and one for an application.
SSH = 22
APPLICATION = 8080

# os/init.c prints this when it cannot start systemd.
FAILED_BOOT = "cannot start this system"

# The kernel's last message before a reboot, also after a panic. Firmware output should follow
# within seconds.
_REBOOTING = ("reboot: Restarting system", "Rebooting in 10 seconds..")
_FIRMWARE_TIMEOUT = 60.0

# The kernel prints this again and again if the emulated processor has lost its timer.
_STALLED = "kthread timer wakeup didn't happen"

# Colours and cursor movements (ECMA-48 control sequences).
CONTROL = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\))")


_PORTS = range(20000, 30000)  # below net.ipv4.ip_local_port_range


class WaitTimedOut(UserError):
    """A running machine has not reached a state in time."""


@dataclass(frozen=True)
class Record:
    """The content of ``machine.json``.

    ``qemu`` and ``server`` are the processes of QEMU and of the update server, or None when they
    are stopped. The update server listens on the host's port ``server_port``.
    """

    name: str
    version: str
    firmware: Firmware
    accelerator: Accelerator
    memory_mib: int
    ssh_port: int
    application_port: int
    server_port: int
    qemu: Process | None = None
    server: Process | None = None
    started: float | None = None
    architecture: str = HOST.name


def create(
    directory: Path,
    record: Record,
    emulator: Emulator,
    *,
    disk: Path,
    ssh_keys: list[str],
    user_data: str,
) -> Machine:
    """Create the machine ``record`` in ``directory`` from a copy of the raw disk image ``disk``.

    ``directory`` appears only when the machine is complete.
    """
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(
        prefix=f".{directory.name}-", dir=directory.parent
    ) as temporary:
        new = Path(temporary, "machine")
        new.mkdir(mode=0o700)
        convert(emulator, disk, new / qemu.DISK)
        qemu_img(emulator, "resize", "-q", str(new / qemu.DISK), DISK_SIZE)
        if record.firmware is not Firmware.BIOS:
            convert(emulator, emulator.uefi_variables, new / qemu.VARS)
        configdrive.write(
            new / qemu.CONFIG_DRIVE, name=record.name, ssh_keys=ssh_keys, user_data=user_data
        )
        save(new, record)
        new.rename(directory)
    return Machine(directory, record)


def load(directory: Path) -> Machine | None:
    """Return the machine in ``directory``, or None if there is none."""
    try:
        document = json.loads((directory / RECORD).read_text())
    except FileNotFoundError:
        return None
    try:
        for member in ("qemu", "server"):
            if document[member] is not None:
                document[member] = Process(**document[member])
        document["firmware"] = Firmware(document["firmware"])
        document["accelerator"] = Accelerator(document["accelerator"])
        return Machine(directory, Record(**document))
    except (KeyError, TypeError, ValueError):
        raise UserError(
            f"{directory / RECORD} was written by another version of proa",
            hint=f"stop its QEMU process if it is still running, then delete {directory}",
        ) from None


class Machine:
    """An existing machine, running or stopped."""

    def __init__(self, directory: Path, record: Record) -> None:
        self.directory = directory
        self.record = record
        self.power_cycles = 0
        self.tap: qemu.Tap | None = None
        """Its interface on a bridge. Without one, it has QEMU's user network."""
        self._restart: Callable[[], None] | None = None
        self._powered_on = 0
        self._clock = MachineClock()

    # --- settings ---

    @property
    def is_running(self) -> bool:
        return self.record.qemu is not None and process.is_running(self.record.qemu)

    @property
    def hardware(self) -> Hardware:
        return Hardware(
            firmware=self.record.firmware,
            accelerator=self.record.accelerator,
            memory_mib=self.record.memory_mib,
            forwards={
                self.record.ssh_port: SSH,
                self.record.application_port: APPLICATION,
            },
            # Log in core on the serial console without a password: anyone who can open that socket
            # can also read the machine's disk.
            credentials={"agetty.autologin": "core", "login.noauth": "yes"},
            tap=self.tap,
        )

    def remember(self, **changes: object) -> None:
        """Change fields of the record, also in ``machine.json``."""
        self.record = dataclasses.replace(self.record, **changes)  # type: ignore[arg-type]
        save(self.directory, self.record)

    # --- power ---

    def start(
        self, emulator: Emulator, *, die_with_parent: bool, snapshot: str | None = None
    ) -> None:
        """Power on the machine. With ``die_with_parent`` it stops when this process ends."""
        self._restart = functools.partial(self.start, emulator, die_with_parent=die_with_parent)
        self._powered_on = self.serial_size()
        if self.hardware.tpm:
            tpm.start(emulator, self.directory, die_with_parent=die_with_parent)
        started = process.start(
            qemu.command(emulator, self.hardware, snapshot=snapshot),
            directory=self.directory,
            log=self.directory / "qemu.log",
            die_with_parent=die_with_parent,
        )
        with process.stopped_on_error(started):
            end = time.monotonic() + 60
            while not self._qmp_answers():
                ended = not process.is_running(started)
                if ended or time.monotonic() > end:
                    raise UserError(
                        f"QEMU {'ended at once' if ended else 'did not answer within 60 s'}:\n"
                        + _tail(self.directory / "qemu.log"),
                        hint="if a port is in use, run `proa down` or stop the other program",
                    )
                time.sleep(0.05)
            self.remember(qemu=started, started=time.time())

    def cut_power(self) -> None:
        """Cut the power: kill QEMU without shutting down the guest."""
        if self.record.qemu is not None:
            process.stop(self.record.qemu, grace=0)
            self.remember(qemu=None, started=None)
        tpm.stop(self.directory)
        for name in (qemu.CONSOLE, qemu.QMP):
            (self.directory / name).unlink(missing_ok=True)

    def power_cycle_if_hung(self) -> None:
        """Power-cycle the machine if it hangs while it boots.

        This happens under emulation: in the firmware after a reboot, which does not use up one of
        the tries of a new version, and rarely in the kernel. ``power_cycles`` counts how often it
        was necessary.
        """
        log = self.directory / qemu.SERIAL_LOG
        if self._restart is None or not self.is_running or not log.exists():
            return
        last = self.serial_since(max(self._powered_on, self.serial_size() - 4000))
        if last.count(_STALLED) < 3:
            # The log of a machine that was just powered on may still end with its previous boot.
            since = max(log.stat().st_mtime, self.record.started or 0)
            # Ignore control sequences: the firmware may clear the screen and then hang.
            is_silent = time.time() - since >= _FIRMWARE_TIMEOUT
            if not is_silent or not CONTROL.sub("", last).rstrip().endswith(_REBOOTING):
                return
        self.power_cycles += 1
        self.cut_power()
        self._restart()

    def remove(self) -> None:
        """Stop the machine and its update server, and delete its directory."""
        self.cut_power()
        if self.record.server is not None:
            process.stop(self.record.server)
        shutil.rmtree(self.directory)

    def _qmp_answers(self) -> bool:
        try:
            return bool(qmp.execute(self.directory / qemu.QMP, "query-status", timeout=30))
        except (OSError, qmp.QmpError, ValueError):
            return False

    # --- snapshots ---

    def save_snapshot(self, name: str) -> None:
        """Save memory, disk and firmware variables as ``name``. The guest keeps running."""
        self._snapshot_command(f"savevm {name}")

    def load_snapshot(self, name: str) -> None:
        """Restore the snapshot ``name``, including the guest's clock."""
        self._snapshot_command(f"loadvm {name}")

    def _snapshot_command(self, command: str) -> None:
        if answer := qmp.monitor(self.directory / qemu.QMP, command):
            raise UserError(f"{command} on machine {self.record.name}: {answer}")

    # --- serial log and SSH ---

    def serial_size(self) -> int:
        """Return the length of the serial log in bytes, as a mark for :meth:`serial_since`."""
        log = self.directory / qemu.SERIAL_LOG
        return log.stat().st_size if log.exists() else 0

    def serial_since(self, mark: int = 0) -> str:
        """Return the serial log from byte ``mark`` on."""
        log = self.directory / qemu.SERIAL_LOG
        if not log.exists():
            return ""
        with log.open("rb") as file:
            file.seek(mark)
            # Firmware shows progress on one line, after a carriage return.
            return re.sub("\r+\n?", "\n", file.read().decode(errors="replace"))

    def shell(self, key: Path, user: str = USER) -> Shell:
        port = self.record.ssh_port
        return Shell(self.directory, key, port, self.network_is_up, user=user)

    def network_is_up(self) -> bool:
        """Return whether the guest has configured its network card.

        Don't connect earlier: QEMU queues such connections, even those that the host has closed,
        and opens them all when the guest's network comes up. They keep sshd busy, or it penalizes
        them.
        """
        try:
            (card,) = qmp.execute(self.directory / qemu.QMP, "query-rx-filter")
        except (OSError, qmp.QmpError):
            return False
        return bool(card["multicast-table"])

    def seconds(self) -> float:
        """Return the time for timeouts. It stands still while the host has no processor free."""
        return self._clock.read(self.record.qemu.pid if self.record.qemu else None)

    def wait_until[T](
        self,
        shell: Shell,
        probe: Callable[[Shell], T | None],
        *,
        what: str,
        timeout: float,
        pause: float = 0.5,
    ) -> T:
        """Call ``probe`` until it returns a result, which is not None. The machine may reboot.

        Raises :class:`WaitTimedOut` after ``timeout`` seconds, and :class:`UserError` if QEMU ends.
        """
        end = self.seconds() + timeout
        last = ""
        while self.seconds() < end:
            if not self.is_running:
                is_nspawn = self.record.accelerator is Accelerator.NSPAWN
                raise UserError(
                    f"machine {self.record.name} stopped while waiting for {what}:\n"
                    + _tail(self.directory / (qemu.SERIAL_LOG if is_nspawn else "qemu.log"))
                )
            try:
                result = probe(shell)
                if result is not None:
                    return result
                last = "SSH works"
            except ShellError as error:
                if not error.is_connection:
                    raise
                last = error.output
            self.power_cycle_if_hung()
            time.sleep(pause)
        message = f"machine {self.record.name}: no {what} within {timeout:.0f} s ({last})"
        raise WaitTimedOut(message)


def boot_id(shell: Shell) -> str:
    """Return the ID of the machine's current boot. It changes with every reboot."""
    return shell.run("cat /proc/sys/kernel/random/boot_id", timeout=30)


def port_in_use(port: int) -> bool:
    """Return whether a program uses this TCP port on the loopback interface."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return True
    return False


def free_port() -> int:
    """Return a free TCP port on the loopback interface, and reserve it until this process ends.

    The kernel does not assign these ports by itself, and other Proa processes skip reserved ones.
    """
    for _ in range(1000):
        port = secrets.choice(_PORTS)
        with socket.socket(socket.AF_UNIX) as reservation, contextlib.suppress(OSError):
            reservation.bind(f"\0proa-port-{port}")
            if not port_in_use(port):
                reservation.detach()
                return port
    raise UserError(f"found no free TCP port between {_PORTS[0]} and {_PORTS[-1]} on 127.0.0.1")


def save(directory: Path, record: Record) -> None:
    """Write ``machine.json``."""
    document = dataclasses.asdict(record)
    if record.architecture == HOST.name:  # earlier versions of proa reject the key
        del document["architecture"]
    text = json.dumps(document, indent=1) + "\n"
    new = directory / (RECORD + ".new")
    new.write_text(text)
    new.rename(directory / RECORD)


def _tail(path: Path, lines: int = 5) -> str:
    try:
        return "\n".join(path.read_text(errors="replace").splitlines()[-lines:])
    except OSError:
        return "(no output)"


def convert(emulator: Emulator, raw: Path, target: Path) -> None:
    """Copy a raw image to a qcow2 file."""
    qemu_img(emulator, "convert", "-q", "-f", "raw", "-O", "qcow2", str(raw), str(target))


def qemu_img(emulator: Emulator, *arguments: str) -> None:
    command = emulator.img(*arguments)
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise UserError(f"qemu-img {arguments[0]} failed: {result.stderr.strip()}")
