"""Configure all tests, and provide their shared fixtures."""

from __future__ import annotations

import fcntl
import functools
import gc
import os
import random
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from support import effort, timing

if TYPE_CHECKING:
    from proa.testbed.site import Site
    from support.payload_machine import Network, Pair

# The tests must not reach a server or a database of the person who runs them.
for _name in (
    "PROA_SERVER",
    "PROA_TOKEN",
    "PROA_DB",
    "PROA_WEBHOOK",
    "PROA_AUTOPILOT_WEBHOOK",
    "PROA_HEARTBEAT",
):
    os.environ.pop(_name, None)

# Neither a busy host nor an earlier run may change the result.
settings.register_profile(
    "proa",
    max_examples=effort.cases(100),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    database=None,
    derandomize=False,
)
settings.load_profile("proa")
# Hypothesis also draws from the literals of all imported modules, so a seed would give other
# examples after each edit and in each worker. It has no setting for this.
providers._get_local_constants = getattr(providers, "Constants", None)  # Debian's does not do it

# Long files start early, so that all processes end at about the same time. Files that keep a
# processor busy alternate with those that mostly wait. Unit tests run during the first build.
ORDER = (
    *(f"machine/test_{n}.py" for n in ("random_faults", "tour", "platforms", "groups", "cluster")),
    *(f"machine/test_{n}.py" for n in ("takeover", "workload", "power_cuts", "health_tour")),
    *(f"machine/test_{n}.py" for n in ("quiet", "copies", "extensions", "container_faults")),
    *(f"machine/test_{n}.py" for n in ("tour_end", "released", "update", "boot")),
    "integration/test_tour.py",
    "unit/test_static.py",
    "unit/server/updates/test_year.py",
    "unit/machine/",
    "integration/test_cluster.py",
    *(f"integration/test_{n}.py" for n in ("released", "documents")),
    "unit/server/",
    *(f"integration/test_{n}.py" for n in ("reboots", "containers", "apps", "dashboard")),
    *(f"integration/test_{n}.py" for n in ("server_faults", "reboot_lock", "networkd", "etcd")),
    "machine/",
    "integration/",
    "",
)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    gc.set_threshold(50_000)  # most objects are freed without the collector
    config.option.hypothesis_seed = config.option.hypothesis_seed or effort.SEED
    if config.option.xmlpath:
        config.pluginmanager.register(timing.Timing())


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one process compile a file and its imports. The others then load the bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fcntl.flock(file, fcntl.LOCK_SH)
        return (yield)


def pytest_collection_finish():
    gc.freeze()  # otherwise, each full garbage collection visits all modules and tests


def pytest_runtest_setup():
    random.seed(effort.SEED)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Add the journals of the lab's fleet to the output of a failed test."""
    report = yield
    lab = getattr(item, "funcargs", {}).get("lab")
    if report.failed and report.when == "call" and hasattr(lab, "journals"):
        report.sections.append(("journals", lab.journals()))
    return report


def pytest_runtest_logreport(report):
    """Show a worker's failure at once, because the summary may be an hour away."""
    if report.failed and hasattr(report, "node"):
        lines = ("", f"FAILED {report.nodeid}", report.longreprtext, report.capstdout[-5000:])
        print(*lines, sep="\n", flush=True)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run each file's tests in one process, start with the longest, and mark those in slow.txt."""
    tests = Path(__file__).parent
    lines = (tests / "slow.txt").read_text().splitlines()
    slow = tuple(line for line in lines if line and not line.startswith("#"))

    def file(item: pytest.Item) -> str:
        return item.path.relative_to(tests).as_posix()

    for item in items:
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(file(item)))
        if f"{file(item)}::{item.name}".startswith(slow):
            item.add_marker(pytest.mark.slow)
    items.sort(key=lambda item: [*map(file(item).startswith, ORDER)].index(True))


@pytest.fixture
def in_memory():
    """Return a directory in memory, for tests that restore a machine hundreds of times."""
    parent = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(prefix="proa-power-", dir=parent) as path:
        yield Path(path)


# Fixtures import their modules only when they are used, because most tests do not need them.


@pytest.fixture(scope="session", autouse=True)
def prefer_qemu():
    from proa.testbed.machines import machine
    from support.priority import prefer

    start = machine.Machine.start

    def start_preferred(guest, *arguments, **options):
        start(guest, *arguments, **options)
        prefer(guest.record.qemu.pid)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine.Machine, "start", start_preferred)
        # On a busy host, two emulated processors spend their time waiting for each other.
        patch.setattr(machine, "Hardware", functools.partial(machine.Hardware, cpus=1))
        yield


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """Return two small releases with payloads that have several groups and windows."""
    from support import payload_machine

    with pytest.MonkeyPatch.context() as patch:
        payload_machine.use_small_groups(patch)
        yield payload_machine.make_pair(tmp_path_factory.mktemp("pair"))


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    """Replace the network with mirrors in memory."""
    from proa.machine.system import downloads
    from support.payload_machine import Network

    network = Network()
    monkeypatch.setattr(downloads, "download", network.download)
    return network


@pytest.fixture(scope="module")
def namespace() -> Iterator[str]:
    """Return a network namespace that has the addresses of metadata services."""
    from support import clouds

    with clouds.network_namespace() as name:
        yield name


@pytest.fixture(scope="session")
def postgres():
    if not Path("/usr/lib/postgresql").is_dir():
        pytest.skip("needs PostgreSQL, which `proa test` installs unless it has --quick")
    from support import postgres

    with postgres.running() as server:
        yield server


@pytest.fixture(scope="session")
def small_repository(tmp_path_factory):
    """Return a repository with small releases. Tests must not change it."""
    from support import fleet

    return fleet.make_repository(tmp_path_factory.mktemp("repository"))


@pytest.fixture(scope="session")
def new_sqlite_file(tmp_path_factory):
    """Return the database of a new server. To copy it is faster than to create the tables."""
    from proa.server.store.database import Store

    file = tmp_path_factory.mktemp("sqlite") / "server.db"
    Store(file).close()
    return file


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request, in_memory):
    """Return the location of a new server database of each kind.

    It is empty, unless the test uses ``update_server``, which would create the tables anyway.
    """
    needs_tables = "update_server" in request.fixturenames
    if request.param == "sqlite":
        if needs_tables:
            shutil.copy(request.getfixturevalue("new_sqlite_file"), in_memory / "server.db")
        return in_memory / "server.db"
    postgres = request.getfixturevalue("postgres")
    if needs_tables:
        return postgres.new_database_with_tables()
    return postgres.new_database()


@pytest.fixture
def update_server(database, small_repository):
    """Return the update server without HTTP."""
    from support import fleet

    with fleet.opened(database, small_repository) as server:
        yield server


@pytest.fixture(scope="session")
def site() -> Iterator[Site]:
    """Return a site with signing keys, for building and publishing releases."""
    from proa import paths
    from proa.lab import releases
    from proa.lab.tours import tour

    with tour.stage(paths.cache_dir(), keep=False) as new_tour:
        releases.make_keys(new_tour.site)
        yield new_tour.site


@pytest.fixture(scope="session")
def release(site: Site) -> Path:
    """Return a release of this code, or the one in PROA_GUEST_RELEASE."""
    from proa.lab import releases
    from proa.lab.tours import actions

    if existing := os.environ.get("PROA_GUEST_RELEASE"):
        return Path(existing)
    return releases.provide(site, "1.0.0", print, actions.recipe("1.0.0"))


@pytest.fixture(scope="module")
def stage():
    """Return a tour that has not begun. Its machines run in systemd-nspawn."""
    from proa import paths
    from proa.lab.tours import tour

    with tour.stage(paths.cache_dir(), keep=False) as new_tour:
        yield new_tour


@pytest.fixture
def machines(stage):
    """Return the cluster that the tour has started."""
    if stage.cluster is None or stage.failed:
        pytest.skip("needs the cluster of the tour")
    return stage.cluster
