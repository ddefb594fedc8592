"""Turn a fleet's settings into the files of this machine, and count the fleet's changes."""

from __future__ import annotations

import json
from dataclasses import asdict

from proa.machine.system import FIREWALL_LISTS, file_locks
from proa.machine.system.machine import System
from proa.machine.tasks import DIRECTORY, check_replaces, first_machine
from proa.wire import tasks
from proa.wire.tasks import Configure, CountChange, Settings

GENERATION = f"{DIRECTORY}/generation"
UPDATE_CONF = f"{DIRECTORY}/update.conf"

_APPLIED = f"{DIRECTORY}/settings.json"
_DEPLOYED = f"{DIRECTORY}/deployed"


def files(settings: Settings) -> dict[str, str]:
    """Return the text of each file that the settings become. A file without text is removed."""
    lines = {
        GENERATION: [str(settings.generation)],
        f"{DIRECTORY}/server.crt": settings.certificate.splitlines(),
        f"{DIRECTORY}/server.env": [f"PROA_PROXY_URL={settings.server_url}"],
        UPDATE_CONF: [
            f"SERVER={settings.update_url}",
            f"GROUP={settings.channel}",
            f"MACHINE_ALIAS={settings.name}",
        ],
        f"{FIREWALL_LISTS}/fleet": list(settings.open_ports),
    }
    return {path: "\n".join([*content, ""]) for path, content in lines.items()}


def read(system: System) -> Settings | None:
    """Return the settings that were applied, unless one of their files has changed since."""
    try:
        settings = tasks.decode(Settings, json.loads(system.text(_APPLIED)))
    except (ValueError, TypeError):  # there are none, or they lack a new field
        return None
    is_intact = all(
        system.text(path) == text.rstrip("\n") for path, text in files(settings).items()
    )
    return settings if is_intact else None


def configure(system: System, task: Configure) -> None:
    """Apply settings. They are recorded last, so an interrupted change is made again."""
    with file_locks.acquire(system.run_dir / "fleet.lock"):
        check_replaces("the update settings", read(system), task.replaces)
        system.files.remove(system.path(_APPLIED))
        for path, text in files(task.settings).items():
            if text:
                _write(system, path, text)
            else:
                system.files.remove(system.path(path))
        system.output("/usr/lib/proa/update-firewall")
        if not task.settings.is_first:
            first_machine.retire(system)
        _write(system, _APPLIED, json.dumps(asdict(task.settings)))


def deployed(system: System) -> int:
    """Return the fleet's count of changes when this machine got its last one."""
    return int(system.text(_DEPLOYED) or 0)


def count_change(system: System, task: CountChange) -> None:
    """Replace that count."""
    with file_locks.acquire(system.run_dir / "fleet.lock"):
        check_replaces("the fleet", deployed(system), task.replaces)
        _write(system, _DEPLOYED, str(task.deployed))


def _write(system: System, path: str, text: str) -> None:
    system.path(path).parent.mkdir(parents=True, exist_ok=True)
    system.files.replace(system.path(path), text)
