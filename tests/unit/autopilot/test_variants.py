"""Which variants the autopilot builds and tests."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from proa.autopilot import notice, trial, updates
from proa.autopilot.context import manifest_of
from proa.autopilot.state import UpdateKind
from proa.factory import recipe
from proa.factory.debian.lock import Lock, Locked
from proa.server.updates import machines
from proa.testbed.trial import Image
from proa.wire.errors import UserError
from support import fleet
from support.releases import combine, edit, make_release


def cloud(directory):
    return edit(make_release(directory), kernel="6.12.0-1-cloud-amd64")


def both(directory):
    return combine(make_release(directory), make_release(directory.with_suffix(".generic")))


def test_each_approved_kind_of_server_needs_a_release(in_memory, small_repository, tmp_path):
    start = manifest_of(cloud(tmp_path / "cloud"))
    with fleet.opened(in_memory / "server.db", small_repository) as server:
        pilot = SimpleNamespace(
            settings=SimpleNamespace(recipe=recipe.DEFAULT, channel="alpha"),
            server=SimpleNamespace(call=lambda op, *a, **k: op(server.context, *a, **k)),
        )
        server.ask(fleet.app("elsewhere", track="beta", variant="amd64-generic"))
        machines.approve_all(server.context)
        server.ask(fleet.app(variant="amd64-generic"))
        assert notice.choose_variants(pilot, start) == (("amd64",), ("cloud",))
        machines.approve_all(server.context)
        chosen = notice.choose_variants(pilot, start)
        server.ask(fleet.app("arm", board="arm64-usr", variant="arm64-cloud"))
        machines.approve_all(server.context)
        with_arm64 = notice.choose_variants(pilot, start)
    assert chosen == (("amd64",), ("cloud", "generic"))
    assert with_arm64[0] == ("amd64", "arm64")
    release = manifest_of(both(tmp_path / "both"))
    assert notice.lacks(start, *chosen) and not notice.lacks(release, *chosen)
    assert notice.lacks(release, *with_arm64)


def test_the_packages_of_physical_servers_are_watched():
    def lock(version):
        def one(name, source):
            return Locked(name, version, "amd64", source, version, "", 1, "trixie-security")

        firmware = (one("intel-microcode", "intel-microcode"), one("firmware-bnx2", "firmware"))
        return Lock(
            (), kernels=(one("linux-image-amd64", "linux-signed-amd64"),), firmware=firmware
        )

    available = updates.between(lock("1").everything, lock("2"))
    assert [one.kind for one in available] == [
        UpdateKind.SECURITY,
        UpdateKind.REBOOT,
        UpdateKind.REBOOT,
    ]


def test_other_variants_are_tested_from_the_channels_version(tmp_path):
    old, base, new = (both(tmp_path / name) for name in ("old", "base", "new"))
    cases, notes = trial.plan({"1.1.0": base, "1.0.0": old}, "1.1.0", new)
    generic = "variants/amd64-generic"
    assert [(one.old, one.new) for one in cases] == [
        (base, new),
        (base / generic, new / generic),
        (old, new),
    ]
    assert notes == []
    cases, notes = trial.plan({"1.1.0": cloud(tmp_path / "cloud")}, "1.1.0", new)
    assert (len(cases), notes) == (1, ["amd64-generic is not tested: 1.1.0 does not have it"])


def test_a_version_whose_variant_is_not_built_does_not_fail_the_trial(tmp_path):
    releases = {"1.1.0": cloud(tmp_path / "base"), "1.0.0": make_release(tmp_path / "generic")}
    cases, notes = trial.plan(releases, "1.1.0", cloud(tmp_path / "new"))
    assert [one.origin for one in cases] == ["1.1.0"]
    assert notes == ["not tested from 1.0.0: the new release lacks amd64-generic"]


def test_a_generic_version_that_knows_no_variants_does_not_fail_the_trial(tmp_path, monkeypatch):
    releases = {"1.1.0": cloud(tmp_path / "base"), "1.0.0": make_release(tmp_path / "generic")}
    (virtual, physical), _ = trial.plan(releases, "1.1.0", both(tmp_path / "new"))
    assert (virtual.must_choose, physical.must_choose) == (False, True)
    machine = mock.Mock(problems=list, image=lambda: Image(has_server=True, knows_variants=False))
    monkeypatch.setattr(trial, "set_channel", mock.Mock())

    def result(base):
        pilot = mock.MagicMock(directory=tmp_path, release=releases.get)
        pilot.settings.test.apps = ()
        pilot.builder.machine.return_value = contextlib.nullcontext(machine)
        job = SimpleNamespace(version="1.2.0", base=base)
        return trial.try_case(pilot, job, mock.MagicMock(), physical).reason

    assert result("1.1.0").startswith("not tested from 1.0.0: it can only update to the default")
    with pytest.raises(UserError, match=r"cannot test an update from 1\.0\.0"):
        result("1.0.0")
