"""Test which version ``proa try`` builds, and where it finds the verdict."""

import dataclasses
from datetime import UTC, datetime
from unittest import mock

import pytest

from proa.cli.common import progress
from proa.factory.signing import keys
from proa.machine.update.state import TrialOutcome, UpdaterState
from proa.testbed import guest, tryout, up
from proa.testbed.site import Site
from proa.testbed.trial import MachineVerdict
from proa.wire.errors import UserError
from proa.wire.health import Verdict
from proa.wire.version import parse
from support.payload_releases import make_release
from support.releases import edit


@pytest.mark.parametrize(
    ("running", "used", "version"),
    [
        ("1.0.0", ["", "2.0.0"], "1.0.1-try.1"),
        ("1.0.0", ["1.0.1-try.1"], "1.0.1-try.2"),
        ("1.0.1-try.9", [], "1.0.1-try.10"),
        ("2.0.0-rc.1", [], "2.0.0-try.1"),
        ("2.0.0-zeta", [], "2.0.1-try.1"),
    ],
)
def test_the_version_is_an_unused_pre_release_above_the_running_one(running, used, version):
    assert tryout.next_version(running, used) == version


def test_only_the_verdict_on_this_version_counts():
    state = dataclasses.asdict(
        UpdaterState(outcome=TrialOutcome(0, "1.0.1", "bad", "the shop is down"))
    )
    assert guest.verdict_in(state, "1.0.1") == ("bad", "the shop is down")
    assert guest.verdict_in(state, "1.0.2") is None


def test_a_rollback_to_a_release_without_verdicts_is_bad():
    assert guest.verdict_in({"failed": {"1.0.1": {"reason": "why"}}}, "1.0.1") == ("bad", "why")


def test_each_try_is_published_only_for_its_machine(in_memory, monkeypatch):
    def build(_site, version, out, *_, **__):
        edit(make_release(out, "1.1.0", salt=version.encode().ljust(32)), version=parse(version))

    home = Site(in_memory / "home", in_memory / "cache")
    keys.init(home.keys, datetime.now(UTC))
    make_release(home.release("1.0.0"), "1.0.0")
    up.publish(home, "1.0.0")
    machine = mock.MagicMock(directory=home.machines / "proa", wait_until=lambda *_, **__: "1.0.0")
    machine.record.server = None
    updater = mock.Mock()
    monkeypatch.setattr(Site, "build", build)
    monkeypatch.setattr(up, "up", lambda *_: (machine, True))
    monkeypatch.setattr(up, "serve", mock.Mock())
    monkeypatch.setattr(tryout, "Guest", lambda *_: updater)
    options = tryout.TryOptions(in_memory / "recipe.toml", up.MachineOptions())

    updater.verdict.return_value = MachineVerdict(Verdict.BAD, "the shop is down", "1.0.0")
    result = tryout.run(home, options, progress.step)
    assert (result.version, result.verdict, result.running) == ("1.0.1-try.1", "bad", "1.0.0")
    assert list(machine.directory.glob("repository/targets/1.0.1-try.1/*.payload"))
    assert up.used_versions(home) == ["1.0.0"]

    updater.install.side_effect = UserError("the server does not answer")
    with pytest.raises(UserError, match="does not answer"):
        tryout.run(home, options, progress.step)
    updater.install.assert_called_with("try-proa", "1.0.1-try.2")
