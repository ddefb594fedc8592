"""The update server without HTTP: a real database and repository, and a clock that tests move."""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from proa.factory.signing import keys, repository
from proa.server.cluster import admin, joining, reports
from proa.server.context import RequestContext
from proa.server.repository.catalogue import CatalogueReader
from proa.server.store import machines
from proa.server.store.database import Store
from proa.server.updates import channels, checks, inventory, rollouts
from proa.server.updates.checks import CheckRequest
from proa.server.updates.pace import Load
from proa.server.updates.supervisor import Supervisor
from proa.wire import cluster_state, health_report, join, omaha
from proa.wire.app_report import ReportedApp
from proa.wire.cluster_state import GroupState, Instance, Machine, Service, Summary
from proa.wire.omaha import AppRequest, Request
from proa.wire.report import Signed
from support.releases import make_release

START = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
VERSIONS = ("1.0.0", "1.1.0", "1.2.0", "1.3.0")


def make_repository(directory: Path) -> Path:
    """Publish ``VERSIONS``. The keys are next to the repository."""
    keys.init(directory / "keys", START)
    for version in VERSIONS:
        release = make_release(directory / version, version)
        repository.publish(release, directory / "repository", directory / "keys", START)
    return directory / "repository"


class Server:
    """``seconds`` have passed since ``START``. The system clock is wrong by ``skew``."""

    def __init__(self, store: Store, repo: Path) -> None:
        self.store, self.reader = store, CatalogueReader(repo)
        self.seconds, self.skew = 0.0, timedelta()
        self.simulated: list = []
        self._numbers: dict[str, int] = {}
        self.restart()

    def restart(self, load: Load = Load()) -> None:  # noqa: B008
        self._supervisor = Supervisor(self.store, load, lambda: self.seconds)

    @property
    def context(self) -> RequestContext:
        now = START + timedelta(seconds=self.seconds) + self.skew
        return RequestContext(self.store, self.reader, "alice", now)

    def answer(self, batch: list[CheckRequest]) -> list:
        return checks.answer(self.store, self.reader.read(), batch, self.context.now)

    def ask(self, app: AppRequest, signed: Signed | None = None, source: str = "scheduler"):
        """Return the answer to a request, after both have been XML."""
        request = omaha.load_request(omaha.dump_request(Request((app,), install_source=source)))
        (answer,) = self.answer([CheckRequest(request, "http://u", "10.0.0.9", signed)])
        if isinstance(answer, Exception):
            raise answer
        return omaha.load_response(omaha.dump_response(answer)).apps[0]

    def signature(self, machine_id: str, **proofs: str) -> Signed:
        """Return what the next valid signature of a machine amounts to."""
        self._numbers[machine_id] = self._numbers.get(machine_id, 0) + 1
        return Signed(f"key of {machine_id}", self._numbers[machine_id], **proofs)

    def point(self, channel: str, version: str) -> None:
        channels.set_channel(self.context, channel, version)

    def stored(self, machine_id: str):
        with self.store.read() as db:
            return machines.get(db, [machine_id])[machine_id]

    def listed(self, **filters) -> list:
        return inventory.list_machines(self.context, **{"limit": 1000, **filters}).machines

    @property
    def rollout(self):
        """Return the overview of the newest current rollout."""
        return next(one for one in rollouts.list_rollouts(self.context) if one.current)

    def run(self, seconds: float, until=lambda: False, step: float = 30) -> None:
        """Let time pass. The ``simulated`` machines send their requests when they are due."""
        end = self.seconds + seconds
        while self.seconds < end and not until():
            self.seconds += step
            queue = [(m.due, n) for n, m in enumerate(self.simulated) if m.due <= self.seconds]
            while queue:
                heapq.heapify(queue)
                due = [self.simulated[heapq.heappop(queue)[1]] for _ in list(queue)]
                for one, answer in zip(due, self.answer(list(map(self._check, due))), strict=True):
                    one.receive(answer.apps[0], max(one.due, self.seconds - step))
                queue = [(m.due, n) for n, m in enumerate(self.simulated) if m.due <= self.seconds]
            self._supervisor.tick(self.reader.read(), self.context.now)

    def _check(self, machine) -> CheckRequest:
        signed = None if machine.behaviour.legacy else self.signature(machine.machine_id)
        return CheckRequest(Request((machine.request(),)), "http://u", "10.0.0.9", signed)


@contextlib.contextmanager
def opened(database, repo: Path) -> Iterator[Server]:
    with contextlib.closing(Store(database)) as store:
        yield Server(store, repo)


def app(machine_id: str = "m1", version: str = "1.0.0", **changes) -> AppRequest:
    """Return an update check of the group alpha."""
    check = AppRequest(omaha.DEFAULT_APP_ID, version, "alpha", "{boot}", machine_id, ping=True)
    return replace(check, **{"update_check": True, **changes})


HEALTHY_CLUSTER = Summary(
    quorum=True,
    machines=(
        Machine("web-1", "leader", True),
        Machine("web-2", "member", True),
        Machine("web-3", "member", True),
        Machine("web-4", "client", True),
    ),
    services=(
        Service("database", 1, (Instance("web-4", "10.0.0.4:5432"),)),
        Service("shop", 3, tuple(Instance(f"web-{n}", f"10.0.0.{n}:8080") for n in (1, 2, 3))),
    ),
    groups=(GroupState("stable", 7, "Applied on 4 of 4 machines.", True),),
)
DEGRADED_CLUSTER = Summary(
    quorum=True,
    machines=tuple(replace(one, healthy=one.name != "web-3") for one in HEALTHY_CLUSTER.machines),
    services=(
        HEALTHY_CLUSTER.services[0],
        Service("shop", 2, HEALTHY_CLUSTER.services[1].instances[:2]),
    ),
    groups=(
        GroupState(
            "stable", 8, "Stopped after it failed on web-2; applied on 0 of 3 machines.", False
        ),
    ),
)


class Cluster:
    """A cluster that the machines web-1 to web-4 have joined, with real keys."""

    def __init__(self, context: RequestContext, name: str = "shop") -> None:
        invitation = admin.create_cluster(context, name, url="http://u")
        self.token, secret = invitation.token, invitation.join.partition("#")[2]
        self.keys = {f"web-{n}": ec.generate_private_key(ec.SECP256R1()) for n in (1, 2, 3, 4)}
        self._number = 0
        for n, one in enumerate(self.keys, 1):
            body = join.dump(join.Request(one, f"10.0.0.{n}", f"{name}-{n}", self._public(one), 1))
            headers = {
                join.SIGNATURE: join.sign(secret, body),
                join.KEY_SIGNATURE: self._sign(one, body),
            }
            joining.answer(context.store, self.token, body, headers, context.now)

    def signed(self, summary: Summary, by: str = "web-1") -> tuple[bytes, str]:
        """Return the body and the signature of a machine's next report."""
        self._number += 1
        report = cluster_state.Report(self._public(by), self._number, summary)
        body = cluster_state.dump(report).encode()
        return body, self._sign(by, cluster_state.message(body))

    def report(self, context: RequestContext, summary: Summary, by: str = "web-1") -> None:
        reports.receive(context.store, self.token, *self.signed(summary, by), context.now)

    def _public(self, machine: str) -> str:
        form = (serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
        return self.keys[machine].public_key().public_bytes(*form).decode()

    def _sign(self, machine: str, message: bytes) -> str:
        return self.keys[machine].sign(message, ec.ECDSA(hashes.SHA256())).hex()


def reported_cluster(
    context: RequestContext, name: str = "shop", *, degraded: bool = False
) -> Cluster:
    """Create a cluster with a report. If it is ``degraded``, web-3 is down and a group is stuck."""
    cluster = Cluster(context, name)
    cluster.report(context, HEALTHY_CLUSTER)
    if degraded:
        cluster.report(context, DEGRADED_CLUSTER)
    return cluster


def report_apps(
    server: Server,
    machine_id: str,
    *apps: ReportedApp,
    addresses: tuple[str, ...] = (),
    signed: Signed | None = None,
    **changes,
) -> None:
    """Send an update check whose health report has these applications."""
    text = health_report.dump(health_report.HealthReport(apps=apps, addresses=addresses))
    reported = {"health_report": text, "health_digest": health_report.digest(text)}
    server.ask(app(machine_id, health="healthy", **reported, **changes), signed)
