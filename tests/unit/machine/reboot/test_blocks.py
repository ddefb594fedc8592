"""A cluster and the update server block a version by the same rules."""

import json
from datetime import UTC, datetime

import pytest

from proa.machine.cluster.etcd import Entry
from proa.machine.reboot import blocks, turns
from proa.machine.update.state import Outcome
from proa.server import admin, service
from proa.server import blocks as server_blocks
from proa.server.catalogue import Catalogue
from proa.server.store import Store
from proa.wire import omaha
from proa.wire.errors import UserError

NOW = datetime(2027, 1, 1, tzinfo=UTC)
VERDICTS = {"+": "good", "-": "bad", "?": "inconclusive"}


@pytest.fixture
def store(tmp_path):
    opened = Store(tmp_path / "server.db")
    yield opened
    opened.close()


def tell_server(store, word, alias=""):
    """Report a verdict such as "a?2": the second attempt of machine a was inconclusive."""
    result, code = {"+": (2, None), "-": (0, 44), "?": (9, 40)}[word[1]]
    event = omaha.Event(3, result, code, "1.0.0", word, "1.1.0" if code else None)
    version = "1.0.0" if code else "1.1.0"
    app = omaha.AppRequest(
        omaha.DEFAULT_APP_ID, version, "stable", "", word[0], alias, events=(event,)
    )
    service.answer(omaha.Request((app,)), store, Catalogue(), base="", ip="", now=NOW)


def changed(entries, changes):
    new = {key: Entry(json.dumps(value), 1, 1) if value else None for key, value in changes.items()}
    return {key: entry for key, entry in (entries | new).items() if entry}


def tell_cluster(entries, word):
    outcome = Outcome(0, "1.1.0", VERDICTS[word[1]], word, int(word[2:] or 1))
    return changed(entries, blocks.after_outcome(entries, "stable", word[0], outcome))


@pytest.mark.parametrize(
    ("history", "waiting"),
    [
        ("a+", ""),
        ("a-", "bc"),
        ("a- b+", "bc"),
        ("a- a+", ""),
        ("a- b- b+", "bc"),
        ("a- b- b+ a+", ""),
        ("a+ a-", "bc"),
        ("a?1", ""),
        ("a?1 a?1", ""),
        ("a?1 a?2", "bc"),
        ("a?1 b?1", "c"),
        ("a?1 c+ b?1", ""),
        ("a?1 b?1 a+", ""),
        ("a?1 b?1 a-", "bc"),
    ],
)
def test_which_machines_wait_after_these_verdicts(store, history, waiting):
    entries = {}
    for word in history.split():
        tell_server(store, word)
        entries = tell_cluster(entries, word)
    assert "".join(m for m in "abc" if turns.failure(entries, "stable", "1.1.0", m)) == waiting
    assert "".join(m for m in "abc" if server_blocks.reason(store, "stable", "1.1.0", m)) == waiting
    assert not server_blocks.reason(store, "stable", "1.2.0")
    assert not server_blocks.reason(store, "beta", "1.1.0")


def test_a_failure_is_not_shown_while_a_newer_version_is_offered():
    entries = tell_cluster({}, "a-")
    entries = changed(entries, blocks.after_offer(entries, "stable", "1.2.0"))
    assert turns.notices(entries) == []
    entries = changed(entries, blocks.after_offer(entries, "stable", "1.1.0"))
    assert "`proactl reboot resume --group stable`" in turns.notices(entries)[0]


def test_commands_end_a_block_and_later_failures_count_again(store, tmp_path):
    tell_server(store, "a-")
    assert "`proa reboots resume stable`" in server_blocks.reason(store, "stable", "1.1.0")
    server_blocks.resume(store, "stable", NOW)
    assert not server_blocks.reason(store, "stable", "1.1.0")
    admin.remove_machines(tmp_path / "server.db", ["a"], NOW)
    tell_server(store, "b-")
    assert server_blocks.reason(store, "stable", "1.1.0")
    admin.remove_machines(tmp_path / "server.db", ["b"], NOW)
    assert not server_blocks.reason(store, "stable", "1.1.0")
    assert store.machines() == []


@pytest.mark.parametrize(
    ("names", "message"), [(["web"], "2 machines have"), (["a", "z"], "no machine z")]
)
def test_no_machine_is_removed_if_a_name_is_unclear(store, tmp_path, names, message):
    tell_server(store, "a-", "web")
    tell_server(store, "b+", "web")
    with pytest.raises(UserError, match=message):
        admin.remove_machines(tmp_path / "server.db", names, NOW)
    assert len(store.machines()) == 2
