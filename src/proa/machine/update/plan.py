"""Decide whether to install an offered version, and what to download. No disk, network or clock."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from proa.machine.system.errors import Code, MachineError
from proa.machine.update.payload import SignedPayload
from proa.machine.update.state import MAX_ATTEMPTS, Candidate, InconclusiveVersion
from proa.wire.version import Version

_RETRY_SECONDS = 4 * 3600


@dataclass(frozen=True)
class Situation:
    """The facts from which :func:`decide` accepts or rejects an offer."""

    running: Version
    offered: Version
    staged: str = ""
    """The version that starts at the next reboot, or ""."""
    on_trial: bool = False
    """True until the running version is committed."""
    avoided: Mapping[str, str] = field(default_factory=dict)
    """The versions that are not installed again, each with its reason."""
    force: bool = False
    blocked: str = ""
    """Why the group must not start the offered version, or ""."""
    inconclusive: InconclusiveVersion | None = None
    """Set if the last trial of the offered version was inconclusive."""
    is_retry_due: bool = True
    """True if it is time to try such a version again."""


@dataclass(frozen=True)
class NoUpdate:
    """The decision to install nothing, and the reason."""

    reason: str
    staged: bool = False


def decide(situation: Situation) -> NoUpdate | None:
    """Return None if the offered version should be installed, or raise why it is rejected.

    An older version also needs the permission that ``downgrade`` checks.
    """
    offered = str(situation.offered)
    if situation.offered == situation.running:
        return NoUpdate(f"{offered} is the latest version and is running")
    if situation.on_trial:
        # The other slot holds the only committed version.
        raise MachineError(
            Code.ON_TRIAL,
            f"{offered} is available, but {situation.running} is still on trial",
            "wait until it is committed; `proactl status` shows how long its trial lasts",
        )
    if offered in situation.avoided and not situation.force:
        raise MachineError(
            Code.FAILED_BEFORE,
            f"{offered} is not installed again: {situation.avoided[offered]}",
            "to install it anyway, run `proactl update --force`",
        )
    if offered == situation.staged and not situation.force:
        return NoUpdate(f"{offered} is already staged", staged=True)
    if situation.force:
        return None
    if situation.inconclusive and situation.inconclusive.attempts >= MAX_ATTEMPTS:
        raise MachineError(
            Code.FAILED_BEFORE,
            f"{offered} is not tried again: {situation.inconclusive.reason}",
            "to install it anyway, run `proactl update --force`",
        )
    if situation.blocked:
        return NoUpdate(situation.blocked)
    if situation.inconclusive and not situation.is_retry_due:
        return NoUpdate(f"{offered} is tried again later; to try it now, run `proactl update`")
    return None


def is_due(inconclusive: InconclusiveVersion, broken: Collection[str], now: float) -> bool:
    """Return whether to try a version again: its problems have ended, or hours have passed."""
    ended = not inconclusive.missing and set(inconclusive.parts).isdisjoint(broken)
    return ended or abs(now - inconclusive.time) >= _RETRY_SECONDS


def why_unstage(staged: Candidate, offered: str, blocked: str) -> str:
    """Return why a staged version must not start any more, or ""."""
    if staged.kind != "update" or staged.is_from_owner:
        return ""
    if staged.version != offered:
        return "the update server does not offer it any more"
    return "" if staged.forced else blocked


@dataclass(frozen=True)
class PayloadChoice:
    """The payloads to try, in this order, and why others are skipped.

    If none of them works, the raw image is downloaded. It needs nothing but a network.
    """

    payloads: tuple[SignedPayload, ...]
    skipped: tuple[str, ...]


def choose(
    payloads: Sequence[SignedPayload],
    *,
    image_size: int,
    running: str,
    encoder: str,
    room: int,
    setting: str,
    given_up: Mapping[str, str] | None = None,
) -> PayloadChoice:
    """Choose the payloads that this machine can use, the smallest first.

    ``running`` is the root hash of the running /usr, ``encoder`` the machine's compressor, ``room``
    the free bytes in its state directory, and ``setting`` the value of PAYLOAD. ``given_up`` has
    the reasons why earlier runs rejected payloads, by the sha256 of their heads.
    """

    def problem(payload: SignedPayload) -> str:
        if setting == "image" or (setting == "full" and payload.source):
            return f"PAYLOAD={setting} is set"
        if payload.source and payload.source != running:
            return "this machine runs another version"
        if payload.size >= image_size:
            return "it is not smaller than the raw image"
        if payload.encoder and payload.encoder != encoder:
            return f"it needs {payload.encoder}, but this machine has {encoder or 'none'}"
        if payload.scratch > room:
            return f"it needs {payload.scratch >> 20} MiB of free space on /"
        return (given_up or {}).get(payload.head_sha256, "")

    usable = []
    skipped = []
    for payload in sorted(payloads, key=lambda payload: payload.size):
        if reason := problem(payload):
            skipped.append(f"{payload.name}: {reason}")
        else:
            usable.append(payload)
    return PayloadChoice(payloads=tuple(usable), skipped=tuple(skipped))
