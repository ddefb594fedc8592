"""Write the Compose file of a ledger, and provide the images that it names."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from proa.lab.services import images
from proa.lab.services.ledger.image import LEDGER
from proa.lab.services.registry import Registry
from proa.progress import Report
from proa.testbed.machines.shell import Shell

STORES = ("postgresql", "mysql", "mariadb", "sqlite", "sqlite-wal", "redis", "files", "mongodb")
IMAGES = {
    "ledger:1": LEDGER,
    "mariadb:11.8": images.MARIADB,
    "mongo:8.0": images.MONGODB,
    "mysql:8.4": images.MYSQL,
    "mysql:9": images.MYSQL_9,
    "postgres:17": images.POSTGRES,
    "postgres:18": images.POSTGRES_18,
    "redis:8": images.REDIS,
}

Provider = Callable[[str], str]
"""Makes one of :data:`IMAGES` available, and returns the name for a Compose file."""

_PASSWORD = "correct-horse"  # noqa: S105 (only for the lab)


@dataclass(frozen=True)
class _Database:
    image: str
    environment: Mapping[str, str] = field(default_factory=dict)
    command: str = ""


def _login(prefix: str) -> dict[str, str]:
    values = {"USER": "ledger", "DATABASE": "ledger", "PASSWORD": _PASSWORD}
    return {f"{prefix}_{name}": value for name, value in values.items()}


_DATABASES = {
    "postgresql": _Database(
        "postgres:17", {"POSTGRES_USER": "ledger", "POSTGRES_PASSWORD": _PASSWORD}
    ),
    "mysql": _Database("mysql:8.4", {**_login("MYSQL"), "MYSQL_ROOT_PASSWORD": _PASSWORD}),
    "mariadb": _Database("mariadb:11.8", {**_login("MARIADB"), "MARIADB_ROOT_PASSWORD": _PASSWORD}),
    "redis": _Database("redis:8", command="redis-server --appendonly yes --appendfsync always"),
    "mongodb": _Database("mongo:8.0", command="mongod --replSet ledger --quiet"),
}


def in_registry(registry: Registry) -> Provider:
    """Return a provider that pushes each image once."""
    return functools.cache(lambda name: registry.push(IMAGES[name], name))


def on_machine(shell: Shell, caches: Path, report: Report = print) -> Provider:
    """Return a provider that imports each image once into the Docker of a machine."""

    @functools.cache
    def provide(name: str) -> str:
        archive = images.archive(caches, IMAGES[name], report).read_bytes()
        shell.run(f"sudo {IMAGES[name].import_command(name)}", stdin=archive, timeout=600)
        return name

    return provide


def compose(
    store: str,
    provide: Provider,
    *,
    schema: int = 1,
    fault: str = "",
    database: str = "",
    job: bool = False,
    worker: bool = False,
) -> dict[str, Any]:
    """Return a Compose file with the service ``web``, and ``db`` if the store is a server.

    ``database`` chooses another of :data:`IMAGES` for ``db``. ``job`` adds the service ``migrate``,
    which must succeed before the others start. ``worker`` adds the service ``worker``.
    """
    server = _DATABASES.get(store)

    def ledger(**keys: object) -> dict[str, Any]:
        environment = {"STORE": store, "SCHEMA": str(schema), **({"FAULT": fault} if fault else {})}
        service = {"image": provide("ledger:1"), "environment": environment, **keys}
        if server:
            environment["DATABASE_PASSWORD"] = _PASSWORD
            service["depends_on"] = {"db": {"condition": "service_started"}}
        else:
            service["volumes"] = ["data:/data" if store == "files" else "./data:/data"]
        return service

    services = {"web": ledger(ports=["8080"])}
    if worker:
        services["worker"] = ledger(command="worker")
    if job:
        for service in services.values():
            condition = {"condition": "service_completed_successfully"}
            service.setdefault("depends_on", {})["migrate"] = condition
        services["migrate"] = ledger(command="migrate")
    if server:
        services["db"] = _database_service(server, database or server.image, provide)
        return {"services": services, "volumes": {"db": None}}
    return {"services": services, **({"volumes": {"data": None}} if store == "files" else {})}


def _database_service(server: _Database, image: str, provide: Provider) -> dict[str, Any]:
    """Return the service of a database, with its volume where the image's manual puts it."""
    service = {
        "image": provide(image),
        "command": server.command,
        "environment": dict(server.environment),
        "volumes": [f"db:{IMAGES[image].volumes[-1]}"],
    }
    return {key: value for key, value in service.items() if value}
