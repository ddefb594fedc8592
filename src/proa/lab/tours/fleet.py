"""The tour of a fleet: a shop keeps answering while its machines reboot, and when one dies.

Visitors write to the shop all the time, and never repeat a request. Each step counts the requests
that have failed, and looks for every write that the shop has acknowledged.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from proa.lab.machines import fleet, shop, wiring
from proa.lab.machines.fleet import LabFleet
from proa.lab.owner_files import DOMAIN
from proa.lab.services import ledger
from proa.lab.services.ledger.client import Failure
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.tour import Step, StepFailed, Tour, expect, requesting, transcript
from proa.testbed import up
from proa.wire import manifest, pe
from proa.wire.fleet_map import WIREGUARD_PORT

NAMES = ("web-1", "web-2", "web-3")
FIRST, SECOND, THIRD = NAMES
NEXT_VERSION = "1.1.0"

_MEGABYTES = 50
_SETTLE_SECONDS = 3
_OUTAGE_SECONDS = 30
# Parts of the shop's requests, of its queries, and of their answers.
_WORDS = (b"POST /entries", b"INSERT INTO entries", b"UPDATE accounts", b"application/json")
_SHUTDOWN = "journalctl --boot=-1 --output=json UNIT=multi-user.target JOB_TYPE=stop | head -n 1"
_HEALTHY = "systemctl show -P ActiveEnterTimestampMonotonic proa-health.service"


@dataclass(frozen=True)
class _Period:
    """Seconds on the monotonic clock, which the machines share with the host."""

    start: float
    end: float

    def overlaps(self, other: _Period | Failure) -> bool:
        return self.start <= other.end and other.start <= self.end


def install(tour: Tour) -> list[str]:
    def report(text: str) -> None:
        tour.report(text.partition("\n")[0])  # each step has another one

    lab = tour.fleet = tour.services.enter_context(fleet.running(tour.site, (), report))
    evidence = ["the servers already run Proa; `proa tour production` shows how it gets there"]
    for name in NAMES:
        address = lab.boot(name)
        up.wait_for_boot(lab.machines.machines[name], lab.machines.shells[name], tour.report)
        evidence += _type(tour, f"proa install core@{address} --yes {name}", f"{name} runs Proa")
    wait_for(lab.machines, FIRST, "3 members, healthy")
    tour.capture = tour.services.enter_context(
        wiring.searching(lab.machines.network, lab.addresses.values(), _WORDS)
    )
    return [*evidence, *_type(tour, f"proa ssh {FIRST} proactl cluster status")]


def deploy(tour: Tour) -> list[str]:
    lab = _lab(tour)
    shop.write(lab)
    lab.hosting.point(DOMAIN, NAMES)
    evidence = [
        *_type(tour, "cat db/compose.yaml shop/compose.yaml"),
        *_type(tour, f"proa deploy db/compose.yaml {FIRST}", "revision 1 is good"),
        *_type(tour, f"proa deploy shop/compose.yaml {' '.join(NAMES)} --domain {DOMAIN}"),
    ]
    with requesting(DOMAIN):
        for name in NAMES:
            shop.client(lab, [name]).wait()
        shop.client(lab, [SECOND]).fill(_MEGABYTES)
    return [
        *evidence,
        f"the shop stores {_MEGABYTES} MB in the database",
        "in the next steps, a visitor writes through each machine, or through the next one if it"
        " cannot connect",
    ]


def update(tour: Tour) -> list[str]:
    lab = _lab(tour)
    releases = (lab.machines.release, lab.publish(NEXT_VERSION, new_kernel=True))
    before, after = (pe.kernel(release / manifest.UKI) for release in releases)
    expect(before != after, "both releases have the same kernel")
    evidence = [
        f"{NEXT_VERSION} has another kernel argument; like a new kernel, that needs a full reboot",
        "the server offers it to all machines at once",
    ]
    with _visiting(tour) as visitors:
        evidence += _type(tour, f"proa channel set stable {NEXT_VERSION}")
        for name in NAMES:
            tour.report(f"waiting for {name}")
            guest = lab.machines.machines[name]
            up.wait_for_health_check(guest, lab.machines.shells[name], version=NEXT_VERSION)
    reboots = {name: _last_reboot(lab, name) for name in NAMES}
    begin = min(period.start for period in reboots.values())
    for name, period in sorted(reboots.items(), key=lambda item: item[1].start):
        times = f"from {period.start - begin:.0f} s, and was healthy at {period.end - begin:.0f} s"
        evidence.append(f"{name} rebooted {times}")
    together = any(a.overlaps(b) for a, b in itertools.combinations(reboots.values(), 2))
    expect(not together, "\n".join([*evidence, "two machines have rebooted at the same time"]))
    excuse = f"while {FIRST} rebooted with the database"
    return evidence + _judge(lab, visitors, excuse, lambda _, one: reboots[FIRST].overlaps(one))


def move(tour: Tour) -> list[str]:
    with _visiting(tour) as visitors:
        evidence = _type(tour, f"proa apps move db {SECOND}", f"db runs on {SECOND}")
    return [*evidence, *_judge(_lab(tour), visitors), *_type(tour, "proa apps")]


def lose_machine(tour: Tour) -> list[str]:
    lab = _lab(tour)
    with _visiting(tour) as visitors:
        start = time.monotonic()
        # Its network namespace outlasts it, and would refuse connections. A dead server is silent.
        lab.partition(FIRST, SECOND, THIRD, fleet.LAPTOP)
        lab.cut_power(FIRST)
        death = _Period(start, time.monotonic())
        time.sleep(_OUTAGE_SECONDS)

    def was_in_flight(name: str, failure: Failure) -> bool:
        return name == FIRST and death.overlaps(failure)

    return [
        f"{FIRST} loses its power, and with it the update server and a member of the cluster",
        f"the visitors continue for {_OUTAGE_SECONDS} s; DNS still has its address",
        *_judge(lab, visitors, f"in flight on {FIRST}", was_in_flight),
    ]


def search(tour: Tour) -> list[str]:
    lab = _lab(tour)
    if (capture := tour.capture) is None:
        raise StepFailed("nothing was captured: an earlier step has failed")
    capture.catch_up()
    words = ", ".join(repr(word.decode()) for word in _WORDS)
    expect(not capture.found, f"the machines have sent plain text: {capture.found}")
    private = capture.udp_bytes[WIREGUARD_PORT] / 1e6
    expect(private > _MEGABYTES, f"the capture has only {private:.0f} MB of WireGuard's packets")
    evidence = [
        f"since the first step, the machines have sent each other {capture.packets} packets",
        f"{private:.0f} MB were WireGuard's; the rest includes the update, by HTTPS",
        f"no packet contains any of {words}",
    ]
    body = shlex.quote(b" ".join(_WORDS).decode())
    lab.on(THIRD, f"curl --silent --data {body} http://{lab.addresses[SECOND]}/")
    capture.catch_up()
    expect(capture.found.keys() == {*_WORDS}, f"the search only finds {capture.found}")
    return [*evidence, f"as a control, {THIRD} sends them to {SECOND} by HTTP: each one is found"]


def _lab(tour: Tour) -> LabFleet:
    if tour.fleet is None:
        raise StepFailed("no fleet runs: an earlier step has failed")
    return tour.fleet


def _type(tour: Tour, command: str, *expected: str) -> list[str]:
    tour.report(command)
    return transcript(f"$ {command}", _lab(tour).run(command), expected)


def _last_reboot(lab: LabFleet, name: str) -> _Period:
    """Return the time from a machine's last shutdown until it has passed its health check."""
    shutdown = lab.on(name, _SHUTDOWN)
    expect(shutdown.startswith("{"), f"{name} has not rebooted: {shutdown}")
    start = int(json.loads(shutdown)["__MONOTONIC_TIMESTAMP"])
    return _Period(start / 1e6, int(lab.on(name, _HEALTHY)) / 1e6)


@contextlib.contextmanager
def _visiting(tour: Tour) -> Iterator[dict[str, ledger.Writer]]:
    """Write to the shop meanwhile. Yield the visitors, by the machine that each one tries first."""
    lab = _lab(tour)
    with contextlib.ExitStack() as stack:
        visitors = {}
        for position, name in enumerate(NAMES):
            browser = shop.Browser(lab, NAMES[position:] + NAMES[:position], in_turn=False)
            visitors[name] = stack.enter_context(ledger.Writer(browser, threads=1, pause=0.1))
        time.sleep(_SETTLE_SECONDS)
        yield visitors
        time.sleep(_SETTLE_SECONDS)


def _judge(
    lab: LabFleet,
    visitors: dict[str, ledger.Writer],
    excuse: str = "",
    is_excused: Callable[[str, Failure], bool] = lambda *_: False,
) -> list[str]:
    """Return what the visitors have seen. Fail the step for a lost write or unexcused failure."""
    acknowledged = {entry for visitor in visitors.values() for entry in visitor.ids()}
    slowest = max(visitor.slowest for visitor in visitors.values())
    failures = [(name, one) for name, visitor in visitors.items() for one in visitor.failed]
    unexcused = [f"{name}: {one.text}" for name, one in failures if not is_excused(name, one)]
    counts = f"{len(unexcused)} requests failed"
    if excuse:
        counts = f"{len(failures) - len(unexcused)} requests failed {excuse}, and {len(unexcused)}"
        counts += " others"
    evidence = [f"{counts}; the slowest took {slowest:.1f} s"]
    expect(not unexcused, "\n".join([*evidence, *unexcused[:20]]))
    with requesting(DOMAIN):
        client = shop.client(lab, [SECOND])
        client.check()
        lost = acknowledged - client.entries()
    expect(not lost, f"{len(lost)} of {len(acknowledged)} acknowledged writes are lost")
    checked = f"the database has all {len(acknowledged)} acknowledged writes, and passes its check"
    return [*evidence, checked]


STEPS: Sequence[Step] = (
    Step("install", "Add three machines to a fleet: they form a cluster", install),
    Step("deploy", "Deploy a database to one machine, and a shop to all", deploy),
    Step("kernel", "Ship a new kernel: the machines reboot in turn", update),
    Step("move", "Move the database to another machine", move),
    Step("death", "Lose the first machine", lose_machine),
    Step("capture", "Search the traffic between the machines for plain text", search),
)
