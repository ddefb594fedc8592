"""Find out which other machines could answer for an application.

A proxy accepts a request even if its own copy is down, and the sender cannot take that back.
"""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from http import HTTPStatus

from proa.machine.apps import requests
from proa.machine.apps.store import App, Route
from proa.machine.apps.web import destinations
from proa.machine.apps.web.destinations import Answer
from proa.machine.fleet import store as map_store
from proa.wire.fleet_map import PROXY_PORT

_CONNECT_SECONDS = 1
_ANSWER_SECONDS = 3


def check(app: App) -> None:
    """Send the application's checks to its other copies, and use only those that pass."""
    system = app.system
    peers = destinations.candidates(map_store.read(system), map_store.own_name(system), app.name)
    paths = {
        replace(route, port=PROXY_PORT): requests.target(revision, route)[0]
        for revision in destinations.revisions(app)
        for route in revision.routes
    }
    if not peers or not paths:
        return
    with ThreadPoolExecutor(len(peers)) as pool:
        answers = dict(zip(peers, pool.map(lambda peer: _ask(peer, paths), peers), strict=True))
    with app.locked("peers"):
        system.files.replace(destinations.answers_file(app), json.dumps(answers))
    destinations.update(app)


def _ask(address: str, paths: dict[Route, str]) -> Answer:
    try:
        socket.create_connection((address, PROXY_PORT), _CONNECT_SECONDS).close()
    except OSError:
        return Answer.UNREACHABLE
    for route, path in paths.items():
        status = requests.status(address, route, path, _ANSWER_SECONDS)
        if status == HTTPStatus.BAD_GATEWAY:  # a gRPC server speaks only HTTP/2
            status = requests.grpc_status(address, route, _ANSWER_SECONDS)
        if status is None or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return Answer.FAILS
    return Answer.WORKS
