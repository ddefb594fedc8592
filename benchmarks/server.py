"""The update server with a million machines: update checks, listings, pages and memory.

    PYTHONPATH=src python -m benchmarks.server > benchmarks/results/server.txt

wrk (Debian's package) sends the checks of random machines on 64 connections, in turn to
`proa serve` and to a constant answer from Starlette on uvicorn with h11. The result is the median
ratio of their rates. Every answer must be the expected one. Half of the machines sign their checks.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import hashlib
import itertools
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import astuple, dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from proa import paths
from proa.factory import cache
from proa.lab.services import simulated_machine, simulation
from proa.server import model
from proa.server.accounts import users
from proa.server.model import Status, Trust
from proa.server.repository import catalogue
from proa.server.store import events, health_reports, history, machines
from proa.server.store.database import Store
from proa.server.updates import health
from proa.testbed import process
from proa.testbed.machines.machine import free_port, port_in_use
from proa.testbed.process import Process
from proa.testbed.site import Site
from proa.wire import manifest, omaha, report, version
from proa.wire.errors import UserError

HERE = Path(__file__).resolve().parent
OLD = "1.0.0"
NEW = "1.1.0"
_SIGNED = simulated_machine.Behaviour(group="stable", version=OLD)
_UNSIGNED = replace(_SIGNED, legacy=True)
_NO_UPDATE = 'status="noupdate"'
_OFFER = f'<manifest version="{NEW}"'
_RESPONSE = omaha.Response(
    "proa", (omaha.AppResponse("app", update_check=omaha.UpdateCheck("noupdate")),)
)
_ANSWER = omaha.dump_response(_RESPONSE)


async def _constant(request: Request) -> Response:
    await request.body()
    return Response(_ANSWER, media_type=omaha.CONTENT_TYPE)


CONSTANT = Starlette(routes=[Route("/v1/update/", _constant, methods=["POST"])])


@dataclass(frozen=True)
class Server:
    """A running server."""

    process: Process
    url: str

    def processor_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def peak_megabytes(self) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


@dataclass(frozen=True)
class Round:
    """Requests per second, and milliseconds: processor time per request, and 99th percentile."""

    rate: float
    processor: float
    p99: float


@dataclass(frozen=True)
class Bench:
    """Both servers, a client of the REST API, and the options."""

    site: Site
    proa: Server
    constant: Server
    api: httpx.Client
    options: argparse.Namespace


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure the update server.")
    parser.add_argument("--machines", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--seconds", type=int, default=3, help="of a round; default: %(default)s")
    options = parser.parse_args()
    if options.machines < 1000:
        parser.error("use at least 1000 machines")
    try:
        if not shutil.which("wrk"):
            raise UserError("wrk is missing; install it with `apt-get install wrk`")
        with cache.scratch(paths.cache_dir()) as work, _servers(work, options) as bench:
            measure(bench)
    except UserError as error:
        _say(f"server: {error}")
        return 1
    return 0


def measure(bench: Bench) -> None:
    """Print all figures."""
    print(f"{bench.options.machines:,} machines, SQLite, {os.cpu_count()} processors\n")
    print(f"{'':<30}{'per second':>20}{'processor, ms':>20}")
    print(f"{'update checks':<22}{'ratio':>8}" + f"{'proa':>10}{'constant':>10}" * 2 + "  p99, ms")
    _compare(bench, "no update", _NO_UPDATE)
    start = _timed(bench, "POST", "/api/v1/rollouts/stable/start", json={"version": NEW})
    _compare(bench, "in a rollout", _NO_UPDATE)
    listings = {name: _listing(bench, path) for name, path in _listings(bench).items()}
    pages = {path: _page(bench, path) for path in _pages(bench)}
    _timed(bench, "PUT", "/api/v1/channels/stable", json={"version": NEW})
    _compare(bench, "first offer", _OFFER)
    print(f"\n{'REST API, ms':<30}{'median':>10}{'slowest':>10}")
    for name, times in listings.items():
        print(f"{name:<30}{statistics.median(times):10.0f}{max(times):10.0f}")
    print(f"{'start a rollout':<30}{start:10.0f}")
    print(f"\n{'dashboard, ms':<30}{'median':>10}{'slowest':>10}{'kB':>10}")
    for path, (times, size) in pages.items():
        print(f"{path:<30}{statistics.median(times):10.0f}{max(times):10.0f}{size / 1000:10.0f}")
    print(f"\npeak memory: {bench.proa.peak_megabytes():.0f} MB")
    print(f"database: {bench.site.database.stat().st_size / 1e6:.0f} MB")


# --- Update checks ------------------------------------------------------------------------------


def _compare(bench: Bench, name: str, expected: str) -> None:
    """Print the medians of several rounds, for unsigned and for signed checks."""
    for signed in (False, True):
        title = f"{name}, signed" if signed else name
        _say(f"measuring: {title}")
        requests = _requests(bench, signed)
        ours = []
        theirs = []
        for _ in range(bench.options.rounds):
            theirs.append(_wrk(bench, bench.constant, [next(requests)], _NO_UPDATE))
            enough = int(theirs[-1].rate * bench.options.seconds * 1.2)
            ours.append(_wrk(bench, bench.proa, list(itertools.islice(requests, enough)), expected))
        ratio = statistics.median(a.rate / b.rate for a, b in zip(ours, theirs, strict=True))
        a = _median(ours)
        b = _median(theirs)
        figures = f"{a.rate:10.0f}{b.rate:10.0f}{a.processor:10.2f}{b.processor:10.2f}{a.p99:9.0f}"
        print(f"{title:<22}{ratio:8.2f}{figures}", flush=True)


def _requests(bench: Bench, signed: bool) -> Iterator[bytes]:
    """Yield the checks of the signing or the other machines, in a random order."""
    numbers = [n for n in range(1 + signed, bench.options.machines + 1, 2) if not _has_failed(n)]
    random.shuffle(numbers)
    for number in itertools.cycle(numbers):
        yield simulation.message(_after_first_check(number), time.time_ns() // 1000)


def _wrk(bench: Bench, server: Server, requests: Sequence[bytes], expected: str) -> Round:
    file = bench.site.home / "requests"
    file.write_bytes(b"\0".join(requests))
    load = ["-t1", "-c64", f"-d{bench.options.seconds}s", "--timeout=30s"]
    command = ["wrk", *load, "-s", str(HERE / "server.lua"), server.url, "--", str(file), expected]
    before = server.processor_seconds()
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    used = server.processor_seconds() - before
    count, wrong, microseconds, p99 = map(float, output.split()[-4:])
    # The first waves of a rollout may include a machine that gets an offer.
    if not count or wrong > (server is bench.proa and expected == _NO_UPDATE):
        raise UserError(f"{wrong:.0f} of {count:.0f} answers from {server.url} lack {expected}")
    return Round(count / microseconds * 1e6, used / count * 1000, p99 / 1000)


def _median(rounds: Sequence[Round]) -> Round:
    return Round(*map(statistics.median, zip(*map(astuple, rounds), strict=True)))


# --- Listings -----------------------------------------------------------------------------------


def _listings(bench: Bench) -> dict[str, str]:
    """Return the paths to measure by name."""
    page = "/api/v1/machines"
    middle = _simulated(bench.options.machines // 2)
    deep = bench.api.get(page, params={"query": "sim-9", "limit": 1}).json()["next"]
    return {
        "machines, first page": page,
        "machines, a late page": f"{page}?after={deep}",
        "machines that rolled back": f"{page}?status=rolled-back",
        "machines of a wave": f"{page}?wave=1",
        "machines with a label": f"{page}?label=rack=r7",
        "search for a name": f"{page}?query={middle.name}",
        "search for a common prefix": f"{page}?query=sim",
        "search for an error": f"{page}?query=restarting",
        "groups": "/api/v1/groups",
        "channels": "/api/v1/channels",
        "rollouts": "/api/v1/rollouts",
        "why": f"/api/v1/machines/why?machine={middle.name}",
        "activity": "/api/v1/activity",
        "metrics": "/metrics",
    }


def _pages(bench: Bench) -> list[str]:
    """Log in, give the chart a full history, and return the pages to measure."""
    with bench.site.fleet() as local:
        link = users.lab_link(local)
        with local.store.write() as db:
            hours = (timedelta(hours=n) for n in range(720, 24, -1))
            for age in (*hours, *(timedelta(minutes=n) for n in range(1440, 0, -1))):
                now = local.now.replace(minute=0) if age.days else local.now
                history.record(db, now - age)
    form = {"code": link.path.partition("=")[2]}
    same_site = {"Sec-Fetch-Site": "same-origin"}
    bench.api.post("/welcome", data=form, headers=same_site)
    return [
        *("/", "/?hours=720", "/rollouts", "/rollout?channel=stable", "/machines"),
        *("/machines?q=sim", "/machines?q=restarting", "/machine?id=sim-100", "/releases"),
        *("/machines?sort=name", "/machines?sort=version&reverse=1", "/clusters", "/activity"),
    ]


def _page(bench: Bench, path: str) -> tuple[list[float], int]:
    """Return the times of a page, and its compressed size with its scripts, styles and images."""
    page = bench.api.get(path)
    files = set(re.findall(r'"(static/[^"]+)"', page.text))
    size = sum(bench.api.get(f"/{file}").num_bytes_downloaded for file in files)
    return _listing(bench, path), size + page.num_bytes_downloaded


def _listing(bench: Bench, path: str) -> list[float]:
    return [_timed(bench, "GET", path) for _ in range(9)]


def _timed(bench: Bench, method: str, path: str, **body: Any) -> float:
    """Return the milliseconds that a successful request takes."""
    started = time.monotonic()
    answer = bench.api.request(method, path, **body)
    if not answer.is_success:
        raise UserError(f"{method} {path}: status {answer.status_code}: {answer.text}")
    return (time.monotonic() - started) * 1000


# --- The servers --------------------------------------------------------------------------------


@contextlib.contextmanager
def _servers(work: Path, options: argparse.Namespace) -> Iterator[Bench]:
    site = Site(work, paths.cache_dir())
    site.proa("keys", "init")
    for name in (OLD, NEW):
        site.proa("publish", _release(site.release(name), name), "--no-payloads")
    _say(f"adding {options.machines:,} machines")
    _populate(site, options.machines)
    site.proa("channel", "set", "stable", OLD)
    token = site.proa("token", "create", "benchmark", "--scope", "admin").strip()
    with contextlib.ExitStack() as stack:
        port = free_port()
        started = site.serve(port=port, log=work / "server.log", die_with_parent=True)
        stack.callback(process.stop, started)
        proa = Server(started, f"http://127.0.0.1:{port}")
        constant = _serve_constant(work)
        stack.callback(process.stop, constant.process)
        headers = {"Authorization": f"Bearer {token}"}
        api = httpx.Client(base_url=proa.url, headers=headers, timeout=120, trust_env=False)
        yield Bench(site, proa, constant, stack.enter_context(api), options)


def _serve_constant(work: Path) -> Server:
    port = free_port()
    command = [sys.executable, "-m", "uvicorn", "benchmarks.server:CONSTANT", f"--port={port}"]
    command += ["--http=h11", "--loop=asyncio", "--no-access-log", "--no-proxy-headers"]
    started = process.start(
        [*command, "--no-server-header"],
        directory=HERE.parent,
        log=work / "constant.log",
        die_with_parent=True,
    )
    while not port_in_use(port):
        if not process.is_running(started):
            raise UserError(f"uvicorn has not started:\n{(work / 'constant.log').read_text()}")
        time.sleep(0.1)
    return Server(started, f"http://127.0.0.1:{port}")


def _release(directory: Path, name: str) -> Path:
    """Write a release whose files are tiny: nobody downloads them."""
    directory.mkdir(parents=True)
    data = name.encode()
    digest = hashlib.sha256(data).hexdigest()
    for file in manifest.PAYLOAD_FILES:
        (directory / file).write_bytes(data)
    contents = manifest.Manifest(
        version=version.parse(name),
        architecture="amd64",
        source_date_epoch=0,
        root_hash=digest,
        kernel="none",
        files=dict.fromkeys(manifest.PAYLOAD_FILES, manifest.File(len(data), digest)),
    )
    (directory / manifest.MANIFEST).write_bytes(manifest.dump(contents))
    return directory


def _populate(site: Site, size: int) -> None:
    """Store machines as if each had checked once. One in a hundred has a label and a failure."""
    now = datetime.now(UTC)
    stamp = model.stamp(now)
    variant = catalogue.load(site.repository).default_variant(OLD)
    failure = functools.partial(
        events.StoredEvent,
        at=stamp,
        type=3,
        result=0,
        errorcode=44,
        version=OLD,
        previous_version=OLD,
    )
    with contextlib.closing(Store(site.database)) as store, store.write() as db:
        db.exec_driver_sql("PRAGMA cache_size = -1000000")
        for part in machines.chunks(range(1, size + 1)):
            checked = [_first_check(number, variant, now) for number in part]
            rows = [update.machine for update in checked]
            machines.save(db, ((None, row) for row in rows))
            reports = {row.machine_id: text for row, text, _ in checked if text}
            health_reports.save(db, reports, stamp)
            for index, row in enumerate(row for row in rows if row.status is Status.ROLLED_BACK):
                cause = {
                    "error_version": row.status_version,
                    "reason": simulated_machine.REASON,
                    "log": "",
                }
                events.add(db, [failure(machine_id=row.machine_id, **cause)])
                machines.save_label(db, row.machine_id, "rack", f"r{index}")


def _first_check(number: int, variant: str, now: datetime) -> health.HealthUpdate:
    machine = _simulated(number)
    app = machine.request()
    signs = not machine.behaviour.legacy
    failed = _has_failed(number)
    stamp = model.stamp(now)
    row = model.Machine(
        group_name=app.track,
        version=app.version,
        status=Status.ROLLED_BACK if failed else Status.CURRENT,
        status_version="1.0.1" if failed else app.version,
        board=app.board,
        variant=variant,
        trust=Trust.SIGNED if signs else Trust.UNSIGNED,
        machine_id=app.machine_id,
        alias=app.machine_alias,
        oem=app.oem,
        aleph_version=app.aleph_version,
        boot_id=app.boot_id,
        ip="127.0.0.1",
        status_since=stamp,
        first_seen=stamp,
        last_seen=stamp,
        hash=machines.hash_of(app.machine_id),
        public_key=report.public_key(simulation.private_key(machine)) if signs else "",
        due=3600,
        signs_lock=int(app.signs_lock),
    )
    return health.after_check(row, app, now)


def _after_first_check(number: int) -> simulated_machine.Machine:
    """Return a machine that knows that the server has its health report."""
    machine = _simulated(number)
    machine.request()
    machine.receive(_RESPONSE.apps[0], 0)
    return machine


def _simulated(number: int) -> simulated_machine.Machine:
    return simulated_machine.Machine(_UNSIGNED if number % 2 else _SIGNED, number)


def _has_failed(number: int) -> bool:
    return number % 100 == 0


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
