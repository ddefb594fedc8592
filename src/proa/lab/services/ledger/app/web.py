"""Serve a ledger by HTTP. Answers are JSON, and every error has the status 500.

====================== ===========================================================
GET /                  the schema, if the store is readable
GET /entries           all IDs, in order
GET /check             the sizes, if the engine's check and the invariant pass
POST /entries          the ID of a new entry, once it is durable
POST /fill?megabytes=N adds random data, which cannot be compressed
====================== ===========================================================
"""

from __future__ import annotations

import http.server
import json
import os
import socketserver
import sys
import threading
import urllib.parse

from proa.lab.services.ledger.app.store import Store, digest_of


class CheckError(Exception):
    """The ledger is damaged."""


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128

    def __init__(self, address: tuple[str, int], store: Store, *, is_broken: bool = False) -> None:
        super().__init__(address, _Handler)
        self._store = store
        self._is_broken = is_broken
        # SQLite makes a blocked writer sleep, which would look like a slow machine.
        self._writing = threading.Lock()

    def answer(self, method: str, target: str) -> object:
        """Return the answer to a request, or None if there is no such page."""
        if self._is_broken:
            raise RuntimeError("this revision has FAULT=error")
        url = urllib.parse.urlsplit(target)
        match method, url.path:
            case "GET", "/":
                self._store.probe()
                return {"schema": self._store.schema}
            case "GET", "/entries":
                return sorted(self._store.read().notes)
            case "GET", "/check":
                return self._check()
            case "POST", "/entries":
                with self._writing:
                    return self._store.add()
            case "POST", "/fill":
                return self._fill(int(urllib.parse.parse_qs(url.query)["megabytes"][0]))
        return None

    def _check(self) -> dict[str, int]:
        problems = list(self._store.engine_problems())
        content = self._store.read()
        problems += self._store.violations(content)
        megabytes = 0
        for digest, data in self._store.ballast():
            megabytes += 1
            if digest_of(data) != digest:
                problems.append(f"the ballast {digest} is damaged")
        if problems:
            raise CheckError("; ".join(problems[:5]))
        return {"schema": self._store.schema, "entries": len(content.notes), "megabytes": megabytes}

    def _fill(self, megabytes: int) -> int:
        for _ in range(megabytes):
            data = os.urandom(1 << 20)
            self._store.add_ballast(digest_of(data), data)
        return megabytes


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self._respond()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self._respond()

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass

    def _respond(self) -> None:
        try:
            answer = self.server.answer(self.command, self.path)
            status = 404 if answer is None else 200
        except Exception as error:
            answer, status = f"{type(error).__name__}: {error}", 500
            print(f"{self.command} {self.path}: {answer}", file=sys.stderr)
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
