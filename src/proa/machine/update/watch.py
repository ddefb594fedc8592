"""Find out what has become worse since the running version was committed."""

from __future__ import annotations

from collections.abc import Mapping

from proa.machine.health import observe
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.wire import health
from proa.wire.health import Condition, Finding, State

_SECOND_LOOK_SECONDS = 5


def sentence(system: System, good: Condition) -> str:
    """Say what is worse than in the condition that was judged ``good``, or return ""."""

    def look() -> str:
        first = worse(good, observe.condition(system))
        if not first:
            return ""
        # One slow answer of a check must not stop a rollout.
        system.sleep(_SECOND_LOOK_SECONDS)
        second = worse(good, observe.condition(system))
        return health.listed({part: text for part, text in second.items() if part in first})

    try:
        return str(system.apart(look))
    except (MachineError, OSError) as error:  # no sentence would mean that it is healthy
        return f"cannot check the machine's health: {error}"


def worse(good: Condition, now: Condition) -> Mapping[str, str]:
    """Return what is worse by part, without what the owner has stopped, removed or added."""
    found = health.judge(good, now).worse.items()
    return {part: text for part, text in found if part in now and _counts(part, now[part], good)}


def _counts(part: str, now: Finding, good: Condition) -> bool:
    if not now.is_down or part == "boot":
        return False
    if now.state is State.FAILED and now.problem.endswith("is enabled, but inactive"):
        return False  # an engine that has crashed is "failed"
    if part.startswith("service ") and now.problem.endswith("does not run"):
        return False  # if its unit has failed, that counts
    is_workload = part.startswith(("check ", "service ")) or now.problem.startswith("container ")
    return part in good or not is_workload
