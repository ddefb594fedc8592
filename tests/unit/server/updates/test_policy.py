"""Test which release a machine is offered, and how its status changes."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.server.model import Channel, Machine, Status
from proa.server.repository.catalogue import Catalogue, Release
from proa.server.updates import policy
from proa.server.updates import progress as reports
from proa.server.updates.policy import Decision, Reason
from proa.server.updates.progress import UpdateProgress
from proa.wire.omaha import AppRequest, Event
from proa.wire.version import VersionError, parse
from support.fleet import START

_CATALOGUE = Catalogue(
    {v: Release(v, "amd64", ()) for v in ("1.0.0", "1.1.0", "1.2.0-rc.1")}, frozenset({"0.9.0"})
)
_APP = AppRequest("id", "1.0.0", "alpha", "boot", "machine", update_check=True)
_ALPHA = Channel("alpha", "1.1.0")


def _decide(app: AppRequest, channel: Channel | None) -> Decision:
    machine = Machine(group_name=app.track, version=app.version, board=app.board)
    return policy.decide(machine, channel, None, _CATALOGUE, START)


def test_a_newer_version_is_offered() -> None:
    decision = _decide(_APP, _ALPHA)
    assert decision.release == _CATALOGUE.releases["1.1.0"]


@pytest.mark.parametrize(
    ("app", "channel", "reason", "text"),
    [
        (_APP, None, Reason.UNKNOWN_GROUP, "there is no group or channel 'alpha'"),
        (_APP, Channel("beta"), Reason.EMPTY_CHANNEL, "has no version yet"),
        (_APP, Channel("beta", "0.9.0"), Reason.NOT_PUBLISHED, "was withdrawn"),
        (_APP, Channel("beta", "3.0.0"), Reason.NOT_PUBLISHED, "is not published"),
        (
            _APP,
            Channel("beta", "1.0.0"),
            Reason.UP_TO_DATE,
            "already runs the version of channel beta",
        ),
        (replace(_APP, version="1.1.1"), _ALPHA, Reason.AHEAD, "newer version than 1.1.0"),
        (
            replace(_APP, version="nightly"),
            _ALPHA,
            Reason.INVALID_VERSION,
            "'nightly' is not a valid version",
        ),
        (replace(_APP, version=""), _ALPHA, Reason.INVALID_VERSION, "not a valid version"),
        (replace(_APP, version="3510.2.0"), _ALPHA, Reason.AHEAD, "newer"),
        (
            replace(_APP, board="arm64-usr"),
            _ALPHA,
            Reason.WRONG_ARCHITECTURE,
            "for amd64, the machine is arm64-usr",
        ),
    ],
)
def test_every_refusal_has_a_reason(
    app: AppRequest, channel: Channel | None, reason: Reason, text: str
) -> None:
    decision = _decide(app, channel)
    assert decision.release is None
    assert decision.reason is reason
    assert text in decision.explanation


@pytest.mark.parametrize("version", ["0.0.0", "0.0.0.0"])  # noqa: S104
def test_version_zero_is_older_than_any_release(version: str) -> None:
    assert _decide(replace(_APP, version=version), _ALPHA).release


def test_a_channel_can_allow_downgrades() -> None:
    newer = replace(_APP, version="2.0.0")
    channel = replace(_ALPHA, allow_downgrade=True)
    assert _decide(newer, channel).release == _CATALOGUE.releases["1.1.0"]


_versions = st.from_regex(r"[0-3]\.[0-3]\.[0-3](-rc\.[0-9])?", fullmatch=True) | st.text(max_size=9)


@given(
    version=_versions,
    wanted=st.none() | st.sampled_from(sorted(_CATALOGUE.releases)) | _versions,
    board=st.sampled_from(["amd64-usr", "arm64-usr", "", "-"]),
    downgrade=st.booleans(),
)
def test_only_the_channels_version_is_offered_and_only_if_newer(
    version: str, wanted: str | None, board: str, downgrade: bool
) -> None:
    app = replace(_APP, version=version, board=board)
    decision = _decide(app, Channel("alpha", wanted, downgrade))
    assert decision.explanation
    if decision.release is not None:
        assert decision.release.version == wanted != version
        assert not board.startswith("arm64")
        assert downgrade or parse(decision.release.version) > parse(
            "0.0.0" if version == "0.0.0.0" else version  # noqa: S104
        )


def _after(*events: Event, status: UpdateProgress | None = None) -> UpdateProgress:
    progress = status or UpdateProgress(Status.OFFERED, "1.1.0")
    for event in events:
        progress = reports.after_event(progress, event)
    return progress


def test_events_update_the_status() -> None:
    assert _after(Event(13, 1)) == UpdateProgress(Status.DOWNLOADING, "1.1.0")
    assert _after(Event(13, 1), Event(14, 1)) == UpdateProgress(Status.DOWNLOADED, "1.1.0")
    staged = _after(Event(13, 1), Event(14, 1), Event(3, 1))
    assert staged == UpdateProgress(Status.STAGED, "1.1.0")
    booted = _after(Event(3, 2, previous_version="1.0.0"), status=staged)
    assert booted.status is Status.CURRENT


def test_routine_events_are_ignored() -> None:
    for previous in (None, "", "0.0.0.0"):  # noqa: S104
        event = Event(3, 2, previous_version=previous)
        assert _after(event) == UpdateProgress(Status.OFFERED, "1.1.0")
        assert not reports.is_news(event)


@pytest.mark.parametrize(
    ("event", "progress", "text"),
    [
        (Event(3, 0, 10), UpdateProgress(Status.FAILED, "1.1.0"), "update to 1.1.0 failed"),
        (Event(3, 0), UpdateProgress(Status.FAILED, "1.1.0"), "update to 1.1.0 failed"),
        (Event(3, 0, 44), UpdateProgress(Status.ROLLED_BACK, "1.1.0"), "rolled back from 1.1.0"),
        (
            Event(3, 0, 0x1000002C, error_version="1.2.0"),
            UpdateProgress(Status.ROLLED_BACK, "1.2.0"),
            "rolled back from 1.2.0",
        ),
        (Event(3, 9, 36), UpdateProgress(Status.DEFERRED, "1.1.0"), "1.1.0 deferred"),
    ],
)
def test_failures_and_deferrals_name_the_version(
    event: Event, progress: UpdateProgress, text: str
) -> None:
    assert _after(event) == progress
    assert reports.describe(progress) == text


@given(
    st.sampled_from(Status),
    st.text(max_size=5),
    st.integers(-5, 1000),
    st.integers(-5, 20),
    st.none() | st.integers(),
)
def test_any_event_leaves_a_status_with_a_description(
    status: Status, version: str, kind: int, result: int, code: int | None
) -> None:
    after = reports.after_event(UpdateProgress(status, version), Event(kind, result, code))
    assert reports.describe(after)


_OFFER = Decision(_CATALOGUE.releases["1.1.0"], Reason.CHANNEL, "")
_NO_OFFER = Decision(None, Reason.UP_TO_DATE, "")


@pytest.mark.parametrize(
    ("before", "decision", "after"),
    [
        (UpdateProgress(), _OFFER, UpdateProgress(Status.OFFERED, "1.1.0")),
        (UpdateProgress(Status.CURRENT, "1.0.0"), _OFFER, UpdateProgress(Status.OFFERED, "1.1.0")),
        # Rolled back manually: it runs 1.0.0 again.
        (UpdateProgress(Status.CURRENT, "1.1.0"), _OFFER, UpdateProgress(Status.OFFERED, "1.1.0")),
        # A repeated offer keeps the status ...
        (UpdateProgress(Status.STAGED, "1.1.0"), _OFFER, UpdateProgress(Status.STAGED, "1.1.0")),
        (
            UpdateProgress(Status.ROLLED_BACK, "1.1.0"),
            _OFFER,
            UpdateProgress(Status.ROLLED_BACK, "1.1.0"),
        ),
        (
            UpdateProgress(Status.ROLLED_BACK, "1.1.0"),
            _NO_OFFER,
            UpdateProgress(Status.ROLLED_BACK, "1.1.0"),
        ),
        # ... and a new one replaces it.
        (
            UpdateProgress(Status.ROLLED_BACK, "1.0.9"),
            _OFFER,
            UpdateProgress(Status.OFFERED, "1.1.0"),
        ),
        (
            UpdateProgress(Status.OFFERED, "1.1.0"),
            _NO_OFFER,
            UpdateProgress(Status.CURRENT, "1.0.0"),
        ),
        (
            UpdateProgress(Status.FAILED, "1.0.0"),
            _NO_OFFER,
            UpdateProgress(Status.CURRENT, "1.0.0"),
        ),
        (UpdateProgress(), _NO_OFFER, UpdateProgress(Status.CURRENT, "1.0.0")),
    ],
)
def test_a_check_updates_the_status(
    before: UpdateProgress, decision: Decision, after: UpdateProgress
) -> None:
    assert reports.after_check(before, _APP, decision) == after


@pytest.mark.parametrize(
    ("before", "staged", "decision", "after"),
    [
        (
            UpdateProgress(Status.OFFERED, "1.1.0"),
            "1.1.0",
            _NO_OFFER,
            UpdateProgress(Status.STAGED, "1.1.0"),
        ),
        # The server's database was lost.
        (UpdateProgress(), "1.1.0", _OFFER, UpdateProgress(Status.STAGED, "1.1.0")),
        (
            UpdateProgress(Status.STAGED, "1.0.9"),
            "1.0.9",
            _OFFER,
            UpdateProgress(Status.OFFERED, "1.1.0"),
        ),
        (
            UpdateProgress(Status.ROLLED_BACK, "1.1.0"),
            "1.1.0",
            _OFFER,
            UpdateProgress(Status.ROLLED_BACK, "1.1.0"),
        ),
    ],
)
def test_a_reported_staged_version_sets_the_status_unless_it_failed(
    before: UpdateProgress, staged: str, decision: Decision, after: UpdateProgress
) -> None:
    app = replace(_APP, next_version=staged)
    assert reports.after_check(before, app, decision) == after


@given(st.text(max_size=12))
def test_invalid_versions_get_no_offer(text: str) -> None:
    decision = _decide(replace(_APP, version=text), _ALPHA)
    try:
        parse(text)
    except VersionError:
        assert decision.release is None or text == "0.0.0.0"  # noqa: S104
