"""The one sentence that says whether anything is wrong, and the history of versions."""

from datetime import timedelta

from proa.server.model import RolloutState, Rules
from proa.server.monitoring import status
from proa.server.store import history, tables
from proa.server.updates import rollouts
from support import fleet
from support.fleet import app


def issues(server):
    return [issue.text for issue in status.fleet_status(server.context).issues]


def test_nothing_is_wrong_with_a_healthy_fleet_in_a_rollout(server, join):
    join(3)
    fleet.reported_cluster(server.context)
    rollouts.start_rollout(server.context, "alpha", "1.1.0")
    fleet_status = status.fleet_status(server.context)
    assert (fleet_status.level, fleet_status.sentence, fleet_status.machines) == (
        "good",
        "Nothing is wrong.",
        3,
    )


def test_a_stopped_rollout_comes_first_and_its_failures_are_not_repeated(server, join):
    join(3, failure_rate=1)
    join(1, approve=False)
    rollouts.start_rollout(server.context, "alpha", "1.1.0", Rules(healthy_seconds=60))
    server.run(3600, lambda: server.rollout.state is RolloutState.STOPPED, step=60)
    assert issues(server) == [server.rollout.summary, "Your approval is needed for 1 machine."]
    assert server.rollout.effects == {
        "continue": "Ignores the problems of 1 machine, and offers 1.1.0 to 2 machines, "
        "wave by wave.",
        "back": "Ends the rollout, and returns 0 machines to 1.0.0.",
    }
    rollouts.take_back(server.context, "alpha")
    assert len(issues(server)) == 1


def test_the_history_keeps_hours_for_30_days_and_ends_with_the_present(server):
    server.ask(app())
    for step in range(33 * 4):
        with server.store.write() as db:
            history.record(db, fleet.START.replace(minute=step % 2) + timedelta(hours=6 * step))
    server.skew = timedelta(days=33)
    server.ask(app(version="1.1.0"))
    points = status.version_history(server.context, 720)
    assert [points[0].versions, points[-1].versions] == [{"1.0.0": 1}, {"1.1.0": 1}]
    with server.store.read() as db:
        assert len(db.execute(tables.history.select()).all()) in range(60, 65)
