"""Choose a version from a repository's signed files, without an update server."""

from __future__ import annotations

import json
import shutil
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urljoin

from proa.machine.system import downloads
from proa.machine.system.machine import System
from proa.machine.update.settings import Config
from proa.wire import omaha
from proa.wire.version import Version, parse

if TYPE_CHECKING:
    from proa.machine.update.trust import Repository

_PREFIX = "static+"


def base_of(server: str) -> str:
    """Return the URL of the repository that SERVER names, or "" for an update server."""
    if not server.startswith((_PREFIX, "file:///")):
        return ""
    return f"{server.removeprefix(_PREFIX).rstrip('/')}/"


def repository_of(server: str) -> str:
    """Return the URL of the repository that belongs to any kind of SERVER."""
    return base_of(server) or urljoin(server, "/repository/")


def as_server(place: str) -> str:
    """Return the value of SERVER for the directory or the URL of a repository."""
    if "://" not in place:
        return Path(place).absolute().as_uri()
    return place if base_of(place) else f"{_PREFIX}{place}"


def answer(
    system: System, config: Config, running: Version, timeouts: downloads.Timeouts, version: str
) -> omaha.AppResponse:
    """Return what an update server would answer. A ``version`` replaces that of the channel."""
    base = base_of(config.server)
    if version:
        return _offering(base, version)

    def decide() -> omaha.AppResponse:
        from proa.machine.update import trust  # large; the child's memory is freed afterwards

        return _decide(system, trust.Repository(system, base, timeouts), config.group, running)

    response: omaha.AppResponse = system.apart(decide)
    return response


def _decide(
    system: System, repository: Repository, channel: str, running: Version
) -> omaha.AppResponse:
    channel_offers = repository.channels().get(channel)
    if channel_offers is None:
        return omaha.AppResponse(omaha.DEFAULT_APP_ID, omaha.UNKNOWN_GROUP)
    now = datetime.fromtimestamp(system.now(), UTC)
    way_back = repository.ways_back().get(str(running))
    allowed_older = way_back.to if way_back and now < way_back.until else ()
    withheld = ""
    for offer in channel_offers:
        if not repository.has(offer.version):  # it was withdrawn
            continue
        if parse(offer.version) <= running and offer.version not in allowed_older:
            break
        turn = offer.turn_of(system.text("/etc/machine-id"))
        if turn <= now:
            return _offering(repository.base, offer.version)
        withheld = withheld or f"this machine gets {offer.version} at {turn:%Y-%m-%d %H:%M} UTC"
    if not repository.has(str(running)):  # the version before may never have been offered
        for version in filter(repository.has, allowed_older):
            return _offering(repository.base, version)
    check = omaha.UpdateCheck("noupdate")
    return omaha.AppResponse(omaha.DEFAULT_APP_ID, update_check=check, withheld=withheld)


def _offering(base: str, version: str) -> omaha.AppResponse:
    check = omaha.UpdateCheck("ok", (f"{base}targets/{version}/",), version)
    return omaha.AppResponse(omaha.DEFAULT_APP_ID, update_check=check)


def copy_of_last_metadata(system: System, directory: Path) -> str:
    """Make a repository from the metadata that this machine has last verified; return its URL."""
    stored = system.state_dir / "tuf"
    (directory / "metadata").mkdir()
    shutil.copy(stored / "timestamp.json", directory / "metadata")
    for name in ("snapshot.json", "targets.json"):
        number = int(json.loads((stored / name).read_bytes())["signed"]["version"])
        shutil.copy(stored / name, directory / "metadata" / f"{number}.{name}")
    return f"{directory.as_uri()}/"
