"""Describe what each possible action would do to a rollout. Pure functions."""

from __future__ import annotations

from collections.abc import Sequence

from proa.server.model import Rollout, RolloutState, Stage
from proa.server.updates import waves
from proa.server.updates.waves import Tally, among
from proa.wire.words import count

_NOT_RUNNING_IT = (*waves.NOT_STARTED, Stage.UNREACHABLE, Stage.STAGED)


def of(rollout: Rollout, counts: Sequence[Tally], running: int, may_return: bool) -> dict[str, str]:
    """Return a sentence for each possible action, by the action's name.

    ``running`` is the number of machines that run the version. ``may_return`` is whether the owner
    has signed the downgrade.
    """
    state = rollout.state
    effects = {}
    remaining = among(waves.total(counts), _NOT_RUNNING_IT)
    if state in waves.LIVE or (state is RolloutState.DONE and remaining):
        kept = f" It stays on {count(running)}." if running else ""
        effects["stop"] = f"{count(remaining)} will not get {rollout.version}.{kept}"
    if state in (RolloutState.STOPPED, RolloutState.PAUSED, RolloutState.NEEDS_APPROVAL):
        effects["continue"] = _continue(rollout, counts, remaining)
    if state is RolloutState.RUNNING and rollout.wave < rollout.last_wave:
        effects["force"] = f"Skips the wait for wave {rollout.wave}. {_open_next(rollout, counts)}"
    if rollout.previous and state is not RolloutState.TAKEN_BACK:
        condition = "" if may_return or not running else ", once you have signed that"
        effects["back"] = (
            f"Ends the rollout, and returns {count(running)} to {rollout.previous}{condition}."
        )
    return effects


def _continue(rollout: Rollout, counts: Sequence[Tally], remaining: int) -> str:
    if rollout.state is RolloutState.NEEDS_APPROVAL:
        return _open_next(rollout, counts)
    failed = among(waves.total(counts), (Stage.BAD, *waves.DOUBTS))
    ignores = f"Ignores the problems of {count(failed)}, and offers" if failed else "Offers"
    how = "at once" if remaining <= rollout.sizes[rollout.wave - 1] else "wave by wave"
    return f"{ignores} {rollout.version} to {count(remaining)}, {how}."


def _open_next(rollout: Rollout, counts: Sequence[Tally]) -> str:
    size = count(among(waves.total(counts[rollout.wave : rollout.wave + 1]), _NOT_RUNNING_IT))
    return f"Offers {rollout.version} to wave {rollout.wave + 1}, which has {size}."
