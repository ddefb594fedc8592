"""Decide which release a machine is offered. Pure functions."""

from __future__ import annotations

from datetime import datetime
from enum import Enum, auto
from typing import NamedTuple

from proa.server.model import Channel, Machine, Rollout, RolloutState, Stage, Status, Trust
from proa.server.repository.catalogue import Catalogue, Release
from proa.server.updates import admission, variants, waves
from proa.server.updates.earlier_releases import unreported_variant

_RESULTS = (Stage.BAD, Stage.INCONCLUSIVE, Stage.EXCUSED, Stage.ON_TRIAL)


class Reason(Enum):
    """Why a machine is offered a release, or why not."""

    # A release is offered.
    PIN = auto()
    WAY_BACK = auto()  # its version was taken back
    ROLLOUT = auto()
    CHANNEL = auto()

    # There is nothing to offer.
    UNKNOWN_GROUP = auto()
    EMPTY_CHANNEL = auto()
    NOT_PUBLISHED = auto()
    UP_TO_DATE = auto()
    AHEAD = auto()  # it runs a newer version

    # The release does not fit the machine.
    WRONG_ARCHITECTURE = auto()
    INVALID_VERSION = auto()
    NO_SUITABLE_VARIANT = auto()

    # A rollout holds the release back.
    NEEDS_SIGNATURE = auto()  # the owner has not signed the downgrade
    ROLLOUT_STOPPED = auto()
    ROLLOUT_PAUSED = auto()
    FAILED_HERE = auto()
    NOT_APPROVED = auto()
    WAITS_FOR_SCOUT = auto()
    WAITS_FOR_PLACE = auto()


class Decision(NamedTuple):
    """The answer to a machine's update check."""

    release: Release | None
    """The release to offer, or None."""
    reason: Reason
    explanation: str
    """The reason as a phrase for people. No decision may depend on it."""
    unfit: Release | None = None
    """The release that the machine would be offered if it had a suitable variant."""
    awaited: str = ""
    """The version of the machine's channel, if the machine only lacks a place to get it."""

    @property
    def unknown_group(self) -> bool:
        return self.reason is Reason.UNKNOWN_GROUP

    @property
    def blockable(self) -> bool:
        """Whether a failure in the machine's group keeps it from starting the release."""
        return self.reason is Reason.CHANNEL


def decide(
    machine: Machine,
    channel: Channel | None,
    rollout: Rollout | None,
    catalogue: Catalogue,
    now: datetime,
    *,
    manual: bool = False,
    earlier: Rollout | None = None,
) -> Decision:
    """Decide what to offer to a machine: its pin, its rollout's version, or its channel's.

    ``manual`` is whether a person has started the check. ``earlier`` is the rollout that has given
    the channel its version, if that is not the current ``rollout``.
    """
    if channel is None:
        return _refuse(Reason.UNKNOWN_GROUP, f"there is no group or channel {machine.group_name!r}")
    if machine.pin:
        return _offer(machine, machine.pin, Reason.PIN, "its pin", catalogue, downgrade=True)
    if rollout is None:
        return _from_channel(machine, channel, None, earlier, catalogue)
    if machine.version == rollout.version and rollout.state is RolloutState.TAKEN_BACK:
        return _way_back(machine, rollout, catalogue, now)

    held = hold(machine, rollout, manual=manual)
    if held is None:
        source = f"the rollout on {channel.name}"
        return _offer(machine, rollout.version, Reason.ROLLOUT, source, catalogue)

    unfit = None
    if held.reason is Reason.NO_SUITABLE_VARIANT:
        unfit = catalogue.releases.get(rollout.version)
        held = held._replace(unfit=unfit)
    if channel.version in (None, rollout.version):
        is_latecomer = rollout.state is RolloutState.DONE and _has_yet_to_try(machine, rollout)
        return held._replace(awaited=rollout.version) if is_latecomer else held

    # While the rollout holds its version back, the machine may still get that of the channel.
    fallback = _from_channel(machine, channel, rollout, earlier, catalogue)
    if fallback.release:
        return fallback
    if fallback.reason is Reason.WAITS_FOR_PLACE:
        return fallback._replace(unfit=unfit)
    return held


def _from_channel(
    machine: Machine,
    channel: Channel,
    current: Rollout | None,
    earlier: Rollout | None,
    catalogue: Catalogue,
) -> Decision:
    """Decide whether a machine gets the version of its channel."""
    if channel.version is None:
        return _refuse(Reason.EMPTY_CHANNEL, f"channel {channel.name} has no version yet")
    offer = _offer(
        machine,
        channel.version,
        Reason.CHANNEL,
        f"channel {channel.name}",
        catalogue,
        downgrade=channel.allow_downgrade,
    )
    if offer.release and earlier and _waits_as_latecomer(machine, earlier, current):
        explanation = f"it gets {earlier.version} when more machines are healthy with it"
        return Decision(None, Reason.WAITS_FOR_PLACE, explanation, awaited=earlier.version)
    return offer


def _way_back(machine: Machine, rollout: Rollout, catalogue: Catalogue, now: datetime) -> Decision:
    """Decide about a machine that runs a version that was taken back."""
    if not may_go_back(rollout, catalogue, now):
        explanation = f"going back to {rollout.previous} needs the owner's signature"
        return _refuse(Reason.NEEDS_SIGNATURE, explanation)
    source = f"the way back from {rollout.version}"
    return _offer(machine, rollout.previous, Reason.WAY_BACK, source, catalogue, downgrade=True)


def hold(machine: Machine, rollout: Rollout, *, manual: bool = False) -> Decision | None:
    """Return why a rollout holds its version back from a machine, or None if it does not."""
    version = rollout.version
    if machine.version == version:
        return None
    if rollout.state in (RolloutState.STOPPED, RolloutState.TAKEN_BACK):
        state = rollout.state.replace("-", " ")
        return _refuse(Reason.ROLLOUT_STOPPED, f"the rollout of {version} was {state}")
    if waves.is_left_out(machine, rollout):
        blocker = variants.blocker(machine, version, rollout.variants)
        return _refuse(Reason.NO_SUITABLE_VARIANT, blocker)
    if not waves.needs(machine, rollout):
        return None  # _offer finds the reason

    stage = machine.stage if machine.rollout == rollout.id else Stage.NONE
    is_excused_rollback = stage is Stage.EXCUSED and machine.status is Status.ROLLED_BACK
    # Other Omaha clients would retry for ever. But `proactl update --force` needs an offer.
    if (stage is Stage.BAD or is_excused_rollback) and not manual:
        return _refuse(Reason.FAILED_HERE, f"{version} has failed on this machine")
    # The machines that have failed may try again, because that can end the pause.
    if rollout.state is RolloutState.PAUSED and stage not in (Stage.INCONCLUSIVE, Stage.BAD):
        return _refuse(Reason.ROLLOUT_PAUSED, f"the rollout of {version} is paused")

    if machine.trust is Trust.PENDING:
        if rollout.was_done:
            return None
        return _refuse(Reason.NOT_APPROVED, f"it gets {version} when the rollout is done")
    if waves.has_place(machine, rollout) and not machine.off:
        return None
    if admission.waits_for_scout(machine, rollout):
        variant = waves.variant_of(machine, rollout)
        return _refuse(
            Reason.WAITS_FOR_SCOUT,
            f"it gets {version} when another machine is healthy with the variant {variant}",
        )
    return _refuse(Reason.WAITS_FOR_PLACE, f"it gets {version} when a wave has a place for it")


def has_result(machine: Machine, rollout: Rollout | None) -> bool:
    """Return whether a machine is trying a rollout's version, or has failed with it."""
    return rollout is not None and machine.rollout == rollout.id and machine.stage in _RESULTS


def _has_yet_to_try(machine: Machine, rollout: Rollout) -> bool:
    """Return whether a machine counts in a rollout, and has yet to try its version."""
    return waves.stage_of(machine, rollout) in (*waves.NOT_STARTED, Stage.UNREACHABLE)


def _waits_as_latecomer(machine: Machine, earlier: Rollout, current: Rollout | None) -> bool:
    """Return whether a machine needs a place in the ``earlier`` rollout, and has none."""
    if not _has_yet_to_try(machine, earlier):
        return False
    has_place = waves.has_place(machine, earlier) and not machine.off
    return not has_place and not has_result(machine, current)


def withheld(machine: Machine, rollout: Rollout | None) -> str:
    """Return the message for a manual update check while the rollout is halted, or ""."""
    if rollout is None or machine.pin or not waves.is_older(machine.version, rollout.version):
        return ""
    name = f"the rollout of {rollout.version}"
    continue_command = f"proa rollout continue {rollout.channel}"
    start_command = f"proa rollout start {rollout.channel} {rollout.version}"
    return {
        RolloutState.STOPPED: f"{name} is stopped; to offer it again, run `{continue_command}`",
        RolloutState.PAUSED: f"{name} is paused; to offer it again, run `{continue_command}`",
        RolloutState.TAKEN_BACK: f"{name} was taken back; to offer it again, run `{start_command}`",
    }.get(rollout.state, "")


def may_go_back(rollout: Rollout, catalogue: Catalogue, now: datetime) -> bool:
    """Return whether the owner has signed a downgrade from a rollout's version."""
    permission = catalogue.ways_back.get(rollout.version)
    return permission is not None and rollout.previous in permission.to and now < permission.until


def _offer(
    machine: Machine,
    version: str,
    reason: Reason,
    source: str,
    catalogue: Catalogue,
    *,
    downgrade: bool = False,
) -> Decision:
    """Offer a version if the machine can install it. ``source`` is ``reason`` as a phrase."""
    release = catalogue.releases.get(version)
    if release is None:
        return _refuse(Reason.NOT_PUBLISHED, f"{version} of {source} {catalogue.absence(version)}")
    if machine.version == version:
        return _refuse(Reason.UP_TO_DATE, f"already runs the version of {source}")
    if not waves.may_fit(machine, release.architecture):
        explanation = f"{version} is for {release.architecture}, the machine is {machine.board}"
        return _refuse(Reason.WRONG_ARCHITECTURE, explanation)
    if waves.running_version(machine.version) is None:
        return _refuse(Reason.INVALID_VERSION, f"{machine.version!r} is not a valid version")
    if not waves.is_older(machine.version, version) and not downgrade:
        return _refuse(Reason.AHEAD, f"already runs a newer version than {version}")
    if variants.fits(machine, release.variants) or unreported_variant.is_vouched_for(machine):
        return Decision(release, reason, f"from {source}")
    blocker = variants.blocker(machine, version, release.variants)
    return Decision(None, Reason.NO_SUITABLE_VARIANT, blocker, unfit=release)


def _refuse(reason: Reason, explanation: str) -> Decision:
    return Decision(None, reason, explanation)
