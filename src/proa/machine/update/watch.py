"""Find out what has become worse since the running version was committed."""

from __future__ import annotations

from collections.abc import Mapping

from proa.machine.health import observe
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.wire import health
from proa.wire.findings import Condition
from proa.wire.health import Change

_SECOND_LOOK_SECONDS = 10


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
    """Return what is worse by part, without what is still starting."""
    found = health.worse(good, now, Change.TIME).items()
    return health.sentences({part: finding for part, finding in found if finding.is_down})
