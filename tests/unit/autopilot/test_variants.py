"""Which variants the autopilot builds and tests."""

from types import SimpleNamespace

from proa.autopilot import notice, trial, updates
from proa.autopilot.pilot import manifest_of
from proa.autopilot.state import Kind
from proa.factory import recipe
from proa.factory.debian.lock import Lock, Locked
from proa.server.fleet import machines
from support import fleet
from support.releases import combine, edit, make_release


def cloud(directory):
    return edit(make_release(directory), kernel="6.12.0-1-cloud-amd64")


def both(directory):
    return combine(make_release(directory), make_release(directory.with_suffix(".generic")))


def test_an_approved_physical_server_needs_a_release(in_memory, small_repository, tmp_path):
    start = manifest_of(cloud(tmp_path / "cloud"))
    with fleet.opened(in_memory / "server.db", small_repository) as server:
        pilot = SimpleNamespace(
            settings=SimpleNamespace(recipe=recipe.DEFAULT, channel="alpha"),
            server=SimpleNamespace(call=lambda op, *a, **k: op(server.fleet, *a, **k)),
        )
        server.ask(fleet.app("elsewhere", track="beta", variant="amd64-generic"))
        machines.approve_all(server.fleet)
        server.ask(fleet.app(variant="amd64-generic"))
        assert notice.choose_flavours(pilot, start) == ("cloud",)
        machines.approve_all(server.fleet)
        flavours = notice.choose_flavours(pilot, start)
    assert flavours == ("cloud", "generic")
    assert notice.lacks(start, flavours)
    assert not notice.lacks(manifest_of(both(tmp_path / "both")), flavours)


def test_the_packages_of_physical_servers_are_watched():
    def lock(version):
        def one(name, source):
            return Locked(name, version, "amd64", source, version, "", 1, "trixie-security")

        firmware = (one("intel-microcode", "intel-microcode"), one("firmware-bnx2", "firmware"))
        return Lock(
            (), kernels=(one("linux-image-amd64", "linux-signed-amd64"),), firmware=firmware
        )

    found = updates.between(lock("1").everything, lock("2"))
    assert [one.kind for one in found] == [Kind.SECURITY, Kind.REBOOT, Kind.REBOOT]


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
