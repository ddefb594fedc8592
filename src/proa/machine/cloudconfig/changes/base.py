"""The interface that all changes share."""

from __future__ import annotations

from typing import Literal

from proa.wire.record import dataclass

Stage = Literal["local", "network", "final"]
"""When a change is made: before the network is up, once it is online, or after multi-user.target
was reached."""


class BaseChange:
    """One change to a machine."""

    reversible = True
    """Whether a trial (``proactl config apply``) can undo all of it."""
    can_rehearse = True
    """Whether it can be tried out on a copy of the files that it writes."""
    starts_programs = False
    """Whether it may run a program of the owner, which needs all earlier changes in effect."""
    erases = False
    """Whether making it again could destroy data."""
    formerly = ("", "")
    """The class and field that contained this record in earlier releases. Machines have stored
    fingerprints with these names. With others, an update or a rollback would repeat the change,
    even one that formats a disk."""

    def describe(self) -> str:
        """Return one line for people. It never contains a password, a key or a file's content."""
        raise NotImplementedError

    @property
    def identity(self) -> str | None:
        """Identifies the change at later boots; ``None`` if each boot makes it."""
        return None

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
class FileChange(BaseChange):
    """A change to one file."""

    path: str

    @property
    def paths(self) -> tuple[str, ...]:
        return (self.path,)


@dataclass(frozen=True)
class UnitChange(BaseChange):
    """A change to one unit."""

    name: str

    @property
    def units(self) -> tuple[str, ...]:
        return (self.name,)
