"""Keep applications from starting at boot while another machine could have taken them over.

``data.boot`` puts them on standby, and ``upkeep.takeover`` ends that when it has asked the others.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from proa.machine.apps.errors import Unavailable
from proa.machine.apps.store import App
from proa.machine.system.machine import System
from proa.wire.apps import known_fields

_FILE = "/run/proa/apps-standby.json"


@dataclass(frozen=True)
class Standby:
    """The applications that wait."""

    apps: Sequence[str] = ()
    problem: str = ""
    """Why they still wait after the usual time, or ""."""


def read(system: System) -> Standby:
    return Standby(**known_fields(Standby, json.loads(system.text(_FILE) or "{}")))


def save(system: System, standby: Standby) -> None:
    system.run_dir.mkdir(parents=True, exist_ok=True)
    system.files.replace(system.path(_FILE), json.dumps(asdict(standby)))


def has_begun(system: System) -> bool:
    """Return whether this boot has already decided which applications wait."""
    return system.path(_FILE).exists()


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
        raise Unavailable(sentence)
