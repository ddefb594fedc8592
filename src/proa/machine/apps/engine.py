"""Ask Docker and Caddy through their sockets. A switch asks too often to start their clients."""

from __future__ import annotations

import http.client
import json
import socket
import urllib.parse
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from proa.machine.apps.errors import AppError, Reporter, Unavailable
from proa.machine.system.machine import System

_SECONDS = 300  # the first request may have to start Docker
_START_SECONDS = 900  # an emulated machine on a busy host needs many minutes
_DOCKER_HINT = "`journalctl -u docker` on the machine shows why"


def start_docker(system: System, reporter: Reporter) -> None:
    """Start Docker if it does not run. A request would start it too, but without progress."""
    if system.path("/run/docker.pid").exists():
        return
    reporter.progress("starting Docker")
    if system.run(["systemctl", "start", "docker.service"], _START_SECONDS).code != 0:
        raise Unavailable("Docker does not start", hint=_DOCKER_HINT)


def request(path: Path, target: str, body: bytes | None = None) -> tuple[int, bytes]:
    """Return the status and the body of an answer, or raise OSError. A ``body`` is JSON to post."""
    connection = http.client.HTTPConnection("127.0.0.1")
    connection.sock = socket.socket(socket.AF_UNIX)
    headers = {"Content-Type": "application/json", "Cache-Control": "must-revalidate"}
    try:
        connection.sock.settimeout(_SECONDS)
        connection.sock.connect(str(path))
        connection.request("GET" if body is None else "POST", target, body, headers)
        response = connection.getresponse()
        return response.status, response.read()
    except http.client.HTTPException as error:
        raise ConnectionError(repr(error)) from None
    finally:
        connection.close()


def inspect(system: System, path: str, **query: str) -> Any:
    """Return Docker's description at a path like ``images/NAME/json``, or None if it has none."""
    target = f"/{urllib.parse.quote(path, safe='/:@')}?{urllib.parse.urlencode(query)}"
    try:
        status, body = request(system.path("/run/docker.sock"), target)
    except OSError as error:
        raise Unavailable(f"Docker does not answer: {error}", hint=_DOCKER_HINT) from None
    if status == 404:
        return None
    if status != 200:
        raise Unavailable(f"Docker cannot describe {path}: {body.decode(errors='replace').strip()}")
    return json.loads(body)


def create_container(system: System, name: str, settings: Mapping[str, Any]) -> None:
    """Create a container. Unlike the arguments of Docker's client, its variables stay secret."""
    body = json.dumps(settings).encode()
    status, answer = request(
        system.path("/run/docker.sock"), f"/containers/create?name={name}", body
    )
    if status != 201:
        raise AppError(f"cannot create {name}", output=answer.decode(errors="replace"))
