"""How long a machine waits for its workload after a change."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from proa.machine.health import observe
from proa.wire.findings import Finding, Role, State
from proa.wire.health import Change, judge


def part(state, age=None):
    return Finding(
        State(state), "" if state in ("healthy", "running") else state, Role.PERMANENT, age
    )


@pytest.fixture
def settle(monkeypatch):
    """Return what is worse, and when that is known. Each part is a function of the time."""

    def run(returned=False, **parts):
        clock = SimpleNamespace(uptime=0)
        clock.sleep = lambda seconds: setattr(clock, "uptime", clock.uptime + seconds)
        monkeypatch.setattr(
            observe, "states", lambda *_, **__: {n: at(clock.uptime) for n, at in parts.items()}
        )
        monkeypatch.setattr(observe, "programs", lambda *_, **__: {})
        before = {name: part("healthy", 1000) for name in parts}
        after = observe.settle(clock, before, 600, print, returned=returned)
        return list(judge(before, after).worse), pytest.approx(clock.uptime, abs=11)

    return run


def test_a_container_must_keep_running_for_a_while(settle):
    assert settle(shop=lambda t: part("running", t)) == ([], 30)


def test_a_container_that_crashes_every_twenty_seconds_does_not_run(settle):
    assert settle(shop=lambda t: part("running" if t < 60 else "broken", t % 20))[0] == ["shop"]


@pytest.mark.parametrize("state", ["starting", "unhealthy", "running"])
@pytest.mark.parametrize("returned", [False, True])
def test_a_database_gets_minutes_and_so_does_the_shop_that_needs_it(settle, state, returned):
    assert settle(
        returned,
        db=lambda t: part(state if t < 400 else "healthy", t),
        shop=lambda t: part("broken") if t < 410 else part("healthy", t - 410),
    ) == ([], 440)


def test_a_container_that_has_nothing_to_wait_for_fails_early(settle):
    assert settle(db=lambda t: part("healthy", t), shop=lambda t: part("broken")) == (["shop"], 90)


def test_a_failed_unit_does_not_condemn_what_is_still_starting(settle):
    assert settle(db=lambda t: part("starting"), job=lambda t: part("failed")) == (["job"], 0)


def test_a_crashing_container_has_not_recovered_when_docker_forgets_its_last_exit(settle):
    assert settle(shop=lambda t: part("broken") if t < 60 else part("unknown", 1))[0] == ["shop"]


def test_an_outage_that_ends_minutes_after_the_rollback_was_not_the_versions_fault(settle):
    def server(t):
        return part("unreachable" if t < 300 else "healthy")

    assert settle(server=server) == ([], 300)
    assert settle(server=server, db=lambda t: part("running", t), returned=True) == (["server"], 90)


@pytest.mark.parametrize(
    ("role", "run", "counts"),
    [(Role.PERMANENT, "1", True), (Role.TEMPORARY, "1", False), (Role.PERMANENT, "2", False)],
)
def test_a_port_may_close_again_if_it_comes_and_goes_or_its_program_is_restarted(role, run, counts):
    shop = Finding(State.RUNNING, role=Role.PERMANENT, run="1")
    port = Finding(State.RUNNING, role=Role.PERMANENT, parent="unit shop.service")
    before = {"unit shop.service": shop, "port 80/tcp": port}
    watch = observe.Watch(before, 600, change=Change.RELEASE, returned=False)
    watch.follow({**before, "port 80/tcp": replace(port, role=role)})
    for _ in range(2):
        now = watch.follow({"unit shop.service": replace(shop, run=run)})
        assert bool(judge(before, now).worse) is counts


def test_a_container_that_the_owner_has_stopped_does_not_excuse_a_similar_one():
    running = Finding(State.RUNNING, role=Role.PERMANENT, aliases=("shop of its job",), run="1")
    stopped = replace(running, state=State.STOPPED, stopped_by_owner=True)
    before = {"container first": running, "container second": running}
    watch = observe.Watch(before, 600, change=Change.RELEASE, returned=False)
    for finding in (running, stopped, stopped):
        now = watch.follow({"container generated": finding})
        assert list(judge(before, now).worse) == ["container second"]
