"""Decide whether to install an offered version, and what to download. No disk, network or clock."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from proa.machine.system.errors import Code, MachineError
from proa.machine.update.payload import Signed
from proa.machine.update.state import MAX_ATTEMPTS, Candidate, Doubt
from proa.wire.version import Version

_RETRY_SECONDS = 4 * 3600


@dataclass(frozen=True)
class Situation:
    """What the decision depends on.

    ``staged`` is the version that starts at the next reboot. ``on_trial`` is True until the running
    version is committed. ``avoided`` maps versions to why they are not installed again. ``blocked``
    is why the group must not start the offered version. ``doubt`` has its inconclusive attempts,
    and ``due`` is whether it is time for another one.
    """

    running: Version
    offered: Version
    staged: str = ""
    on_trial: bool = False
    avoided: Mapping[str, str] = field(default_factory=dict)
    force: bool = False
    blocked: str = ""
    doubt: Doubt | None = None
    due: bool = True


@dataclass(frozen=True)
class Nothing:
    """There is nothing to do; ``reason`` says why."""

    reason: str
    staged: bool = False


def decide(situation: Situation) -> Nothing | None:
    """Return None if the offered version should be installed, or raise why it is rejected.

    An older version also needs the permission that ``back`` checks.
    """
    s = situation
    offered = str(s.offered)
    if s.offered == s.running:
        return Nothing(f"{offered} is the latest version and is running")
    if s.on_trial:
        # The other slot holds the only committed version.
        raise MachineError(
            Code.ON_TRIAL,
            f"{offered} is available, but {s.running} is still on trial",
            "wait until it is committed; `proactl status` shows how long its trial lasts",
        )
    if offered in s.avoided and not s.force:
        raise MachineError(
            Code.FAILED_BEFORE,
            f"{offered} is not installed again: {s.avoided[offered]}",
            "to install it anyway, run `proactl update --force`",
        )
    if offered == s.staged and not s.force:
        return Nothing(f"{offered} is already staged", staged=True)
    if s.force:
        return None
    if s.doubt and s.doubt.attempts >= MAX_ATTEMPTS:
        raise MachineError(
            Code.FAILED_BEFORE,
            f"{offered} is not tried again: {s.doubt.reason}",
            "to install it anyway, run `proactl update --force`",
        )
    if s.blocked:
        return Nothing(s.blocked)
    if s.doubt and not s.due:
        return Nothing(f"{offered} is tried again later; to try it now, run `proactl update`")
    return None


def is_due(doubt: Doubt, broken: Collection[str], now: float) -> bool:
    """Return whether to try a version again: its problems have ended, or hours have passed."""
    ended = not doubt.missing and set(doubt.parts).isdisjoint(broken)
    return ended or abs(now - doubt.time) >= _RETRY_SECONDS


def why_unstage(staged: Candidate, offered: str, blocked: str) -> str:
    """Return why a staged version must not start any more, or ""."""
    if staged.kind != "update":
        return ""
    if staged.version != offered:
        return "the update server does not offer it any more"
    return "" if staged.forced else blocked


@dataclass(frozen=True)
class Choice:
    """The payloads to try, in this order, and why others are skipped.

    If none of them works, the raw image is downloaded. It needs nothing but a network.
    """

    payloads: tuple[Signed, ...]
    skipped: tuple[str, ...]


def choose(
    payloads: Sequence[Signed],
    *,
    image_size: int,
    running: str,
    encoder: str,
    room: int,
    setting: str,
    given_up: Mapping[str, str] | None = None,
) -> Choice:
    """Choose the payloads that this machine can use, the smallest first.

    ``running`` is the root hash of the running /usr, ``encoder`` the machine's compressor, ``room``
    the free bytes in its state directory, and ``setting`` the value of PAYLOAD. ``given_up`` has
    the reasons of earlier runs against payloads, by the sha256 of their heads.
    """

    def problem(payload: Signed) -> str:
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

    checked = [(payload, problem(payload)) for payload in sorted(payloads, key=lambda p: p.size)]
    return Choice(
        tuple(payload for payload, reason in checked if not reason),
        tuple(f"{payload.name}: {reason}" for payload, reason in checked if reason),
    )
