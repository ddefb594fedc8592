"""Two applications for the lab's fleet, and their visitors.

``db`` is PostgreSQL, and shares its port with ``shop``. That is the ledger: it has no local data,
and keeps a pool of connections to the database.
"""

from __future__ import annotations

import http.client
import itertools
import socket
import ssl
from collections.abc import Sequence

import yaml

from proa.lab.machines import wiring
from proa.lab.machines.fleet import LabFleet
from proa.lab.owner_files import DOMAIN
from proa.lab.provider import FLEET
from proa.lab.services import images, ledger

PASSWORD = "correct-horse"  # noqa: S105 (only for the lab)

_CONNECT_SECONDS = 1
_ANSWER_SECONDS = 60


class Browser:
    """Connects to the shop on one of some machines, and tries the next one if it cannot.

    It begins with each machine ``in_turn``, or else always with the first one.
    """

    def __init__(self, lab: LabFleet, names: Sequence[str], *, in_turn: bool = True) -> None:
        self._network = lab.machines.network
        self._addresses = [lab.addresses[name] for name in names]
        self._turns = itertools.count(step=int(in_turn))
        self._tls = ssl.create_default_context(cafile=lab.hosting.authority.root)

    def connect(self) -> http.client.HTTPConnection:
        """Return a connection. Once a machine has accepted it, no other one is tried."""
        first = next(self._turns) % len(self._addresses)
        errors = []
        for address in (*self._addresses[first:], *self._addresses[:first]):
            plain = wiring.open_socket(self._network)
            plain.settimeout(_CONNECT_SECONDS)
            try:
                plain.connect((address, 443))
            except OSError as error:
                plain.close()
                errors.append(f"{address}: {error}")
                continue
            plain.settimeout(_ANSWER_SECONDS)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = http.client.HTTPConnection(DOMAIN)
            try:
                connection.sock = self._tls.wrap_socket(plain, server_hostname=DOMAIN)
            except OSError as error:
                raise ConnectionError(f"TLS with {address}: {error}") from None
            return connection
        raise ConnectionError("; ".join(errors))


def write(lab: LabFleet) -> None:
    """Write db/compose.yaml and shop/compose.yaml into the fleet's directory, and push images."""
    registry = lab.hosting.registry
    database = {
        "image": registry.push(images.POSTGRES, "postgres:17"),
        # Otherwise, a transaction of a dead machine would keep its locks for hours.
        "command": "postgres -c idle_in_transaction_session_timeout=10s",
        "environment": {"POSTGRES_USER": "ledger", "POSTGRES_PASSWORD": PASSWORD},
        "volumes": ["data:/var/lib/postgresql/data"],
    }
    web = {
        "image": registry.push(ledger.LEDGER, "ledger:1"),
        "environment": {
            "STORE": "postgresql",
            "DATABASE_HOST": "db.service.internal",
            "DATABASE_PASSWORD": PASSWORD,
        },
        "ports": ["8080"],
    }
    documents = {
        "db": {
            "services": {"postgres": database},
            "volumes": {"data": None},
            "x-proa": {"share": {"5432": "shop"}},
        },
        "shop": {"services": {"web": web}, "x-proa": {"acme_directory": lab.hosting.authority.url}},
    }
    for name, document in documents.items():
        lab.laptop.write(f"{FLEET}/{name}/compose.yaml", yaml.safe_dump(document, sort_keys=False))


def deploy(lab: LabFleet, *, db: str, web: Sequence[str]) -> None:
    """Deploy the database to one machine and the shop to several, and wait until each answers."""
    write(lab)
    lab.hosting.point(DOMAIN, web)
    lab.type(f"proa deploy db/compose.yaml {db}")
    lab.type(f"proa deploy shop/compose.yaml {' '.join(web)} --domain {DOMAIN}")
    for name in web:
        client(lab, [name]).wait()


def client(lab: LabFleet, names: Sequence[str]) -> ledger.Client:
    """Return a client that sends its requests to these machines."""
    return ledger.Client(Browser(lab, names))


def visitor(lab: LabFleet, names: Sequence[str], *, pause: float = 0.25) -> ledger.Writer:
    """Return a writer for a ``with`` block. It never repeats a request."""
    return ledger.Writer(Browser(lab, names), pause=pause)


def lost(lab: LabFleet, writer: ledger.Writer, names: Sequence[str]) -> set[int]:
    """Return the acknowledged writes that the database lacks. These machines are asked."""
    acknowledged = writer.ids()
    return acknowledged - client(lab, names).entries()
