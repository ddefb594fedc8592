"""The tasks of ``proa.release`` as functions: they return records, and print nothing."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from proa.factory.signing import keys as key_files
from proa.progress import SILENT
from proa.release import resign
from proa.release.keys import Keys
from proa.release.payloads import PayloadOptions
from proa.release.prune import PruneOptions, prune
from proa.release.publish import PublishOptions, publish
from proa.release.repository import DirectoryRepository, NoDatabase
from proa.release.sign import NothingWaits, SignOptions, SignPlan, sign
from proa.release.submit import SubmitOptions, SubmitOutcome, submit
from proa.wire.errors import ErrorKind, UserError
from support.releases import make_release

NO_PAYLOADS = PayloadOptions(enabled=False)


@pytest.fixture
def home(in_memory, monkeypatch, capsys):
    monkeypatch.setenv("PROA_HOME", str(in_memory))
    yield in_memory
    assert capsys.readouterr() == ("", "")


@pytest.fixture
def keys(home):
    key_files.init(home / "keys", datetime.now(UTC))
    return Keys(home / "keys")


@pytest.fixture
def repository(home):
    return DirectoryRepository(home / "repository", cache_dir=home / "cache")


class Approver:
    def __init__(self, agrees):
        self.agrees = agrees
        self.calls = []

    def show(self, release):
        self.calls.append(release.candidate.fingerprint)

    def confirm(self, release, plan):
        self.calls.append(plan)
        if not self.agrees:
            raise UserError("declined")


def test_a_directory_needs_no_database(home, repository, keys):
    for version in ("1.0.0", "1.1.0", "1.2.0"):
        release = make_release(home / version, version)
        assert publish(release, repository, keys, PublishOptions(NO_PAYLOADS)).new
    again = publish(release, repository, keys, PublishOptions(NO_PAYLOADS, allow_back=True))
    assert not again.new and set(again.way_back.to) == {"1.0.0", "1.1.0"}
    resign.revoke_back("1.2.0", repository, keys)
    resign.withdraw("1.1.0", repository, keys)
    with pytest.raises(NoDatabase):
        prune(repository, keys)
    assert prune(repository, keys, PruneOptions(keep=1)).removed == ["1.0.0"]
    assert not list(home.glob("server.db*"))
    assert {path.name for path in repository.path.iterdir()} == {".lock", "metadata", "targets"}


def test_warnings_go_to_the_callback(home, repository, keys):
    old = make_release(home / "old", "1.0.0")
    make_release(old / "extensions/lxc", "1.0.0", content=b"lxc")
    publish(old, repository, keys, PublishOptions(NO_PAYLOADS))
    warnings = []
    new = make_release(home / "new", "1.1.0")
    publish(
        new, repository, keys, PublishOptions(NO_PAYLOADS), replace(SILENT, warn=warnings.append)
    )
    assert len(warnings) == 1 and "1.0.0 has the extension lxc" in warnings[0]


def test_a_submitted_release_is_signed_only_with_approval(home, repository, keys):
    release = make_release(home / "release", "1.0.0")
    options = SubmitOptions(payloads=NO_PAYLOADS)
    submitted = submit(release, repository, keys, options)
    assert (submitted.outcome, submitted.channel) == (SubmitOutcome.WAITING, "stable")

    declining = Approver(agrees=False)
    with pytest.raises(UserError) as raised:
        sign(repository, keys, declining, SignOptions(fingerprint="0" * 32))
    assert raised.value.kind is ErrorKind.INVALID_RELEASE and declining.calls == []
    with pytest.raises(UserError, match="declined"):
        sign(repository, keys, declining)
    assert declining.calls == [submitted.fingerprint, SignPlan(signs=True, starts_rollout=True)]
    assert repository.list_releases().versions == ()

    result = sign(repository, keys, Approver(agrees=True))
    assert result.signed and not result.ships
    assert result.rollout_error.kind is ErrorKind.WRONG_STATE  # the channel has no machines
    assert sign(repository, keys, declining) is NothingWaits.NO_RELEASE
    assert submit(release, repository, keys, options).outcome is SubmitOutcome.PUBLISHED
