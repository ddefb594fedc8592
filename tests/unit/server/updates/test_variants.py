"""Fleets of virtual and physical machines."""

from dataclasses import replace

import pytest

from proa.factory.signing import repository
from proa.server.model import RolloutState, Rules, Stage
from proa.server.monitoring import metric_counts, status, why
from proa.server.repository import catalogue
from proa.server.updates import machines, rollouts
from proa.wire.errors import UserError
from support import fleet
from support.fleet import START, app

pytestmark = pytest.mark.parametrize(
    "database", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)], indirect=True
)

CLOUD, GENERIC = "amd64-cloud", "amd64-generic"
ARM = "arm64-cloud"
HOUR = 3600
FILES = (catalogue.ReleaseFile("usr.erofs", 1, "c2hh", ""),)
QUICK = Rules(healthy_seconds=60, silent_seconds=300, patience_seconds=1200)


def publish(server, version, *variants):
    known = server.reader.read()
    release = replace(known.releases[version], variants=variants)
    changed = replace(known, releases={**known.releases, version: release})
    server.reader.read = lambda: changed


@pytest.fixture
def server(update_server, monkeypatch):
    monkeypatch.setattr(catalogue, "load", lambda _: update_server.reader.read())
    known = catalogue.Catalogue({v: catalogue.Release(v, "amd64", FILES) for v in fleet.VERSIONS})
    update_server.reader.read = lambda: known
    publish(update_server, "1.0.0", GENERIC)
    publish(update_server, "1.1.0", CLOUD, GENERIC)
    return update_server


def start(server, **rules):
    return rollouts.start_rollout(server.context, "alpha", "1.1.0", replace(QUICK, **rules))


def run_until(server, state):
    server.run(3 * HOUR, lambda: server.rollout.state is state, step=60)
    assert server.rollout.state is state, server.rollout


def updated(some):
    return sum(one.version == "1.1.0" for one in some)


def switch_off(server, some):
    server.simulated = [one for one in server.simulated if one not in some]
    server.run(1200, step=60)


@pytest.mark.parametrize(
    ("reported", "running", "available", "is_offered"),
    [
        (GENERIC, GENERIC, (CLOUD, GENERIC), True),
        (GENERIC, GENERIC, (CLOUD,), False),
        (CLOUD, CLOUD, (GENERIC,), True),
        # Machines of older releases report no variant, and download the default one.
        ("", CLOUD, (CLOUD, GENERIC), True),
        ("", CLOUD, (GENERIC,), True),
        ("", GENERIC, (GENERIC, CLOUD), True),
        ("", GENERIC, (CLOUD, GENERIC), False),
        ("", GENERIC, (CLOUD,), False),
        ("<b>", GENERIC, (CLOUD, GENERIC), False),
        # The release that these run was never published.
        ("", None, (CLOUD,), True),
        ("", None, (CLOUD, ARM), True),
        ("", None, (GENERIC, CLOUD), True),
        ("", None, (CLOUD, GENERIC), False),
    ],
)
def test_no_physical_server_is_offered_the_cloud_kernel(
    server, reported, running, available, is_offered
):
    publish(server, "1.0.0", running)
    publish(server, "1.1.0", *available)
    server.point("alpha", "1.1.0")
    check = app(version="1.0.0" if running else "0.9.0", variant=reported)
    assert bool(server.ask(check).update_check.version) == is_offered
    machines.pin_machines(server.context, ["m1"], "1.1.0")
    assert bool(server.ask(check).update_check.version) == (is_offered or not running)


def test_a_withdrawn_release_still_tells_the_variant(database, tmp_path):
    repo = fleet.make_repository(tmp_path)
    repository.resign(repo, tmp_path / "keys", START, withdraw="1.0.0")
    with fleet.opened(database, repo) as server:
        server.ask(app())
        assert server.listed()[0].variant == GENERIC


def test_the_owner_learns_why_an_old_physical_server_waits(server, join):
    (old,) = join(1)
    with pytest.raises(UserError, match=r"no reachable machine .* can get 1.1.0") as caught:
        start(server)
    assert 'flavour = "generic"' in caught.value.hint
    join(2, variant=CLOUD)
    assert "1 machine cannot get this release: 1.0.0 can only update" in start(server).notes[0]
    for state in (RolloutState.RUNNING, RolloutState.DONE):
        run_until(server, state)
        explained = why.explain(server.context, old.name)
        assert explained.offered is None and "pin such machines" in explained.next
        assert explained.machine.status_text == "cannot get 1.1.0 in its variant"
        (issue,) = (
            one for one in status.fleet_status(server.context).issues if one.topic == "machines"
        )
        assert [one.alias for one in server.listed(**issue.filters)] == [old.name]
    assert old.version == "1.0.0"


def test_a_release_that_lacks_a_variant_leaves_its_machines_the_previous_one(server, join):
    join(2, variant=CLOUD)
    physical = join(1, variant=GENERIC, version="0.9.0")
    publish(server, "1.1.0", CLOUD)
    assert "1.1.0 lacks the variant amd64-generic" in start(server).notes[0]
    assert why.explain(server.context, physical[0].name).offered == "1.0.0"


def test_the_owner_learns_that_virtual_machines_get_the_generic_kernel(server, join):
    join(2, variant=CLOUD)
    publish(server, "1.1.0", GENERIC)
    assert f"2 machines will change from the variant {CLOUD} to {GENERIC}" in start(server).notes[0]


def test_the_second_wave_waits_for_each_variant(server, join):
    virtual, physical = join(30, variant=CLOUD), join(3, variant=GENERIC, install_seconds=1000)
    start(server, sizes=(20,), pass_percent=50, silent_seconds=HOUR)
    server.run(900, step=60)
    assert {one.variant for one in server.listed(wave=1)} == {CLOUD, GENERIC}
    assert server.rollout.waits_for.startswith(f"Wave 2 waits for a machine with {GENERIC} to")
    run_until(server, RolloutState.DONE)
    assert (updated(virtual), updated(physical)) == (30, 3)


@pytest.mark.parametrize(
    ("rate", "state"),
    [("failure_rate", RolloutState.STOPPED), ("silence_rate", RolloutState.PAUSED)],
)
def test_one_physical_server_outweighs_many_virtual_machines(server, join, rate, state):
    virtual = join(20, variant=CLOUD, install_seconds=30)
    join(1, variant=GENERIC, **{rate: 1})
    start(server, sizes=(15,), stop_percent=20)
    run_until(server, state)
    assert updated(virtual) == 14
    assert "1 machine that tried" in server.rollout.summary and GENERIC in server.rollout.summary


def test_canaries_stay_alone_and_the_next_wave_has_the_other_variant(server, join):
    virtual, _ = join(30, variant=CLOUD), join(1, variant=GENERIC)
    start(server, canaries=(virtual[0].name,))
    server.run(HOUR, lambda: server.rollout.wave == 3, step=60)
    assert [one.alias for one in server.listed(wave=1)] == [virtual[0].name]
    assert server.listed(variant=GENERIC)[0].wave == 2


def test_a_scout_that_goes_offline_is_replaced_by_its_own_kind(server, join):
    _, physical = join(6, variant=CLOUD), join(2, variant=GENERIC)
    start(server)
    check = app(physical[0].machine_id, machine_alias=physical[0].name, variant=GENERIC)
    server.ask(check, server.signature(physical[0].machine_id))
    (scout,) = server.listed(wave=1, variant=GENERIC)
    switch_off(server, [one for one in physical if one.name == scout.alias])
    assert [one.missing for one in server.listed(wave=1, variant=GENERIC)] == [False]


def test_a_variant_that_never_reboots_delays_the_rollout_only_once(server, join):
    virtual, _ = join(6, variant=CLOUD), join(1, variant=GENERIC, install_seconds=100 * HOUR)
    start(server, silent_seconds=100 * HOUR)
    server.run(2 * HOUR, lambda: updated(virtual) == 6, step=60)
    assert (updated(virtual), server.listed(variant=GENERIC)[0].stage) == (6, Stage.DELAYED)


@pytest.mark.parametrize("absence", ["offline", "pinned"])
def test_an_absent_variant_is_tried_on_one_machine_when_it_returns(server, join, absence):
    join(3, variant=CLOUD)
    physical = join(4, variant=GENERIC, failure_rate=1)
    names = [one.name for one in physical]
    if absence == "pinned":
        machines.pin_machines(server.context, names)
    else:
        switch_off(server, physical)
    assert f"No machine can try the variant {GENERIC} now" in start(server).notes[0]
    run_until(server, RolloutState.DONE)
    machines.unpin_machines(server.context, names)
    server.simulated += physical if absence == "offline" else []
    run_until(server, RolloutState.STOPPED)
    server.run(900, step=60)
    assert len(server.listed(stage=Stage.BAD)) == sum(bool(one.failed) for one in physical) == 1


def test_machines_that_were_installed_with_the_version_need_no_scout(server, join):
    join(2, variant=CLOUD)
    join(1, variant=GENERIC, version="1.1.0")
    assert not any(GENERIC in note for note in start(server).notes)


def test_the_owner_learns_which_machines_cannot_go_back(server, join):
    publish(server, "1.0.0", CLOUD)
    join(2, variant=CLOUD)
    join(1, variant=GENERIC, version="0.9.0")
    start(server)
    run_until(server, RolloutState.DONE)
    note = rollouts.take_back(server.context, "alpha").notes[0]
    assert note.startswith(f"1 machine cannot return: 1.0.0 lacks the variant {GENERIC}.")


def test_force_ends_the_wait_for_a_variant(server, join):
    virtual, _ = join(12, variant=CLOUD), join(1, variant=GENERIC, install_seconds=100 * HOUR)
    start(server, patience_seconds=100 * HOUR, silent_seconds=100 * HOUR)
    rollouts.continue_rollout(server.context, "alpha", force=True)
    server.run(HOUR, lambda: updated(virtual) == 12, step=60)
    assert updated(virtual) == 12


def test_a_disk_problem_shows_until_it_ends(server):
    server.ask(app("good"))
    server.ask(app(disk_problem="the mirror has lost a disk\x9b" + "!" * 900))
    machines.approve_all(server.context)
    (listed,) = server.listed(disk_problem=True)
    assert listed.disk_problem == "the mirror has lost a disk\ufffd".ljust(200, "!")
    assert "has a disk problem: m1 (the mirror has lost" in " ".join(texts(server))
    assert (
        metric_counts.collect(server.store, server.reader.read()).degraded["alpha", "unsigned"] == 1
    )
    server.ask(app())
    assert server.listed(disk_problem=True) == [] and "disk" not in " ".join(texts(server))


def texts(server):
    return [issue.text for issue in status.fleet_status(server.context).issues]


def test_arm64_is_in_the_first_wave(server, join):
    join(30, variant=CLOUD)
    check = app("arm", board="arm64-usr", variant=ARM)
    server.ask(check)
    machines.approve_all(server.context)
    publish(server, "1.1.0", CLOUD, ARM)
    start(server)
    server.run(300, step=60)
    assert server.ask(check).update_check.version == "1.1.0"
    assert server.rollout.wave == 1


def test_the_owner_learns_that_a_release_lacks_arm64(server, join):
    join(1, variant=CLOUD)
    check = app("arm", board="arm64-usr", variant=ARM)
    server.ask(check)
    machines.approve_all(server.context)
    assert '"arm64" in `architectures`' in start(server).notes[0]
    assert not server.ask(check).update_check.version
