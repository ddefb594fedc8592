"""`proa apps move` finds the machine that an application leaves, and the directory follows."""

import pytest

from proa.fleet import moving
from proa.fleet.directory import Fleet, FleetApp
from proa.fleet.moving import Moved
from proa.wire.delays import Delays
from proa.wire.errors import UserError
from proa.wire.fleet_map import Copy, FleetMap

KNOWN = FleetMap(
    apps={
        "db": {"a": Copy(moved_to="b"), "b": Copy(moved_to="c"), "c": Copy()},
        "shop": {"a": Copy(), "b": Copy()},
        "unrestored": {"a": Copy(moved_to="b", moved_at=1)},
        "circle": {"a": Copy(moved_to="b"), "b": Copy(moved_to="a")},
    }
)


@pytest.mark.parametrize(
    ("app", "source", "destination", "chosen"),
    [("db", "", "a", "c"), ("db", "", "c", ""), ("db", "a", "c", ""), ("shop", "b", "c", "b")],
)
def test_the_source_is_where_it_runs(app, source, destination, chosen):
    assert moving.choose_source(KNOWN, app, source, destination) == chosen


@pytest.mark.parametrize(
    ("app", "source", "destination", "message"),
    [
        ("shop", "", "c", "shop runs on a, b"),
        ("shop", "a", "b", "shop runs on b already"),
        ("db", "a", "b", "db runs on c"),
        ("blog", "", "a", "blog runs on no machine"),
    ],
)
def test_an_unclear_move_is_rejected(app, source, destination, message):
    with pytest.raises(UserError, match=message):
        moving.choose_source(KNOWN, app, source, destination)


def test_an_outdated_directory_follows_only_to_a_copy_that_runs(tmp_path):
    apps = {name: FleetApp(["compose.yaml"], ["a"]) for name in KNOWN.apps}
    fleet = Fleet(tmp_path, "id", machines=dict.fromkeys("abc", "host"), apps=apps)
    said = []
    moving.follow(fleet, KNOWN, said.append, dry_run=True)
    assert said == ["db has moved, and runs on c now."]
    assert [entry.machines for entry in fleet.apps.values()] == [["c"], ["a"], ["a"], ["a"]]
    assert not list(tmp_path.iterdir())


def test_the_last_line_claims_only_what_was_measured():
    def sentence(delays):
        return Moved(app="db", source="a", destination="b", paused=3.2, delays=delays).sentence

    assert sentence(Delays(9, 0, 3.5)) == "db runs on b. No request failed; the slowest waited 4 s."
    assert sentence(Delays()) == "db runs on b. It was stopped for 3 s."
    assert "No request failed" not in sentence(Delays(9, is_complete=False))
