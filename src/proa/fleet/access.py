"""Reach a fleet's machines over SSH, and its update server through the API."""

from __future__ import annotations

import contextlib
import getpass
import json
import re
import secrets
import socket
import time
from collections.abc import Iterator

from proa import paths
from proa.client import http, logins
from proa.fleet.directory import PORT, Fleet
from proa.install.installation import work_directory
from proa.server.accounts import tokens
from proa.ssh import transfer
from proa.ssh.connection import Remote
from proa.wire.errors import ErrorKind, UserError

SERVER_HOME = "/var/lib/proa-server"
GENERATION = "/etc/proa/fleet/generation"
TIMEOUTS = ("-oConnectTimeout=20", "-oServerAliveInterval=15", "-oServerAliveCountMax=8")
_START_SECONDS = 180


def instance_id(fleet: Fleet) -> str:
    """Return what identifies the machines that were installed for a fleet."""
    return f"proa-fleet-{fleet.id}"


def is_member(fleet: Fleet, remote: Remote) -> bool:
    return instance_id(fleet) in transfer.read(remote, "/var/lib/proa/seed/meta-data")


def version_of(remote: Remote) -> str:
    return remote.run(". /usr/lib/os-release && echo $IMAGE_VERSION")


@contextlib.contextmanager
def connected(fleet: Fleet, name: str) -> Iterator[Remote]:
    """Log in to a machine as root, and check that the fleet's file is right about it."""
    address = fleet.address(name)
    with work_directory() as work:
        remote = Remote(address.destination, (*address.options, *TIMEOUTS), work / "ssh")
        with contextlib.closing(remote):
            remote.connect()
            remote.become_root()
            if not is_member(fleet, remote):
                hint = f"install it again, or run `proa machines remove {name}`"
                raise UserError(f"{remote.target} does not belong to this fleet", hint=hint)
            if int(transfer.read(remote, GENERATION) or 0) > fleet.installed_server.generation:
                hint = "get the current proa-fleet.json, and run `proa login`"
                raise UserError("somebody has replaced the fleet's first machine", hint=hint)
            yield remote


def user_name() -> str:
    """Return the name of this computer's user, as the server accepts it."""
    return re.sub(r"[^a-z0-9]+", "-", getpass.getuser().lower()).strip("-")[:24] or "owner"


def log_in(fleet: Fleet, first: Remote) -> str:
    """Get a token from the first machine and save it. Return its name."""
    fleet.private.mkdir(mode=0o700, parents=True, exist_ok=True)
    name_file = fleet.private / "login-name"
    if not paths.exists(name_file):  # another person may have the same names
        computer = re.sub(r"[^a-z0-9-]", "", socket.gethostname().lower().partition(".")[0])
        name_file.write_text(f"{user_name()}-{computer[:24]}-{secrets.token_hex(2)}")
    name = name_file.read_text()
    created = first.run(
        f"proa-server token create {name} --scope admin --replace --json", seconds=600
    )
    certificate = fleet.private / "server.crt"
    certificate.write_text(fleet.installed_server.certificate)
    logins.add_login(fleet.url, json.loads(created)["token"], certificate)
    if not paths.exists(fleet.keys):  # the public roots, with which releases are verified
        transfer.receive(first, "/var/lib/proa-builder/home/keys", ["roots"], fleet.keys, print)
    return name


def api(fleet: Fleet) -> contextlib.closing[http.Client]:
    """Return the client of the fleet's server."""
    if token := logins.read_logins().tokens.get(fleet.url):
        return contextlib.closing(http.Client(fleet.url, token))
    message = f"you are not logged in to {fleet.first}"
    raise UserError(message, hint="run `proa login`", kind=ErrorKind.DENIED)


def wait_for_server(fleet: Fleet) -> None:
    """Wait until the server accepts this computer's login."""
    end = time.monotonic() + _START_SECONDS
    while True:
        try:
            with api(fleet) as server:
                server.call(tokens.whoami)
            return
        except UserError as error:
            if error.kind is not ErrorKind.UNREACHABLE:
                raise
            if time.monotonic() > end:
                error.hint = (
                    f"open TCP port {PORT} in your provider's firewall, and repeat the command;"
                    f" or see `proa ssh {fleet.first} journalctl -u proa-server`"
                )
                raise
        time.sleep(1)
