"""Decide from the evidence whether a rollout stops, pauses, advances or ends. Pure functions.

Start at :func:`step`. The rules that stop a rollout are in ``_reason_to_stop``, those that pause it
in ``_reason_to_pause``, and those that pass a wave in ``_has_passed``. Their thresholds are the
fields of ``model.Rules``.

The machines are judged as a whole, and again by variant and by group. Otherwise, the failures of a
few similar machines would be lost among the successes of the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from proa.server.model import Rollout, RolloutState, Stage
from proa.server.updates import sizing, waves
from proa.server.updates.earlier_releases import old_rollouts
from proa.server.updates.evidence import Evidence
from proa.server.updates.waves import Tally, among
from proa.wire.text import printable
from proa.wire.words import count

_SMALLEST_CONTROL_GROUP = 4
_PRESENT = (*waves.REACHABLE, Stage.EXCUSED, Stage.NONE)
_DOUBT_WORDS = {
    Stage.INCONCLUSIVE: "had an inconclusive result",
    Stage.UNHEALTHY: "became unhealthy after the commit",
    Stage.SILENT: "fell silent after installing it",
}


def step(evidence: Evidence, now: int, *, unusual_silence: bool) -> Rollout:
    """Return a rollout after it has stopped, paused, continued or advanced by at most one wave.

    ``unusual_silence`` is whether more machines are silent than the control group explains.
    """
    before = evidence.rollout
    untried = (name for name in before.untried if not evidence.by_variant[name][Stage.HEALTHY])
    rollout = replace(before, untried=tuple(untried))
    if rollout != before:
        return rollout
    failure = _reason_to_stop(evidence)
    doubt = _reason_to_pause(evidence, unusual_silence)
    if not rollout.current:  # an earlier rollout cannot stop or pause, but its next wave waits
        return rollout if failure or doubt else _advance(rollout, evidence, now)
    if rollout.state is RolloutState.STOPPED and rollout.has_failed and evidence.total[Stage.BAD]:
        # Machines that had already started the version report later, so the counts grow.
        return replace(rollout, reason=failure or _describe_failures(rollout, evidence.total))
    if rollout.state not in (*waves.LIVE, RolloutState.DONE):
        return rollout
    if failure:
        return replace(rollout, state=RolloutState.STOPPED, reason=failure, has_failed=True)
    if doubt:
        return replace(rollout, state=RolloutState.PAUSED, reason=doubt)
    if rollout.state is RolloutState.PAUSED:
        return resume(rollout, now)
    return _advance(rollout, evidence, now)


def resume(rollout: Rollout, now: int) -> Rollout:
    """Return a rollout after a stop or a pause has ended."""
    state = RolloutState.DONE if rollout.was_done else RolloutState.RUNNING
    return replace(rollout, state=state, reason="", has_failed=False, opened=now)


def approve(rollout: Rollout) -> Rollout:
    """Return a rollout whose next wave is approved.

    Approving the last wave also covers approvals that were requested for higher wave numbers.
    """
    is_last = rollout.wave + 1 >= rollout.last_wave
    approved = max(rollout.wave + 1, *rollout.rules.approvals) if is_last else rollout.wave + 1
    return replace(rollout, approved=approved)


def needs_approval(rollout: Rollout, wave: int) -> bool:
    """Return whether a wave waits for an approval.

    An approval that was requested for a wave beyond the last one applies to the last one.
    """
    remaining = (number for number in rollout.rules.approvals if number > rollout.approved)
    return any(min(number, rollout.last_wave) == wave for number in remaining)


def force(rollout: Rollout, evidence: Evidence, now: int) -> Rollout:
    """Return a rollout after the owner has ended its open wave. An approval is still needed."""
    rollout = replace(rollout, untried=())
    if rollout.final_wave:
        return _done(rollout)
    rollout = replace(rollout, forced=(*rollout.forced, rollout.wave))
    rollout = _open_next(rollout, evidence, now)
    return _done(rollout) if rollout.final_wave else rollout


def is_exhausted(evidence: Evidence) -> bool:
    """Return whether a rollout waits only for machines that are unreachable or delayed."""
    return evidence.rollout.state is RolloutState.RUNNING and not among(
        evidence.total, waves.PENDING
    )


# --- Advancing ----------------------------------------------------------------------------------


def _advance(rollout: Rollout, evidence: Evidence, now: int) -> Rollout:
    """Open the next wave or end the rollout, if the evidence allows it."""
    if old_rollouts.is_done_without_final_wave(rollout):
        return _open_next(rollout, evidence, now)
    if rollout.final_wave and not rollout.was_done and _has_ended(evidence, now):
        return _done(rollout)
    if rollout.state is RolloutState.NEEDS_APPROVAL or rollout.wave in rollout.forced:
        return _open_next(rollout, evidence, now)
    if not _has_passed(evidence):
        return replace(rollout, reached=None)
    # A failure takes longer than a success, so the last machines are the likeliest to fail.
    reached = now if rollout.reached is None else rollout.reached
    if now < reached + rollout.rules.silent_seconds and _could_stop(evidence):
        return replace(rollout, reached=reached)
    return _open_next(rollout, evidence, now)


def _has_passed(evidence: Evidence) -> bool:
    """Return whether the open wave has enough healthy machines for the next one to open."""
    rollout = evidence.rollout
    if rollout.final_wave and (evidence.vacancies or not evidence.waiting):
        return False  # latecomers need no further wave
    if evidence.awaited_variants:
        return False
    proved = evidence.proved[rollout.wave]
    if proved >= evidence.needed:
        return True
    # The failures of a small, late wave are weighed against all earlier successes.
    is_decided = evidence.awaited == proved + among(evidence.open_wave, waves.FAILED)
    awaits_first_member = evidence.waiting > 0 and evidence.awaited == 0
    return (
        is_decided
        and not awaits_first_member
        and evidence.healthy > 0
        and not _cannot_pass(evidence)
    )


def _could_stop(evidence: Evidence) -> bool:
    """Return whether the machines that have no verdict yet could still stop the rollout."""
    tallies = [evidence.total, *_variants(evidence).values()]
    undecided = among(evidence.open_wave, waves.UNDECIDED)
    for counts in tallies:
        worst_case = counts[Stage.BAD] + min(among(counts, waves.UNDECIDED), undecided)
        if _is_too_many(evidence.rollout, counts, worst_case):
            return True
    return False


def _has_ended(evidence: Evidence, now: int) -> bool:
    """Return whether every machine that the rollout waits for has a result."""
    if evidence.delayed_by_window and now < evidence.rollout.opened + waves.WINDOW_PERIOD:
        return False
    return not evidence.unfinished and evidence.total[Stage.DELAYED] < evidence.proved.total()


def _open_next(rollout: Rollout, evidence: Evidence, now: int) -> Rollout:
    """Size and open the next wave, unless it needs an approval first."""
    is_final = rollout.was_done or rollout.final_wave > 0 or _has_admitted_all(evidence)
    if is_final:
        sizes = sizing.latecomers_plan(rollout, evidence.healthy)
    else:
        healthy = None if rollout.wave in rollout.forced else evidence.healthy
        sizes = sizing.next_plan(rollout, evidence.waiting, healthy)
    rollout = replace(rollout, sizes=sizes)
    is_needed = evidence.waiting or evidence.passed_over or evidence.latecomers
    if is_needed and not rollout.was_done and needs_approval(rollout, rollout.wave + 1):
        return replace(rollout, state=RolloutState.NEEDS_APPROVAL, reason="")
    is_complete = sizes[rollout.wave] >= evidence.waiting
    return replace(
        rollout,
        state=RolloutState.DONE if rollout.was_done else RolloutState.RUNNING,
        wave=rollout.wave + 1,
        complete_waves=rollout.complete_waves + 1 if is_complete else 0,
        final_wave=rollout.final_wave or (rollout.wave if is_final else 0),
        durations=(*rollout.durations, now - rollout.opened),
        opened=now,
        reached=None,
    )


def _has_admitted_all(evidence: Evidence) -> bool:
    """Return whether the open wave is the final one.

    Machines that arrive during the last planned wave get one more wave. Those that arrive even
    later do not delay the end. Otherwise, a rollout in a fleet with autoscaling would never end.
    """
    if not evidence.waiting:
        return True
    return evidence.rollout.complete_waves >= 2 and evidence.waiting <= evidence.healthy


def _done(rollout: Rollout) -> Rollout:
    return replace(rollout, state=RolloutState.DONE, reason="", was_done=True)


# --- Stopping and pausing -----------------------------------------------------------------------


def _reason_to_stop(evidence: Evidence) -> str:
    """Return why a rollout must stop, or ""."""
    rollout = evidence.rollout
    if excess := _find_excess(evidence, (Stage.BAD,)):
        variant, counts = excess
        return _describe_failures(rollout, counts, variant)
    if group := _group_entirely_in(evidence, (Stage.BAD, Stage.UNHEALTHY)):
        return f"{rollout.version} failed on every reachable machine of group {group}"
    return ""


def _describe_failures(rollout: Rollout, counts: Tally, variant: str = "") -> str:
    tried = count(among(counts, waves.TRIED))
    what = f"its variant {variant}" if variant else "it"
    return f"{rollout.version} failed on {counts[Stage.BAD]:,} of {tried} that tried {what}"


def _reason_to_pause(evidence: Evidence, unusual_silence: bool) -> str:
    """Return why a rollout must pause, or ""."""
    rollout = evidence.rollout
    if excess := _find_excess(evidence, waves.DOUBTS, unusual_silence):
        variant, counts = excess
        what = f"the variant {variant} of {rollout.version}" if variant else rollout.version
        stages = _stages_that_count(waves.DOUBTS, counts, unusual_silence)
        parts = (f"{counts[stage]:,} {_DOUBT_WORDS[stage]}" for stage in stages if counts[stage])
        return f"of {count(among(counts, waves.TRIED))} that tried {what}, {' and '.join(parts)}"
    if group := _group_entirely_in(evidence, (Stage.BAD, *waves.DOUBTS)):
        return f"every machine of group {group} has failed or fallen silent with {rollout.version}"
    if _cannot_pass(evidence):
        return (
            f"wave {rollout.wave} cannot pass, because {rollout.version} is not healthy on "
            f"{among(evidence.open_wave, waves.FAILED):,} of its {count(evidence.awaited)}"
        )
    return ""


def _cannot_pass(evidence: Evidence) -> bool:
    """Return whether too many machines have failed, both in the open wave and in all together."""
    rollout = evidence.rollout
    lost = among(evidence.open_wave, waves.FAILED)
    if rollout.final_wave or not lost or evidence.awaited - lost >= evidence.needed:
        return False
    earlier = sum(evidence.proved[wave] for wave in range(1, rollout.wave))
    at_best = earlier + evidence.awaited - lost
    return at_best * 100 < rollout.rules.pass_percent * (at_best + lost)


def _find_excess(
    evidence: Evidence, stages: Sequence[Stage], unusual_silence: bool = True
) -> tuple[str, Tally] | None:
    """Find the machines of which more than ``stop_percent`` are in the given stages.

    Return a variant and its counts, or "" and the counts of all machines. Return None if there is
    no such excess.
    """

    def has_too_many(counts: Tally) -> bool:
        number = among(counts, _stages_that_count(stages, counts, unusual_silence))
        return _is_too_many(evidence.rollout, counts, number)

    excessive = [
        (name, counts) for name, counts in _variants(evidence).items() if has_too_many(counts)
    ]
    if len(excessive) != 1 and has_too_many(evidence.total):
        return "", evidence.total
    return excessive[0] if excessive else None


def _stages_that_count(
    stages: Sequence[Stage], counts: Tally, unusual_silence: bool
) -> list[Stage]:
    """Return the stages that count against the release, given these counts.

    Silence counts only if it is unusual, or if there are too few machines to tell.
    """
    is_too_small = among(counts, _PRESENT) < _SMALLEST_CONTROL_GROUP
    silence_counts = unusual_silence or is_too_small
    return [stage for stage in stages if silence_counts or stage is not Stage.SILENT]


def _group_entirely_in(evidence: Evidence, stages: Sequence[Stage]) -> str:
    """Return a group whose machines are all in the given stages, or "".

    Unreachable machines are ignored. A channel with only one group is judged as a whole.
    """
    groups = {name: counts for name, counts in evidence.by_group.items() if counts.total()}
    if len(groups) < 2:
        return ""
    others = [stage for stage in (*_PRESENT, Stage.ABSENT) if stage not in stages]
    for name, counts in sorted(groups.items()):
        if among(counts, stages) and not among(counts, others):
            return printable(name)
    return ""


def _variants(evidence: Evidence) -> dict[str, Tally]:
    """Return the counts of each variant, or none if the release has only one."""
    names = evidence.rollout.variants
    return {name: evidence.by_variant[name] for name in names} if len(names) > 1 else {}


def _is_too_many(rollout: Rollout, counts: Tally, number: int) -> bool:
    """Return whether a number exceeds ``stop_percent`` of the machines that have a result."""
    return number * 100 > rollout.rules.stop_percent * among(counts, waves.TRIED)
