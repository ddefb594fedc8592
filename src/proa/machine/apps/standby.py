"""Keep applications from starting at boot while another machine could have taken them over.

``data.boot`` puts them on standby, and ``upkeep.takeover`` ends that when it has asked the others.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, replace

from proa.machine.apps import STANDBY, store
from proa.machine.apps.errors import Unavailable
from proa.machine.apps.store import App
from proa.machine.system.machine import System
from proa.wire.apps import known_fields


@dataclass(frozen=True)
class Standby:
    """The applications that wait."""

    apps: Sequence[str] = ()
    problem: str = ""
    """Why they still wait after the usual time, or ""."""


def read(system: System) -> Standby:
    return Standby(**known_fields(Standby, json.loads(system.text(STANDBY) or "{}")))


def begin(system: System, apps: Sequence[str]) -> None:
    _save(system, Standby(apps))


def explain(system: System, problem: str) -> None:
    """Record why the applications still wait."""
    with store.locked(system, "apps-standby"):
        _save(system, replace(read(system), problem=problem))


def end(system: System, apps: Collection[str]) -> None:
    """Let applications start."""
    with store.locked(system, "apps-standby"):
        before = read(system)
        if set(before.apps) & set(apps):
            _save(system, replace(before, apps=[app for app in before.apps if app not in apps]))


def _save(system: System, standby: Standby) -> None:
    system.run_dir.mkdir(parents=True, exist_ok=True)
    system.files.replace(system.path(STANDBY), json.dumps(asdict(standby)) if standby.apps else "")


def has_begun(system: System) -> bool:
    """Return whether this boot has already decided which applications wait."""
    return system.path(STANDBY).exists()


def is_brief(system: System) -> bool:
    """Return whether applications wait, and are expected to start within seconds."""
    standby = read(system)
    return bool(standby.apps) and not standby.problem


def reason(app: App) -> str:
    """Return why an application waits, or ""."""
    standby = read(app.system)
    if app.name not in standby.apps:
        return ""
    return standby.problem or "it waits until the other machines confirm that it has not moved"


def check(app: App) -> None:
    """Raise :class:`Unavailable` if an application waits."""
    if sentence := reason(app):
        hint = "`proa deploy` repairs the private network; `proa apps` shows where it runs now"
        raise Unavailable(sentence, hint=hint)
