"""Answer ``/metrics`` for Prometheus. docs/prometheus-alerts.yml has alert rules for them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from prometheus_client import exposition
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from proa.server.accounts import tokens
from proa.server.accounts.tokens import Denied, Scope
from proa.server.context import RequestContext
from proa.server.monitoring import figures, metric_counts, problems
from proa.server.monitoring.issue import Issue, Level
from proa.server.monitoring.metric_counts import MetricCounts
from proa.server.monitoring.problems import server
from proa.server.store.database import Unavailable
from proa.server.updates import autopilot, lifecycle, supervisor
from proa.server.updates.autopilot import Autopilot
from proa.server.web import api
from proa.server.web.site import Site
from proa.wire.errors import UserError

RESULTS = ("offered", "no-update", "rejected", "forged", "replayed", "invalid", "failed")
"""What the requests of machines are counted by, in ``Site.checks``."""

_MAX_APPS = 100


def routes(site: Site) -> list[Route]:
    """Return the route."""
    return [Route("/metrics", _Scrapes(site).answer)]


@dataclass(frozen=True)
class _Collected:
    families: list[Metric]

    def collect(self) -> list[Metric]:
        return self.families


class _Scrapes:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._accepted: set[bytes] = set()

    def answer(self, request: Request) -> Response:
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        try:
            can_read = self._authorize(token.strip() if scheme.lower() == "bearer" else "")
        except Denied as error:
            return api.error_response(error)
        site = self._site
        families = [*_database(site, can_read), *_repository(site), _checks(site.checks)]
        text = exposition.generate_latest(_Collected(families))
        return Response(text, media_type="text/plain; version=0.0.4")

    def _authorize(self, token: str) -> bool:
        """Check a token, and return whether the database can be read.

        While it cannot, the tokens that were accepted before may still learn that.
        """
        site = self._site
        digest = hashlib.sha256(token.encode()).digest()
        try:
            tokens.authorize(site.store, token, Scope.VIEW, site.clock())
        except Denied:
            self._accepted.discard(digest)
            raise
        except Unavailable:
            if digest in self._accepted:
                return False
            raise
        self._accepted.add(digest)
        return True


def _database(site: Site, can_read: bool) -> Iterator[Metric]:
    works = can_read
    issues = []
    if can_read:
        try:
            context = site.context(lifecycle.ACTOR)
            issues = problems.list_problems(context)
            counts = metric_counts.collect(site.store, site.reader.read_or_last())
            yield from (*_machines(counts), *_rollouts(counts))
            yield from _autopilots(autopilot.list_autopilots(context))
            yield from (*_machine_figures(context), *_app_figures(context))
            supervisor.probe(site.store)
        except Unavailable:
            works = False
    if not works and not any(issue.id == server.DATABASE for issue in issues):
        issues.append(server.failing("it cannot use its database"))
    yield from _problems(issues)
    yield GaugeMetricFamily("proa_database_up", "Whether the database can be written.", works)


def _problems(issues: Sequence[Issue]) -> Iterator[Metric]:
    present = {(issue.id, issue.kind or "", issue.level): 1 for issue in issues}
    yield _gauge(
        "problem", "1 for each problem that needs a person.", ("id", "kind", "level"), present
    )
    totals = {
        (level,): sum(issue.level is level for issue in issues) for level in (Level.BAD, Level.WARN)
    }
    yield _gauge("problems", "Problems that need a person.", ("level",), totals)


def _machines(counts: MetricCounts) -> Iterator[Metric]:
    labels = ("group", "version", "status", "trust")
    yield _gauge("machines", "Machines that the server knows.", labels, counts.machines)
    text = "Machines that have not checked for updates when they should have."
    yield _gauge("machines_missing", text, ("group", "trust"), counts.missing)
    text = "Machines that run an older version than their channel, unless pinned or missing."
    yield _gauge("machines_behind", text, ("group", "trust"), counts.behind)
    text = "Machines that report a problem with their system disks, such as a degraded mirror."
    yield _gauge("machines_disk_problem", text, ("group", "trust"), counts.degraded)
    text = "Machines by the variant that they run."
    yield _gauge("machines_by_variant", text, ("group", "variant", "trust"), counts.variants)


def _rollouts(counts: MetricCounts) -> Iterator[Metric]:
    labels = ("channel", "version")
    states = {
        (rollout.channel, rollout.version, rollout.state): 1 for rollout, _ in counts.rollouts
    }
    yield _gauge("rollout_state", "1 for the state of each rollout.", (*labels, "state"), states)
    begun = {
        (rollout.channel, rollout.version): rollout
        for rollout, _ in counts.rollouts
        if rollout.current
    }
    open_waves = {key: rollout.wave for key, rollout in begun.items()}
    yield _gauge("rollout_wave", "The number of the open wave.", labels, open_waves)
    last_waves = {key: rollout.last_wave for key, rollout in begun.items()}
    yield _gauge("rollout_waves", "How many waves a rollout has.", labels, last_waves)
    members = {
        (rollout.channel, rollout.version, str(wave), stage): number
        for rollout, tallies in counts.rollouts
        for wave, tally in enumerate(tallies, start=1)
        for stage, number in tally.items()
    }
    yield _gauge("rollout_machines", "Machines in a rollout.", (*labels, "wave", "stage"), members)


def _autopilots(pilots: Sequence[Autopilot]) -> Iterator[Metric]:
    def seconds(stamp: str) -> float:
        return datetime.fromisoformat(stamp).timestamp()

    runs = {(pilot.channel,): seconds(pilot.last_run_at) for pilot in pilots}
    text = "When the autopilot has last reported a run."
    yield _gauge("autopilot_last_run_timestamp_seconds", text, ("channel",), runs)
    good = {
        (pilot.channel,): seconds(pilot.last_success_at or pilot.first_run_at) for pilot in pilots
    }
    text = "When the autopilot has last succeeded, or else when it has first run."
    yield _gauge("autopilot_last_success_timestamp_seconds", text, ("channel",), good)
    held = {
        (pilot.channel, label): sum(package.security == security for package in pilot.held)
        for pilot in pilots
        for label, security in (("true", True), ("false", False))
    }
    text = "Source packages that the autopilot holds back."
    yield _gauge("autopilot_held_packages", text, ("channel", "security"), held)


def _machine_figures(context: RequestContext) -> Iterator[Metric]:
    loads = {
        (entry.machine, entry.machine_id): entry.latest
        for entry in figures.fullest_machines(context, figures.MAX_MACHINES, hours=False)
        if entry.latest
    }
    for part, text in (
        ("disk", "The used share of a machine's fullest disk."),
        ("memory", "The used share of a machine's memory."),
        ("processor", "The used share of a machine's processors."),
    ):
        shares = {key: round(getattr(v, f"{part}_percent") / 100, 3) for key, v in loads.items()}
        yield _gauge(f"machine_{part}_used_ratio", text, ("machine", "machine_id"), shares)


def _app_figures(context: RequestContext) -> Iterator[Metric]:
    apps = figures.busiest_apps(context, _MAX_APPS)
    for name, field, text in (
        ("requests", "requests", "Requests of visitors to an application."),
        ("errors", "errors", "Requests that have failed."),
        ("slow_requests", "slow", "Requests that took at least a second."),
    ):
        family = CounterMetricFamily(f"proa_app_{name}", text, labels=["app"])
        for app, (total, _) in sorted(apps.items()):
            if total.served:
                family.add_metric([app], getattr(total, field))
        yield family
    hours = {(app,): hour for app, (_, hour) in apps.items()}
    times = {
        key: use.microseconds / use.requests / 1e6 for key, use in hours.items() if use.requests
    }
    text = "The typical response time of an application in its latest hour."
    yield _gauge("app_response_seconds", text, ("app",), times)
    memory = {key: use.memory * 10**6 for key, use in hours.items() if use.memory}
    text = "The most memory that an application has used on one machine in its latest hour."
    yield _gauge("app_memory_bytes", text, ("app",), memory)


def _repository(site: Site) -> Iterator[Metric]:
    try:
        expiry = site.reader.read().expiry
        works = True
    except UserError:
        expiry = {}
        works = False
    yield GaugeMetricFamily("proa_repository_up", "Whether the repository can be read.", works)
    times = {(role,): moment.timestamp() for role, moment in expiry.items()}
    text = "When a signature of the repository expires."
    yield _gauge("signature_expiry_timestamp_seconds", text, ("role",), times)


def _checks(counts: Mapping[str, int]) -> Metric:
    text = "Update checks and reports that this process has answered."
    family = CounterMetricFamily("proa_update_checks", text, labels=["result"])
    for result in RESULTS:
        family.add_metric([result], counts.get(result, 0))
    return family


def _gauge[Key: tuple[str, ...]](
    name: str, text: str, labels: Sequence[str], values: Mapping[Key, float]
) -> Metric:
    family = GaugeMetricFamily(f"proa_{name}", text, labels=labels)
    for key, value in sorted(values.items()):
        family.add_metric(list(map(str, key)), value)
    return family
