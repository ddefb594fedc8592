"""Stage releases on a machine of ``support.machine``. ``download`` replaces the network."""

from collections.abc import Callable, Iterator

from proa.machine.system import downloads
from proa.machine.update import stage
from support.machine import Machine, Release

_SERVED: dict[str, bytes] = {}


def download(
    url: str,
    start: int,
    size: int,
    timeouts: downloads.Timeouts,
    pause: Callable[[float], None],
    *,
    end: int,
) -> Iterator[bytes]:
    data = _SERVED[url]
    for offset in range(start, size, 100_000):
        yield data[offset : min(offset + 100_000, size)]


def put(machine: Machine, release: Release) -> None:
    """Stage a release as the updater does after it has checked the signatures."""
    machine.releases[release.root_hash] = release
    urls = {}
    for name, data in release.content.items():
        urls[name] = [f"http://server/{release.version}/{name}"]
        _SERVED[urls[name][0]] = data
    stage.Staging(
        machine.system(),
        stage.Release(release.manifest, urls),
        downloads.TIMEOUTS,
        lambda done, size: None,
        lambda line: None,
    ).run()
