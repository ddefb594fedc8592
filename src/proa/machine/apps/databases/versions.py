"""Detect from an image which database it has, and in which format. No disk, network or clock."""

from __future__ import annotations

import re
from dataclasses import dataclass

from proa.machine.apps.store import Model

POSTGRESQL = "PostgreSQL"
REDIS = "Redis"

# The official image's name, its variable with the version, and how many numbers name a format.
_KNOWN = {
    POSTGRESQL: ("postgres", "PG_MAJOR", 1),
    "MySQL": ("mysql", "MYSQL_VERSION", 2),
    "MariaDB": ("mariadb", "MARIADB_VERSION", 2),
    "MongoDB": ("mongo", "MONGO_VERSION", 2),
    REDIS: ("redis", "REDIS_VERSION", 2),
}


@dataclass(frozen=True)
class Series:
    """The versions of a database that can read one another's files."""

    engine: str
    numbers: tuple[int, ...]
    """They can be incomplete, or missing, if only a tag is known."""

    def __str__(self) -> str:
        return f"{self.engine} {'.'.join(map(str, self.numbers))}".strip()

    def is_after(self, other: Series) -> bool:
        length = min(len(self.numbers), len(other.numbers))
        return self.engine == other.engine and self.numbers[:length] > other.numbers[:length]


def variables(description: Model) -> dict[str, str]:
    """Return the environment in Docker's description of an image or a container."""
    entries = description.get("Config", {}).get("Env") or ()
    return dict(entry.partition("=")[::2] for entry in entries)


def series(service: Model, image: Model) -> Series | None:
    """Return the database of a service. ``image`` is Docker's description, or else empty."""
    name, _, tag = service.get("image", "").partition("@")[0].rpartition("/")[2].partition(":")
    environment = variables(image)
    for engine, (official, variable, length) in _KNOWN.items():
        if variable in environment or name == official:
            # Debian's versions can have an epoch.
            version = environment.get(variable, tag).rpartition(":")[2]
            numbers = re.match(r"[0-9]+(\.[0-9]+)*|", version)
            parts = numbers[0].split(".") if numbers and numbers[0] else []
            return Series(engine, tuple(map(int, parts[:length])))
    return None
