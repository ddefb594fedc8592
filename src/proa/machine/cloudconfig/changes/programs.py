"""Units, the owner's scripts, and the last steps of a boot."""

from __future__ import annotations

from typing import Literal

from proa.machine.cloudconfig.changes.base import BaseChange, FileChange, Stage, UnitChange
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.values import digest
from proa.wire.record import dataclass, field

WORKSPACE = "/var/lib/coreos-cloudinit"


@dataclass(frozen=True)
class MaskUnit(FileChange):
    """Mask a unit, or remove its mask and nothing else."""

    mask: bool = True

    def describe(self) -> str:
        return f"{'mask' if self.mask else 'unmask'} {self.path.rpartition('/')[2]}"

    @property
    def identity(self) -> str | None:
        return f"mask:{self.path}" if self.mask else None


@dataclass(frozen=True)
class EnableUnit(UnitChange):
    """Enable or disable a unit: in the network stage, if its file is downloaded."""

    runtime: bool = False
    stage: Stage = "local"
    enable: bool = True

    def describe(self) -> str:
        return f"{'enable' if self.enable else 'disable'} {self.name}"

    @property
    def identity(self) -> str | None:
        return None if self.runtime else f"enable:{self.name}"


@dataclass(frozen=True)
class CommandUnit(UnitChange):
    """Give a command to a unit, without waiting for it.

    With ``once`` only when the document changes: systemd planned this boot before it was applied.
    If one of ``files`` was just written, the unit is restarted.
    """

    command: str
    stage: Stage = "local"
    once: bool = False
    if_there: bool = False
    """The unit is one of other systems, which most machines lack."""
    files: tuple[str, ...] = ()
    starts_programs = True

    @property
    def identity(self) -> str | None:
        return f"command:{self.name}" if self.once else None

    def describe(self) -> str:
        return f"{self.command} {self.name}"


@dataclass(frozen=True)
class CommandUnits(BaseChange):
    """Give commands to units one after another. Each waits until the previous job has ended.

    The boot does not wait for them, because a unit may need others that start later.
    """

    commands: tuple[CommandUnit, ...]
    starts_programs = True

    def describe(self) -> str:
        sure = [command for command in self.commands if not command.if_there]
        return ", then ".join(command.describe() for command in sure or self.commands)

    @property
    def units(self) -> tuple[str, ...]:
        return tuple(command.name for command in self.commands)


Frequency = Literal["boot", "until reboot", "instance", "once"]
"""How often a script runs: at each boot, at each boot until it has rebooted or stopped the machine,
once per instance ID, or once in the life of the disk."""
ONCE = "once:"
"""Prefix of the identity of what is done once in the life of the disk, on whatever instance."""


@dataclass(frozen=True)
class RunScript(BaseChange):
    """Run a program of the owner, a script with ``#!`` or an executable, and wait for it.

    Its unit is ``proa-script@NAME.service``.
    """

    name: str
    content: bytes = field(repr=False)
    frequency: Frequency
    stage: Stage = "final"
    instance_id: str = ""
    starts_programs = True
    reversible = False
    can_rehearse = False

    @property
    def identity(self) -> str | None:
        if self.frequency == "boot":
            return None
        if self.frequency == "until reboot":  # a corrected script must run again
            return f"script:{self.name}:{digest(self.content)[:12]}"
        return f"{ONCE if self.frequency == 'once' else ''}script:{self.name}"

    @property
    def only_once(self) -> bool:
        return self.frequency != "boot"

    def describe(self) -> str:
        return f"script {printable(self.name, 200)}"


@dataclass(frozen=True)
class StartScript(BaseChange):
    """Start a script once the network is up, as `coreos-cloudinit` does, without waiting for it."""

    content: bytes = field(repr=False)
    workspace: str = WORKSPACE
    starts_programs = True
    reversible = False
    can_rehearse = False

    @property
    def name(self) -> str:
        """The same for the same script. The original uses random names."""
        return digest(self.content)[:12]

    @property
    def path(self) -> str:
        return f"{self.workspace}/scripts/{self.name}"

    @property
    def unit(self) -> str:
        return f"coreos-cloudinit-{self.name}.service"

    @property
    def paths(self) -> tuple[str, ...]:
        return (self.path,)

    def describe(self) -> str:
        return f"script {self.unit}"


@dataclass(frozen=True)
class SeedRandom(BaseChange):
    """Add these bytes to the kernel's entropy pool."""

    data: bytes = field(repr=False)
    identity = "random_seed"
    only_once = True
    reversible = False
    can_rehearse = False

    def describe(self) -> str:
        return "random seed"


@dataclass(frozen=True)
class Home:
    """The URL that gets a request once the machine is up, and the fields of the request."""

    url: str = field(repr=False)
    post: tuple[str, ...]
    tries: int = 10


@dataclass(frozen=True)
class PhoneHome(BaseChange):
    home: Home
    instance_id: str = ""
    identity = "phone_home"
    stage = "final"
    only_once = True
    reversible = False
    can_rehearse = False

    @property
    def has_password(self) -> bool:
        return "@" in self.home.url

    def describe(self) -> str:
        return "phone home"


@dataclass(frozen=True)
class PrintMessage(BaseChange):
    """Print the final message, with cloud-init's variables filled in."""

    text: str
    stage = "final"
    can_rehearse = False

    def describe(self) -> str:
        return "final message"


@dataclass(frozen=True)
class Power:
    """``mode`` is halt, poweroff or reboot. ``delay`` is for shutdown(8): now, or +minutes."""

    mode: str
    delay: str = "now"
    message: str = ""
    condition: bytes | None = field(default=None, repr=False)
    """A shell script. The state changes if its exit status is 0."""


@dataclass(frozen=True)
class ChangePower(BaseChange):
    power: Power
    instance_id: str = ""
    identity = "power_state"
    starts_programs = True
    stage = "final"
    only_once = True
    reversible = False
    can_rehearse = False

    def describe(self) -> str:
        return f"{self.power.mode} ({self.power.delay})"
