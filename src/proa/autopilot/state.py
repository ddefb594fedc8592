"""What the autopilot remembers between its steps."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from pathlib import Path

import pydantic

from proa.factory import atomic
from proa.wire.errors import UserError


class Kind(StrEnum):
    """How urgent an update is."""

    SECURITY = "security"
    REBOOT = "reboot"  # a security fix that machines must reboot for
    OTHER = "other"


@dataclass(frozen=True)
class Update:
    """A new version of a source package, with the vulnerabilities that it ``fixes``.

    A rebuild has the same version twice. ``is_tool`` means that only the build tools have it.
    """

    source: str
    old: str
    new: str
    kind: Kind = Kind.OTHER
    fixes: tuple[str, ...] = ()
    is_tool: bool = False


@dataclass(frozen=True)
class Hold:
    """An update that is left out of releases until Debian has a newer one."""

    update: Update
    reason: str
    in_recipe: bool = False

    @property
    def is_alert(self) -> bool:
        return not self.in_recipe or self.update.kind is not Kind.OTHER


@dataclass(frozen=True)
class Attempt:
    """A release with the updates of some ``sources``, and its ``failure`` if it has one."""

    sources: tuple[str, ...]
    failure: str = ""
    notes: tuple[str, ...] = ()
    """What was tested, and what was not."""


@dataclass(frozen=True)
class Job:
    """The release that is being made.

    ``base`` is the channel's newest version. Packages without an update stay as they are in
    ``start``: the base, or a later release that has no rollout yet. Without ``can_hold``, they are
    not available any more. ``inputs`` is the fingerprint of the settings.
    """

    version: str
    base: str
    start: str
    inputs: str
    updates: tuple[Update, ...]
    extensions: tuple[str, ...] = ()
    is_weekly: bool = False
    new_recipe: bool = False
    can_hold: bool = True
    build_inputs: str = ""
    attempts: tuple[Attempt, ...] = ()
    built: tuple[str, ...] | None = None
    """The sources of the release that is built, but not tried."""
    flavours: tuple[str, ...] = ()
    """The kernels to build. Without any, those of the recipe."""


@dataclass(frozen=True)
class Release:
    """A release that the autopilot has published, or has left for the owner to sign."""

    version: str
    base: str
    updates: tuple[Update, ...]
    notes: tuple[str, ...]
    fixes_note: str
    is_signed: bool
    new_recipe: bool = False
    fingerprint: str = ""
    """It shows `proa sign` that the release on the server is this one."""
    is_held: bool = False
    """Whether the owner has turned it down, and its updates were put on hold."""
    was_sent: bool = False
    """Whether a message has said that it is over."""
    is_told: bool = False
    """Messages leave it out. It is remembered because the owner can still take it back."""


@dataclass(frozen=True)
class Block:
    """Why no release is made, ``until`` a time, or the ``inputs`` or the ``base`` change."""

    reason: str
    inputs: str
    until: datetime | None = None
    base: str = ""


@dataclass(frozen=True)
class State:
    """``waiting`` are the updates for the weekly release, and ``weekly`` is when the last was due.

    ``other_holds`` are those of the recipe, and the updates that need a held one. ``told``
    identifies the last message that the webhook has accepted.
    """

    job: Job | None = None
    releases: tuple[Release, ...] = ()
    holds: tuple[Hold, ...] = ()
    other_holds: tuple[Hold, ...] = ()
    waiting: tuple[Update, ...] = ()
    block: Block | None = None
    weekly: datetime | None = None
    error: str = ""
    failing_since: datetime | None = None
    told: str = ""
    recipe: str = ""
    """The hash of the recipe when it last matched that of the channel's release."""


_FORMAT = pydantic.TypeAdapter(State)


def load(file: Path) -> State:
    """Return the saved state, or that of a new autopilot."""
    try:
        return _FORMAT.validate_json(file.read_bytes())
    except FileNotFoundError:
        return State()
    except pydantic.ValidationError:
        hint = "Delete it. The autopilot then tests the packages that it held once more."
        raise UserError(f"{file} is damaged", hint=hint) from None


def save(file: Path, state: State) -> None:
    """Replace the saved state."""
    atomic.write(file, _FORMAT.dump_json(state, indent=1))
