"""Log in to a fleet's update server, and use its API through SSH."""

from __future__ import annotations

import contextlib
import getpass
import re
import secrets
import socket
import time
from pathlib import Path

from proa import paths
from proa.client import http, logins
from proa.fleet import directory
from proa.fleet.directory import PORT, Fleet
from proa.server.accounts import tokens, users
from proa.ssh.connection import Connection
from proa.ssh.errors import Unreachable
from proa.ssh.machines import Machine
from proa.wire import tasks
from proa.wire.errors import ErrorKind, UserError

_START_SECONDS = 600
"""As long as proa-server.service may take, for example to migrate its database."""
_LOGIN_NAME = "login-name"
# ssh has the same exit status if a machine rejects the login.
NO_ANSWER = re.compile(r"connect to host|timed out|connect failed")


class _Tunnel:
    """The way to the update server through the first machine's SSH server."""

    def __init__(self, fleet: Fleet) -> None:
        address = fleet.address(fleet.first)
        self._connection = Connection(address.destination, address.options)
        self._first = fleet.first
        self.silence = UserError(
            f"{fleet.first} is up, but its update server does not answer",
            hint=f"see `proa ssh {fleet.first} journalctl -u proa-server -u proa-server-tls`\n"
            "  if a release has broken it, run `proa deploy --rescue`",
        )

    def open(self) -> Path:
        try:
            self._connection.connect()
        except Unreachable as error:
            if not NO_ANSWER.search(error.message):
                raise
            raise Unreachable(
                f"{self._first}, the first machine, does not answer",
                hint=f"{error.message}\n"
                "  check your own network, and then the machine in your provider's console\n"
                f"  to restore its applications elsewhere: proa machines empty {self._first}\n"
                "  if it is lost, replace it: proa install root@ADDRESS --restore proa.backup",
            ) from None
        return self._connection.socket_to(PORT)

    def close(self) -> None:
        self._connection.close()


def user_name() -> str:
    """Return the name of this computer's user, as the server accepts it."""
    return re.sub(r"[^a-z0-9]+", "-", getpass.getuser().lower()).strip("-")[:24] or "owner"


def log_in(fleet: Fleet, first: Machine) -> str:
    """Get a token from the first machine and save it. Return its name."""
    fleet.private.mkdir(mode=0o700, parents=True, exist_ok=True)
    name_file = fleet.private / _LOGIN_NAME
    if not paths.exists(name_file):  # another person may have the same names
        computer = re.sub(r"[^a-z0-9-]", "", socket.gethostname().lower().partition(".")[0])
        name_file.write_text(f"{user_name()}-{computer[:24]}-{secrets.token_hex(2)}")
    name = name_file.read_text()
    token = first.run(tasks.CreateLogin(name))
    certificate = fleet.private / "server.crt"
    certificate.write_text(fleet.installed_server.certificate)
    logins.add_login(fleet.url, token, certificate)
    if not paths.exists(fleet.keys):  # the public roots, with which releases are verified
        first.download(tasks.DownloadRoots(), fleet.keys)
    return name


def api(fleet: Fleet) -> contextlib.closing[http.Client]:
    """Return the client of the fleet's server."""
    if token := logins.read_logins().tokens.get(fleet.url):
        return contextlib.closing(http.Client(fleet.url, token, _tunnel(fleet)))
    message = f"you are not logged in to {fleet.first}"
    raise UserError(message, hint="run `proa login`", kind=ErrorKind.DENIED)


def client(url: str) -> http.Client:
    """Return the client of any server, with the token of ``$PROA_TOKEN`` or `proa login`."""
    fleet = directory.find()
    if fleet is None or fleet.server is None or url != fleet.url:
        return http.log_in(url)
    return http.Client(url, logins.find_token(url), _tunnel(fleet))


def _tunnel(fleet: Fleet) -> _Tunnel | None:
    """Return None for a person who has only been given a token, and has never logged in by SSH."""
    return _Tunnel(fleet) if paths.exists(fleet.private / _LOGIN_NAME) else None


def dashboard_path(fleet: Fleet) -> str:
    """Return the path of a link that logs this computer's user in to the dashboard."""
    name = user_name()
    with api(fleet) as server:
        if all(user.name != name for user in server.call(users.list_users)):
            server.call(users.add_user, name, users.Role.ADMINISTER)
        return server.call(users.create_link, name, set_password=False).path


def wait_for_server(fleet: Fleet) -> None:
    """Wait until the server accepts this computer's login."""
    end = time.monotonic() + _START_SECONDS
    while True:
        try:
            with api(fleet) as server:
                server.call(tokens.whoami)
            return
        except UserError as error:
            if error.kind is not ErrorKind.UNREACHABLE or time.monotonic() > end:
                raise
        time.sleep(1)
