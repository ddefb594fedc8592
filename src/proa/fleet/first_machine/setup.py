"""Give the machines what their roles need. Each function can be repeated at any time."""

from __future__ import annotations

import time
from collections.abc import Mapping

from proa.client.http import Client
from proa.fleet import access
from proa.fleet.access import SERVER_HOME
from proa.fleet.directory import LOOPBACK_PORT, PORT, Fleet
from proa.fleet.first_machine import builder, signing
from proa.fleet.first_machine.inputs import Inputs
from proa.fleet.first_machine.new_server import RETIRE, UNITS
from proa.machine.update import ENROL_TOKEN
from proa.progress import Report
from proa.server.accounts import tokens
from proa.server.model import Trust
from proa.server.updates import autopilot, inventory, machines
from proa.server.updates.rollouts import SERVER_LABEL
from proa.ssh import transfer
from proa.ssh.connection import Remote
from proa.ssh.transfer import Files
from proa.wire.errors import UserError
from proa.wire.text import printable

_SETTINGS = "/etc/proa/fleet/update.conf"
_ONLINE_KEYS = f"{SERVER_HOME}/keys/online"
_ENROL_SECONDS = 180


def follow_server(fleet: Fleet, name: str, remote: Remote, channel: str) -> bool:
    """Give a machine its update server and its firewall. Return whether that is new."""
    server = fleet.installed_server
    is_first = name == server.machine
    # Also by HTTPS, so that the first machine's verdict covers all that the others depend on.
    url = f"https://127.0.0.1:{PORT}" if is_first else fleet.url
    ports = ["80", "443", "443/udp", *([str(PORT)] if is_first else [])]
    files = {
        access.GENERATION: [str(server.generation)],
        "/etc/proa/fleet/server.crt": server.certificate.splitlines(),
        "/etc/proa/fleet/server.env": [f"PROA_PROXY_URL={fleet.url}"],
        _SETTINGS: [
            f"SERVER={url}/v1/update/",
            f"GROUP={channel}",
            f"MACHINE_ALIAS={name}",
        ],
        "/etc/proa/firewall/fleet": ports,
    }
    written = [
        transfer.write(remote, path, "\n".join([*lines, ""])) for path, lines in files.items()
    ]
    remote.run("/usr/lib/proa/update-firewall")
    if not is_first:
        remote.run(RETIRE, seconds=600)
    return any(written)


def name_of(remote: Remote) -> str:
    """Return the name that a machine has in its fleet, or "" if it has not got one yet."""
    return transfer.read(remote, _SETTINGS).partition("MACHINE_ALIAS=")[2]


def outdated_inputs(fleet: Fleet, first: Remote, inputs: Inputs) -> dict[str, Files]:
    """Return the directories of the autopilot that have changed."""
    directories = dict(inputs.directories)
    signing.catch_up(fleet, first)
    if signing.has_offline_keys(fleet) and not signing.lacks_machine_key(fleet):
        directories["home/keys"] = signing.for_autopilot(fleet)
    return builder.outdated(first, directories)


def update_first(fleet: Fleet, first: Remote, changed: Mapping[str, Files], report: Report) -> None:
    """Send changed inputs and online keys, and make sure that the server runs with them."""
    if changed:
        builder.send(first, changed, report)
    online = transfer.files_in(fleet.keys / "online")
    if signing.has_online_keys(fleet) and not transfer.has(
        first, _ONLINE_KEYS, transfer.fingerprint(online)
    ):
        transfer.send(first, _ONLINE_KEYS, online, transfer.fingerprint(online), report)
    first.run(f"chown -R proa-server: {SERVER_HOME}/keys")
    first.run(f"systemctl --no-block {'restart' if 'settings' in changed else 'start'} {UNITS}")


def log_in_autopilot(first: Remote, server: Client, channel: str) -> None:
    if not transfer.read(first, f"{builder.HOME}/token"):
        # From now on, the server raises an alert if the autopilot never reports.
        server.call(autopilot.report_run, channel, True, "It was set up, and has not run yet.")
        new = server.call(tokens.create_token, "autopilot", tokens.Scope.SHIP, replaces=True)
        login = f"PROA_SERVER=http://127.0.0.1:{LOOPBACK_PORT}\nPROA_TOKEN={new.token}\n"
        transfer.write(first, f"{builder.HOME}/token", login, 0o600)


def start_autopilot(first: Remote) -> None:
    first.run(f"systemctl start --no-block proa-autopilot.timer {builder.UNIT}")


def enrol(fleet: Fleet, name: str, remote: Remote, server: Client) -> None:
    """Make the server trust a machine's key, with a token that works once."""
    machine_id = transfer.read(remote, "/etc/machine-id")
    if not _is_enrolled(server, machine_id):
        token_name = f"install-{machine_id[:8]}"
        new = server.call(
            tokens.create_token,
            token_name,
            tokens.Scope.ENROL,
            valid_seconds=3600,
            uses=1,
            replaces=True,
        )
        transfer.write(remote, ENROL_TOKEN, f"{new.token}\n", 0o600)
    end = time.monotonic() + _ENROL_SECONDS
    while True:
        output = remote.run("proactl update --check 2>&1 || true", seconds=900)
        if _is_enrolled(server, machine_id):
            break
        if time.monotonic() > end:
            hint = f"it must reach {fleet.url}; then repeat the command"
            raise UserError(f"{name} cannot enrol: {printable(output)}", hint=hint)
        time.sleep(3)
    # Only a scheduled check makes the machine follow the server's pace.
    remote.run(f"rm -f {ENROL_TOKEN}; systemctl start --no-block proa-update.service")
    role = "yes" if name == fleet.first else None
    server.call(machines.label_machine, machine_id, {SERVER_LABEL: role})
    for earlier in server.call(inventory.list_machines, query=name).machines:
        if earlier.alias == name and earlier.id != machine_id:  # before it was installed again
            server.call(machines.remove_machines, [earlier.id])


def _is_enrolled(server: Client, machine_id: str) -> bool:
    found = server.call(inventory.list_machines, query=machine_id, trust=Trust.SIGNED).machines
    return any(machine.id == machine_id for machine in found)
