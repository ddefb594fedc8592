"""The changes that a cloud-config can ask for. Nothing here touches a machine.

A plan is a tuple of changes. Each kind is a class that describes itself; the function in ``apply/``
that makes the change is named by ``applied_by``. Where a key stands for one change, its module in
``keys/`` defines the class.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Literal

from proa.machine.cloudconfig.document.parse import printable
from proa.machine.cloudconfig.document.values import digest, shown_url
from proa.machine.system.record import dataclass, field, fields, is_dataclass

if TYPE_CHECKING:  # a boot loads only the keys that its document has
    from proa.machine.cloudconfig.document.resource import Resource
    from proa.machine.cloudconfig.keys.disks import MountLine
    from proa.machine.cloudconfig.keys.ending import Home, Power
    from proa.machine.cloudconfig.keys.users import User

UPDATE_CONF = "/etc/coreos/update.conf"
ENVIRONMENT = "/etc/environment"
SUDOERS = "/etc/sudoers.d/90-proa-cloud-config"
SSHD = "/etc/ssh/sshd_config.d/05-proa-cloud-config.conf"
"""sshd uses the first value that it reads: this file comes before the image's ~proa.conf."""
CLUSTER_CONF = "/etc/proa/cluster.conf"
CLUSTER_SERVICE = "proa-cluster.service"
DOCKER_CONF = "/etc/docker/daemon.json"
NAMES_ADDRESS = "169.254.53.1"
"""Where containers reach systemd-resolved (proa-names.service)."""
WORKSPACE = "/var/lib/coreos-cloudinit"

Stage = Literal["local", "network", "final"]
"""When a change is made: before the network is up, once it is online, or after multi-user.target
was reached."""


class Change:
    """One change to a machine."""

    applied_by = ""
    """The function that makes the change: ``module.function`` in ``apply/``."""
    reversible = True
    """Whether a trial (``proactl config apply``) can undo all of it."""
    can_rehearse = True
    """Whether it can be tried out on a copy of the files that it writes."""
    starts_programs = False
    """Whether systemd and other services must first read the files that were written."""
    erases = False
    """Whether making it again could destroy data."""
    formerly = ("", "")
    """The class and field that contained this record in earlier releases. Machines have stored
    fingerprints with these names. With others, an update or a rollback would repeat the change,
    even one that formats a disk."""

    title = ""
    """Describes the change. ``{0}`` is the change itself, as in :meth:`str.format`."""
    key = ""
    """The format of :attr:`identity`. Empty if each boot makes the change."""

    def describe(self) -> str:
        """Return one line for people. It never contains a password, a key or a file's content."""
        return printable(self.title.format(self), 300)

    @property
    def identity(self) -> str | None:
        """Identifies the change at later boots; ``None`` if each boot makes it."""
        return self.key.format(self) or None

    @property
    def stage(self) -> Stage:
        return "local"

    @property
    def paths(self) -> tuple[str, ...]:
        """The files that it may write."""
        return ()

    @property
    def units(self) -> tuple[str, ...]:
        """The units whose state it may change."""
        return ()

    @property
    def only_once(self) -> bool:
        """Return True if it is made once per identity, even if the document changes."""
        return False

    @property
    def has_password(self) -> bool:
        """Return True if it contains a password in plain text, including one in a URL."""
        return False


@dataclass(frozen=True)
class FileChange(Change):
    """A change to one file."""

    path: str

    @property
    def paths(self) -> tuple[str, ...]:
        return (self.path,)


@dataclass(frozen=True)
class UnitChange(Change):
    """A change to one unit."""

    name: str

    @property
    def units(self) -> tuple[str, ...]:
        return (self.name,)


# Names, accounts and access.


@dataclass(frozen=True)
class SetHostname(Change):
    name: str
    applied_by = "placing.set_hostname"
    title = "hostname {0.name}"
    key = "hostname"
    paths = ("/etc/hostname",)


@dataclass(frozen=True)
class SetHosts(Change):
    """Write /etc/hosts. An empty name stands for the machine's current hostname."""

    form: Literal["localhost", "template"]
    name: str
    fqdn: str
    applied_by = "placing.set_hosts"
    title = "file /etc/hosts"
    key = "hosts"
    paths = ("/etc/hosts", "/etc/hostname")


ACCOUNT_FILES = (
    *("/etc/passwd", "/etc/group", "/etc/shadow", "/etc/gshadow", "/etc/subuid", "/etc/subgid"),
)


@dataclass(frozen=True)
class EnsureGroup(Change):
    """Create the group if it is missing, or add members to it. Existing members stay."""

    name: str
    gid: int | None = None
    system: bool = False
    members: tuple[str, ...] = ()
    applied_by = "accounts.ensure_group"
    paths = ACCOUNT_FILES

    def describe(self) -> str:
        if self.members:
            return f"members of group {self.name} ({len(self.members)})"
        return f"group {self.name}"

    @property
    def identity(self) -> str:
        return f"{'members' if self.members else 'group'}:{self.name}"


@dataclass(frozen=True)
class EnsureUser(Change):
    """Create the user. If it exists, set only its password and groups."""

    user: User
    applied_by = "accounts.ensure_user"
    title = "user {0.user.name}"
    key = "user:{0.user.name}"
    paths = ACCOUNT_FILES

    @property
    def has_password(self) -> bool:
        return self.user.plain_text_passwd is not None


@dataclass(frozen=True)
class AuthorizeKeys(Change):
    """Set the SSH keys in our section of ``~/.ssh/authorized_keys``.

    With ``keep``, keys that are already there stay: the document that listed them could not be
    read, and a typo must not lock its author out. ``part`` names a section other than the boot's,
    for `coreos-cloudinit -ssh-key-name`.
    """

    user: str
    keys: tuple[str, ...] = field(repr=False)
    keep: bool = False
    part: str = ""
    applied_by = "authorized.authorize"

    def describe(self) -> str:
        return f"SSH keys of {self.user} ({len(self.keys)})"

    @property
    def identity(self) -> str:
        return f"part:{self.part}:{self.user}" if self.part else f"keys:{self.user}"


@dataclass(frozen=True)
class ImportKeys(Change):
    """Set the SSH keys that others publish (``gh:``, ``lp:`` or a URL), in their own section.

    With ``keep``, keys that are already there stay.
    """

    user: str
    sources: tuple[str, ...] = field(repr=False)
    keep: bool = False
    applied_by = "authorized.import_keys"
    key = "import:{0.user}"

    def describe(self) -> str:
        sources = ", ".join(map(shown_url, self.sources)) or "nowhere"
        return f"SSH keys of {self.user} from {sources}"

    @property
    def stage(self) -> Stage:
        return "network" if self.sources else "local"

    @property
    def has_password(self) -> bool:
        return any("@" in source for source in self.sources)


@dataclass(frozen=True)
class DeleteHostKeys(Change):
    """Delete the host keys once: those of the disk that this machine was copied from."""

    applied_by = "hostkeys.delete"
    title = "delete the old host keys"
    key = "host-keys:deleted"
    reversible = False


@dataclass(frozen=True)
class MakeHostKey(Change):
    """Create a host key of this type if there is none."""

    kind: str
    applied_by = "hostkeys.make"
    title = "host key {0.kind}"
    reversible = False


@dataclass(frozen=True)
class PrintHostKeys(Change):
    """Print the public host keys on the console, where the cloud's owner can read them."""

    applied_by = "hostkeys.print_all"
    title = "print the host keys"
    key = "host-keys:told"
    stage = "final"  # sshd's own keys exist by then
    can_rehearse = False


# Files.

_TITLES = {
    SUDOERS: "sudo rules",
    SSHD: "sshd settings",
    UPDATE_CONF: "update settings",
    CLUSTER_CONF: "cluster settings",
    ENVIRONMENT: "environment",
}


@dataclass(frozen=True)
class WriteFile(FileChange):
    """Write a file, or append to it.

    A ``mode`` or ``owner`` of ``None`` keeps that of the file that is appended to. The content
    comes from ``source`` if there is one; ``content`` is then the fallback if the download fails.
    """

    content: bytes = field(repr=False, default=b"")
    mode: int | None = 0o644
    owner: str | None = "root:root"
    defer: bool = False
    append: bool = False
    overwrite: bool = True
    """Whether a file with other content, that no earlier boot wrote, may be replaced."""
    source: Resource | None = None
    check: tuple[str, ...] = ()
    """A program that must accept the content on its standard input."""
    applied_by = "placing.write_file"

    def describe(self) -> str:
        if self.path in _TITLES:
            return _TITLES[self.path]
        action = "append to" if self.append and self.content else "file"
        origin = f" from {shown_url(self.source.url)}" if self.source else ""
        return f"{action} {printable(self.path, 200)}{origin}"

    @property
    def identity(self) -> str:
        if self.append:  # a file may be appended to more than once
            origin = self.source.url.encode() if self.source else self.content
            return f"append:{self.path}:{digest(origin)[:16]}"
        if self.source:
            return f"fetch:{self.path}"
        return f"{'deferred' if self.defer else 'file'}:{self.path}"

    @property
    def stage(self) -> Stage:
        return "final" if self.defer else "network" if self.source else "local"

    @property
    def has_password(self) -> bool:
        return self.source is not None and (bool(self.source.headers) or "@" in self.source.url)


@dataclass(frozen=True)
class RemoveFile(FileChange):
    """Remove a file that an earlier document asked for."""

    applied_by = "placing.remove_file"
    key = "file:{0.path}"

    def describe(self) -> str:
        return f"remove {_TITLES.get(self.path) or printable(self.path, 200)}"


@dataclass(frozen=True)
class SetVariables(FileChange):
    """Set ``KEY=value`` lines of a file and leave its other lines as they are."""

    variables: tuple[tuple[str, str], ...]
    applied_by = "placing.set_variables"
    key = "variables:{0.path}"

    def describe(self) -> str:
        names = ", ".join(name for name, _ in self.variables)
        return f"{_TITLES.get(self.path, self.path)} {names}"


# Units.


@dataclass(frozen=True)
class MaskUnit(FileChange):
    """Mask a unit, or remove its mask and nothing else."""

    mask: bool = True
    applied_by = "units.mask"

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
    applied_by = "units.enable"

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
    """Skip a unit that this version of the system does not have."""
    files: tuple[str, ...] = ()
    applied_by = "units.command"
    title = "{0.command} {0.name}"
    starts_programs = True

    @property
    def identity(self) -> str | None:
        return f"command:{self.name}" if self.once else None


@dataclass(frozen=True)
class CommandUnits(Change):
    """Give commands to units one after another. Each waits until the previous job has ended.

    The boot does not wait for them, because a unit may need others that start later.
    """

    commands: tuple[CommandUnit, ...]
    applied_by = "units.command_all"
    starts_programs = True

    def describe(self) -> str:
        sure = [command for command in self.commands if not command.if_there]
        return ", then ".join(command.describe() for command in sure or self.commands)

    @property
    def units(self) -> tuple[str, ...]:
        return tuple(command.name for command in self.commands)


# Programs of the owner.

Frequency = Literal["boot", "instance", "once"]
"""How often a script runs: at each boot, once per instance ID, or once in the life of the disk."""

ONCE = "once:"
"""Prefix of the identity of what is done once in the life of the disk, on whatever instance."""


@dataclass(frozen=True)
class RunScript(Change):
    """Run a program of the owner, a script with ``#!`` or an executable, and wait for it.

    Its unit is ``proa-script@NAME.service``.
    """

    name: str
    content: bytes = field(repr=False)
    frequency: Frequency
    stage: Stage = "final"
    instance_id: str = ""
    applied_by = "scripts.run"
    title = "script {0.name}"
    starts_programs = True
    reversible = False
    can_rehearse = False

    @property
    def identity(self) -> str | None:
        if self.frequency == "boot":
            return None
        return f"{ONCE if self.frequency == 'once' else ''}script:{self.name}"

    @property
    def only_once(self) -> bool:
        return self.frequency != "boot"


@dataclass(frozen=True)
class StartScript(Change):
    """Start a script once the network is up, as `coreos-cloudinit` does, without waiting for it."""

    content: bytes = field(repr=False)
    workspace: str = WORKSPACE
    applied_by = "scripts.start"
    title = "script {0.unit}"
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


@dataclass(frozen=True)
class SeedRandom(Change):
    """Add these bytes to the kernel's entropy pool."""

    data: bytes = field(repr=False)
    applied_by = "ending.seed_random"
    title = "random seed"
    key = "random_seed"
    only_once = True
    reversible = False
    can_rehearse = False


# Disks.


@dataclass(frozen=True)
class SetMounts(Change):
    """Write our section of /etc/fstab."""

    lines: tuple[MountLine, ...]
    applied_by = "mounting.set_mounts"
    key = "mounts"
    paths = ("/etc/fstab",)

    def describe(self) -> str:
        return f"mounts in /etc/fstab ({len(self.lines)})"


# The end of the boot.


@dataclass(frozen=True)
class PhoneHome(Change):
    home: Home
    instance_id: str = ""
    applied_by = "ending.phone_home"
    title = "phone home"
    key = "phone_home"
    stage = "final"
    only_once = True
    reversible = False
    can_rehearse = False

    @property
    def has_password(self) -> bool:
        return "@" in self.home.url


@dataclass(frozen=True)
class PrintMessage(Change):
    """Print the final message, with cloud-init's variables filled in."""

    text: str
    applied_by = "ending.print_message"
    title = "final message"
    stage = "final"
    can_rehearse = False


@dataclass(frozen=True)
class ChangePower(Change):
    power: Power
    instance_id: str = ""
    applied_by = "ending.change_power"
    title = "{0.power.mode} ({0.power.delay})"
    key = "power_state"
    stage = "final"
    only_once = True
    reversible = False
    can_rehearse = False


# What earlier boots did.


def grants_access(identity: str) -> bool:
    """Return whether a change with this identity gives someone access or privileges.

    These are taken away when the document no longer lists them, and on a copy of the disk.
    """
    return identity in (f"file:{SUDOERS}", f"file:{SSHD}") or identity.startswith(
        ("keys:", "import:")
    )


def fingerprint(change: Change, like: str = "") -> str:
    """Return a digest of the change, to see at a later boot whether it is still the same.

    To compare it with an earlier fingerprint, pass that as ``like``: it may have a salt. What
    contains a password gets a slow and salted digest, because fingerprints are kept on disk.
    """
    values = values_of(change)
    if change.formerly[0]:
        outer, name = change.formerly
        values = (outer, (name, values))
    return fingerprint_of(values, salted=change.has_password, like=like)


def fingerprint_of(values: Any, *, salted: bool, like: str) -> str:
    """Return the fingerprint of a change with these values."""
    content = repr(values).encode()
    if not salted:
        return digest(content)
    salt = like.partition(":")[0] if ":" in like else os.urandom(8).hex()
    import hashlib  # few documents contain a password

    # RFC 7914; 8 MiB and some 20 ms.
    return f"{salt}:{hashlib.scrypt(content, salt=salt.encode(), n=8192, r=8, p=1).hex()}"


def values_of(obj: Any) -> Any:
    """Return the values of a dataclass with their names, recursively, without the defaults.

    So a new field in a later version of Proa does not change the fingerprint, and an update does
    not undo what an owner edited.
    """
    if is_dataclass(obj):
        values = ((f.name, getattr(obj, f.name), f.default) for f in fields(obj))
        changed = ((name, values_of(value)) for name, value, default in values if value != default)
        return (type(obj).__name__, *changed)
    return tuple(values_of(item) for item in obj) if isinstance(obj, tuple) else obj
