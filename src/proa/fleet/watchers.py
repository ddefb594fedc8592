"""Give a few machines the messages that they send if the first machine is down.

They get complete requests, so that only :mod:`proa.server.monitoring.chat` knows the services.
:mod:`proa.machine.upkeep.first_machine` decides when to send them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection
from dataclasses import asdict

from proa.fleet.directory import Fleet
from proa.fleet.first_machine import environment
from proa.fleet.session import Session
from proa.progress import Report
from proa.server.monitoring import chat
from proa.server.monitoring.issue import Level
from proa.wire import tasks
from proa.wire.errors import UserError
from proa.wire.tasks import Watch, WebhookMessage

_WATCHERS = 3


def update(machines: Session, webhook: str, warn: Report) -> None:
    """Send what differs to the machines that have answered. Without a webhook, none watches."""
    documents = _documents(machines.fleet, webhook, machines.states) if webhook else {}
    for name, state in machines.states.items():
        document = documents.get(name, "")
        if state.watch != (document and hashlib.sha256(document.encode()).hexdigest()):
            try:
                machines.machines[name].run(tasks.SetWatch(document))
            except UserError as error:
                warn(f"warning: {name} lacks the current webhook: {error.message}")


def refresh(machines: Session, warn: Report) -> None:
    """Follow a change of the machines or applications, if server.env has the deployed webhook."""
    fleet = machines.fleet
    names = fleet.in_order()[: 1 + _WATCHERS]
    try:
        webhook = environment.read(fleet.directory).get(environment.WEBHOOK, "").strip()
        if not webhook or len(names) == 1:
            return
        machines.ask(name for name in names if name not in machines.states)
    except UserError as error:
        warn(f"warning: the other machines may lack the current webhook: {error.message}")
        return
    first = machines.states.get(fleet.first)
    if first and environment.has_accepted(first, environment.WEBHOOK, webhook):
        update(machines, webhook, warn)


def _documents(fleet: Fleet, webhook: str, reachable: Collection[str]) -> dict[str, str]:
    # None may leave the message to a machine that has not got it.
    names = [name for name in fleet.in_order()[1 : 1 + _WATCHERS] if name in reachable]
    return {
        name: json.dumps(asdict(_watch(fleet, webhook, name, names[:position])))
        for position, name in enumerate(names)
    }


def _watch(fleet: Fleet, webhook: str, name: str, earlier: list[str]) -> Watch:
    first = fleet.first
    apps = ", ".join(app for app in sorted(fleet.apps) if first in fleet.apps[app].machines)
    result = (
        f"Until it is back, no machine updates, and no other problem is reported. (From {name})"
    )

    def message(text: str, level: Level, command: str = "") -> WebhookMessage:
        fields = {
            "id": 0,
            "at": "",
            "state": "resolved" if level is Level.GOOD else "firing",
            "problem": "first-machine",
            "kind": "first-machine-down",
            "level": Level.BAD,
            "command": command,
        }
        request = chat.request(webhook, chat.ChatMessage(text, level, "", command, fields))
        return WebhookMessage(
            url=str(request.url),
            headers=request.headers,
            body=request.body.decode(),
            has_time=request.has_fields,
        )

    runs = f" It runs {apps}." if apps else ""
    return Watch(
        earlier=tuple(fleet.machines[other] for other in earlier),
        machine_down=message(
            f"Proa: {first}, the first machine, does not answer.{runs} {result}",
            Level.BAD,
            f"proa machines empty {first} --to {name}" if apps else "proa status",
        ),
        server_down=message(
            f"Proa: {first} is up, but its update server does not answer. {result}",
            Level.BAD,
            f"proa ssh {first} journalctl -u proa-server -u proa-server-tls",
        ),
        back=message(f"Proa, resolved: {first} and its update server answer again.", Level.GOOD),
    )
