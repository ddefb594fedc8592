"""Questions about the applications of the lab's fleet, for tests in which machines are lost."""

import json
import time

from proa.lab.provider import FLEET


def sql(lab, machine, statement):
    command = f'docker exec db-postgres-1 psql -U ledger -Atc "{statement}"'
    return lab.on(machine, command).strip()


def apps_on(lab, machine):
    return {row["name"]: row for row in json.loads(lab.on(machine, "proactl apps --json"))}


def wait_for(lab, machine, app, health, seconds=90):
    end = time.monotonic() + seconds
    while (row := apps_on(lab, machine)[app])["health"] != health:
        assert time.monotonic() < end, row
        time.sleep(1)
    return row


def machines_of(lab):
    fleet = json.loads((lab.laptop.home / FLEET / "proa-fleet.json").read_text())
    return {name: app["machines"] for name, app in fleet["apps"].items()}


def has_started_since_boot(lab, machine, app):
    events = (
        "docker events --since 1h --until 0s -f event=start --format '{{.Actor.Attributes.name}}'"
    )
    return any(name.startswith(f"{app}-") for name in lab.on(machine, events).split())
