"""The state file of the updater."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.system.disk import Files
from proa.machine.system.machine import System
from proa.machine.update.state import (
    AvoidedVersion,
    Candidate,
    Check,
    Download,
    FailedBoot,
    HealthCheck,
    PayloadAttempt,
    Store,
    UpdaterState,
    decode,
)
from proa.wire.event import Event
from support.read_errors import unreadable

FULL = UpdaterState(
    aleph_version="1.0.0",
    previous_version="1.0.0",
    check=Check(5.0, 10, "nobody there"),
    download=Download(
        "1.1.0", "b", {"00": 7}, {"11": PayloadAttempt("a way", True, 1, (7, 5), "why")}
    ),
    candidate=Candidate("1.1.0", "b", "1.0.0", 6.0, boots=(FailedBoot("id", "why"),)),
    health=HealthCheck(7.0, "id", "1.0.0", ("a", "b")),
    failed={"1.0.9": AvoidedVersion(8.0, "broken")},
    held={"1.0.8": AvoidedVersion(9.0, "by hand")},
    events=(Event(3, 0, 44, reason="why", error_version="1.0.9"),),
)


def test_the_state_is_read_as_it_was_written(tmp_path: Path) -> None:
    store = Store(System(root=tmp_path))
    store.change(lambda _: FULL)
    assert Store(System(root=tmp_path)).load() == FULL


@pytest.mark.parametrize("needed", [8192, 200_000], ids=["ext4", "xfs"])
def test_the_reserve_lasts_for_many_writes_on_a_full_disk(tmp_path: Path, needed: int) -> None:
    class Full(Files):
        def replace(self, *arguments, **options):
            if size - reserve.stat().st_size < needed:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().replace(*arguments, **options)

    system = System(tmp_path, Full())
    system.state_dir.mkdir(parents=True)
    store, reserve = Store(system), system.state_dir / "reserve"
    store.reserve()
    for number in range(15):
        size = reserve.stat().st_size  # another program has taken all free space
        store.update(previous_version=f"1.{number}.0")
    assert store.load().previous_version == "1.14.0"
    needed = 1 << 30
    with pytest.raises(OSError, match="No space"):
        store.update(previous_version="2.0.0")


def test_unknown_fields_of_a_newer_version_are_ignored() -> None:
    document = dataclasses.asdict(FULL) | {"invented_later": 1}
    document["candidate"]["also_later"] = {}
    assert decode(json.loads(json.dumps(document))) == FULL


@pytest.mark.parametrize("text", ["", "{", "[]", '{"check": 5}', '{"events": [{}]}', "null"])
def test_a_damaged_state_is_set_aside(tmp_path: Path, text: str) -> None:
    store = Store(System(root=tmp_path))
    store.path.parent.mkdir(parents=True)
    store.path.write_text(text)
    assert store.load() == UpdaterState()
    assert store.update(trust="signed") == store.load() == UpdaterState(trust="signed")
    assert store.path.with_suffix(".unreadable").read_text() == text


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOMEM, errno.EMFILE, errno.EACCES])
def test_a_read_error_does_not_destroy_the_state(tmp_path, number):
    store = Store(System(root=tmp_path))
    store.change(lambda _: FULL)
    for use in (store.load, lambda: store.update(trust="signed")):
        with unreadable(store.path, number=number), pytest.raises(OSError, match=r"state\.json"):
            use()
    assert store.load() == FULL


@given(
    st.recursive(
        st.none() | st.booleans() | st.floats() | st.text(),
        lambda s: (
            st.lists(s)
            | st.dictionaries(
                st.sampled_from(sorted(f.name for f in dataclasses.fields(UpdaterState))), s
            )
        ),
    )
)
def test_any_json_document_is_read_or_rejected(document: object) -> None:
    with contextlib.suppress(TypeError, ValueError):
        assert isinstance(decode(document), UpdaterState)


def test_old_messages_to_the_server_are_dropped() -> None:
    state = UpdaterState()
    for number in range(200):
        state = state.with_events(Event(3, number))
    assert len(state.events) == 50
    assert state.events[-1].result == 199


def test_a_failure_log_waits_for_the_server_however_many_events_follow():
    failure = Event(3, 0, 44, log="kernel panic")
    state = UpdaterState().with_events(failure)
    for number in range(200):
        state = state.with_events(Event(13, number))
    assert state.events == (failure, *(Event(13, number) for number in range(151, 200)))


def test_the_logs_of_the_last_five_failures_are_kept():
    state = UpdaterState()
    for log in "abcdefg":
        state = state.with_events(Event(3, 0, 44, log=log))
    assert [event.log for event in state.events] == [None, None, *"cdefg"]


def test_a_comparison_waits_for_the_server_until_there_is_a_newer_one():
    state = UpdaterState().with_events(Event(3, 0, compared="old")).with_events(Event(13, 1))
    assert state.events[0].compared == "old"
    state = state.with_events(Event(3, 2, compared="new"))
    assert [event.compared for event in state.events] == [None, None, "new"]
