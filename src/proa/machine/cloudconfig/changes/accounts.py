"""Users, groups, passwords and SSH keys."""

from __future__ import annotations

from proa.machine.cloudconfig.changes.base import BaseChange, Stage
from proa.machine.cloudconfig.document.values import shown_url
from proa.wire.record import dataclass, field, replace

ACCOUNT_FILES = (
    *("/etc/passwd", "/etc/group", "/etc/shadow", "/etc/gshadow", "/etc/subuid", "/etc/subgid"),
)


@dataclass(frozen=True)
class EnsureGroup(BaseChange):
    """Create the group if it is missing, or add members to it. Existing members stay."""

    name: str
    gid: int | None = None
    system: bool = False
    members: tuple[str, ...] = ()
    paths = ACCOUNT_FILES

    def describe(self) -> str:
        if self.members:
            return f"members of group {self.name} ({len(self.members)})"
        return f"group {self.name}"

    @property
    def identity(self) -> str:
        return f"{'members' if self.members else 'group'}:{self.name}"


@dataclass(frozen=True)
class User:
    name: str
    passwd: str | None = field(default=None, repr=False)
    ssh_authorized_keys: tuple[str, ...] = field(default=(), repr=False)
    gecos: str | None = None
    homedir: str | None = None
    primary_group: str | None = None
    groups: tuple[str, ...] = ()
    shell: str | None = None
    no_create_home: bool = False
    no_user_group: bool = False
    no_log_init: bool = False
    system: bool = False
    uid: int | None = None
    expiredate: str | None = None
    inactive: int | None = None
    """Days from the expiry of the password until the account is disabled; -1 for never."""
    lock_passwd: bool | None = None
    create_groups: bool = True
    plain_text_passwd: str | None = field(default=None, repr=False)
    sudo: tuple[str, ...] = ()
    ssh_import: tuple[str, ...] = field(default=(), repr=False)
    ssh_redirect_user: bool = False

    @property
    def account(self) -> User:
        """Return the user without keys and sudo rules, whose changes must not reset a password."""
        return replace(
            self, ssh_authorized_keys=(), sudo=(), ssh_import=(), ssh_redirect_user=False
        )


@dataclass(frozen=True)
class EnsureUser(BaseChange):
    """Create the user. If it exists, set only its password, groups and expiry date."""

    user: User
    paths = ACCOUNT_FILES

    @property
    def has_password(self) -> bool:
        return self.user.plain_text_passwd is not None

    def describe(self) -> str:
        return f"user {self.user.name}"

    @property
    def identity(self) -> str:
        return f"user:{self.user.name}"


@dataclass(frozen=True)
class Password(BaseChange):
    user: str
    kind: str
    """``hash``, ``text`` or ``random``."""
    text: str = field(default="", repr=False)
    expire: bool = True
    """Whether the user has to choose a new one at the next login."""
    formerly = ("SetPassword", "password")
    paths = ACCOUNT_FILES

    @property
    def has_password(self) -> bool:
        return self.kind == "text"

    def describe(self) -> str:
        return f"password of {self.user}"

    @property
    def identity(self) -> str:
        return f"password:{self.user}"


@dataclass(frozen=True)
class RevokePassword(BaseChange):
    """Remove a password that was meant for another user, if an earlier boot has set it."""

    password: Password
    paths = ACCOUNT_FILES

    @property
    def has_password(self) -> bool:
        return self.password.has_password

    def describe(self) -> str:
        return f"remove another user's password from {self.password.user}"


@dataclass(frozen=True)
class AuthorizeKeys(BaseChange):
    """Set the SSH keys in our section of ``~/.ssh/authorized_keys``.

    With ``keep``, keys that are already there stay: the document that listed them could not be
    read, and a typo must not lock its author out. ``part`` names a section other than the boot's,
    for `coreos-cloudinit -ssh-key-name`.
    """

    user: str
    keys: tuple[str, ...] = field(repr=False)
    keep: bool = False
    part: str = ""
    tolerated: tuple[str, ...] = field(default=(), repr=False)
    """Keys that stay if they are there, but are not added."""
    revoked: tuple[str, ...] = field(default=(), repr=False)
    """Keys that do not stay despite ``keep``, whatever their options and comments."""

    def describe(self) -> str:
        return f"SSH keys of {self.user} ({len(self.keys)})"

    @property
    def identity(self) -> str:
        return f"part:{self.part}:{self.user}" if self.part else f"keys:{self.user}"


@dataclass(frozen=True)
class ImportKeys(BaseChange):
    """Set the SSH keys that others publish (``gh:``, ``lp:`` or a URL), in their own section.

    With ``keep``, keys that are already there stay.
    """

    user: str
    sources: tuple[str, ...] = field(repr=False)
    keep: bool = False

    def describe(self) -> str:
        sources = ", ".join(map(shown_url, self.sources)) or "nowhere"
        return f"SSH keys of {self.user} from {sources}"

    @property
    def stage(self) -> Stage:
        return "network" if self.sources else "local"

    @property
    def has_password(self) -> bool:
        return any("@" in source for source in self.sources)

    @property
    def identity(self) -> str:
        return f"import:{self.user}"


def host_key_path(kind: str, end: str = "") -> str:
    return f"/etc/ssh/ssh_host_{kind}_key{end}"


@dataclass(frozen=True)
class DeleteHostKeys(BaseChange):
    """Delete the host keys once: those of the disk that this machine was copied from."""

    identity = "host-keys:deleted"
    reversible = False

    def describe(self) -> str:
        return "delete the old host keys"


@dataclass(frozen=True)
class MakeHostKey(BaseChange):
    """Create a host key of this type if there is none."""

    kind: str
    reversible = False

    def describe(self) -> str:
        return f"host key {self.kind}"


@dataclass(frozen=True)
class PrintHostKeys(BaseChange):
    """Print the public host keys on the console, where the cloud's owner can read them."""

    identity = "host-keys:told"
    stage = "final"  # sshd's own keys exist by then
    can_rehearse = False

    def describe(self) -> str:
        return "print the host keys"
