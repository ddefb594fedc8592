"""A cluster and the update server block a version by the same rules."""

import json

import pytest

from proa.machine.cluster.etcd import KeyValue
from proa.machine.reboot import blocks, turns
from proa.machine.update.state import TrialOutcome
from proa.server.updates import blocks as server_blocks
from proa.server.updates import machines, reboots
from proa.wire import omaha
from proa.wire.errors import UserError
from support import fleet

VERDICTS = {"+": "good", "-": "bad", "?": "inconclusive"}


@pytest.fixture
def server(small_repository, in_memory):
    with fleet.opened(in_memory / "server.db", small_repository) as opened:
        yield opened


def reason(server, *arguments):
    with server.store.read() as db:
        return server_blocks.reason(db, *arguments)


def tell_server(server, word, alias=""):
    """Report a verdict such as "a?2": the second attempt of machine a was inconclusive."""
    result, code = {"+": (2, None), "-": (0, 44), "?": (9, 40)}[word[1]]
    event = omaha.Event(3, result, code, "1.0.0", word, "1.1.0" if code else None)
    version = "1.0.0" if code else "1.1.0"
    app = omaha.AppRequest(
        omaha.DEFAULT_APP_ID, version, "stable", "", word[0], alias, events=(event,)
    )
    server.ask(app)


def changed(entries, changes):
    new = {
        key: KeyValue(json.dumps(value), 1, 1) if value else None for key, value in changes.items()
    }
    return {key: entry for key, entry in (entries | new).items() if entry}


def tell_cluster(entries, word):
    outcome = TrialOutcome(0, "1.1.0", VERDICTS[word[1]], word, int(word[2:] or 1))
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
def test_which_machines_wait_after_these_verdicts(server, history, waiting):
    entries = {}
    for word in history.split():
        tell_server(server, word)
        entries = tell_cluster(entries, word)
    assert "".join(m for m in "abc" if turns.failure(entries, "stable", "1.1.0", m)) == waiting
    assert "".join(m for m in "abc" if reason(server, "stable", "1.1.0", m)) == waiting
    assert not reason(server, "stable", "1.2.0")
    assert not reason(server, "beta", "1.1.0")


def test_a_failure_is_not_shown_while_a_newer_version_is_offered():
    entries = tell_cluster({}, "a-")
    entries = changed(entries, blocks.after_offer(entries, "stable", "1.2.0"))
    assert turns.notices(entries) == []
    entries = changed(entries, blocks.after_offer(entries, "stable", "1.1.0"))
    assert "`proactl reboot resume --group stable`" in turns.notices(entries)[0]


def test_commands_end_a_block_and_later_failures_count_again(server):
    tell_server(server, "a-")
    assert "`proa reboots resume stable`" in reason(server, "stable", "1.1.0")
    reboots.resume(server.context, "stable")
    assert not reason(server, "stable", "1.1.0")
    machines.remove_machines(server.context, ["a"])
    tell_server(server, "b-")
    assert reason(server, "stable", "1.1.0")
    machines.remove_machines(server.context, ["b"])
    assert not reason(server, "stable", "1.1.0")
    assert server.listed() == []


@pytest.mark.parametrize(
    ("names", "message"), [(["web"], "2 machines have"), (["a", "z"], "no machine z")]
)
def test_no_machine_is_removed_if_a_name_is_unclear(server, names, message):
    tell_server(server, "a-", "web")
    tell_server(server, "b+", "web")
    with pytest.raises(UserError, match=message):
        machines.remove_machines(server.context, names)
    assert len(server.listed()) == 2


def test_invented_machines_cannot_block_a_group_with_approved_ones(server):
    tell_server(server, "a+")
    machines.approve_all(server.context)
    tell_server(server, "b-")
    assert not reason(server, "stable", "1.1.0")
    tell_server(server, "a-")
    assert "has failed on a" in reason(server, "stable", "1.1.0")
