"""Rollouts with the default rules, to machines that are switched off, replaced and cut off."""

from dataclasses import replace

import pytest

from proa.lab.services.simulated_machine import Phase
from proa.server.model import RolloutState, Rules, Stage, stamp
from proa.server.monitoring import why
from proa.server.store import channels as stored_channels
from proa.server.store import reboots as stored_reboots
from proa.server.updates import activity_log, channels, rollout_timing, rollouts
from proa.wire import omaha
from proa.wire.omaha import Event
from support import world as worlds
from support.fleet import app
from support.world import CHANNEL, DAY, HOUR, MINUTE, Flaw, Habits

NEW = "1.1.0"
STEP = 2 * MINUTE


@pytest.fixture
def world(tmp_path):
    with worlds.opened(tmp_path) as opened:
        yield opened


@pytest.fixture
def slow_world(tmp_path):
    """Return a world in which days pass quickly, because machines check every 45 minutes."""
    with worlds.opened(tmp_path, interval=45 * MINUTE) as opened:
        yield opened


def run_until(world, state, seconds=4 * HOUR, step=STEP):
    world.run(seconds, lambda: world.state is state, step)
    assert world.state is state, world.rollout


def run_within_the_limit(world, seconds, version=NEW):
    """Let time pass, and return the most machines that were trying the version at once."""
    most = 0
    for _ in range(seconds // STEP):
        world.step(STEP)
        most = max(most, world.trying(version))
        assert world.trying(version) <= max(1, 10 * world.healthy(version))
    return most


def channel_version(world):
    return channels.list_channels(world.context)[0].version


def alerts(world):
    return [
        entry.text for entry in activity_log.list_activity(world.context) if entry.kind == "alert"
    ]


# --- The limit ---


def at_night(world, flaw=Flaw.NONE, says_goodbye=True):
    """Finish a rollout on the only machine that is on. Return the others."""
    world.immune = set(world.add(1))
    others = world.add(60, Habits(says_goodbye=says_goodbye))
    world.switch_off(others)
    world.run(20 * MINUTE, step=STEP)
    world.ship(NEW, flaw)
    run_until(world, RolloutState.DONE)
    return others


@pytest.mark.parametrize("says_goodbye", [True, False])
def test_machines_that_return_after_the_end_get_the_version_in_waves(world, says_goodbye):
    world.switch_on(at_night(world, says_goodbye=says_goodbye))
    run_within_the_limit(world, 80 * MINUTE)
    assert (world.running(NEW), world.state) == (61, RolloutState.DONE)
    assert [wave.machines for wave in world.rollout.waves] == [1, 10, 50]


def test_a_latecomer_is_told_that_it_waits_for_the_version(world):
    others = at_night(world)
    waits = "gets 1.1.0 when a wave has a place for it."
    assert why.explain(world.context, others[0].machine_id).next.endswith(f"Then: it {waits}")
    world.switch_on(others)
    world.run(6 * MINUTE, step=STEP)
    waiting = world.listed(stage=Stage.WAITING)
    assert {machine.status_text for machine in waiting} == {"waits for 1.1.0"}
    assert why.explain(world.context, waiting[0].id).next == f"It {waits}"


def test_a_bad_release_that_starts_at_night_reaches_one_wave_in_the_morning(world):
    world.switch_on(at_night(world, Flaw.ROLLS_BACK))
    run_within_the_limit(world, 80 * MINUTE)
    assert (world.state, channel_version(world)) == (RolloutState.STOPPED, "1.0.0")
    assert world.failures[NEW] + world.running(NEW) <= 11


def test_the_limit_outlasts_the_start_of_the_next_rollout(world):
    others = at_night(world)
    world.ship("1.2.0", rules=Rules(approvals=(2,)))
    world.switch_on(others)
    assert run_within_the_limit(world, 2 * HOUR) <= 50
    assert world.running(NEW) + world.running("1.2.0") == 61


def test_a_machine_proves_the_channels_version_before_it_tries_the_next(world):
    first = world.add(1)
    world.ship(NEW)
    run_until(world, RolloutState.DONE)
    world.terminate(first)
    later = world.add(3)
    world.run(HOUR, lambda: world.running(NEW), step=10)
    (proving,) = (host for host in later if host.version == NEW)
    world.ship("1.2.0")
    proving.due = world.seconds
    run_within_the_limit(world, 3 * HOUR)
    assert world.running("1.2.0") == len(later)


def test_a_queued_rollout_that_begins_during_an_outage_still_has_waves(world):
    world.add(60)
    world.ship(NEW)
    world.ship("1.2.0")
    world.is_connected = False
    world.run(15 * MINUTE)
    world.is_connected = True
    run_within_the_limit(world, 2 * HOUR, "1.2.0")
    assert (world.running("1.2.0"), world.state) == (60, RolloutState.DONE)


def test_offers_are_taken_back_when_the_healthy_machines_are_gone(world):
    world.add(40, install_seconds=HOUR)
    world.ship(NEW)
    world.run(4 * HOUR, lambda: world.trying(NEW) == 10, STEP)
    world.switch_off([host for host in world.hosts if host.version == NEW])
    world.run(50 * MINUTE, step=STEP)
    assert world.trying(NEW) == 1


def test_the_sizes_that_the_owner_has_chosen_take_precedence(world):
    world.add(40)
    world.ship(NEW, rules=Rules(sizes=(25,)))
    world.run(8 * MINUTE)
    assert world.trying(NEW) == 25


def test_force_does_not_skip_an_approval(world):
    world.add(5)
    world.ship(NEW, rules=Rules(approvals=(2,)))
    forced = rollouts.continue_rollout(world.context, CHANNEL, force=True)
    assert (forced.state, forced.wave) == (RolloutState.NEEDS_APPROVAL, 1)
    assert rollouts.continue_rollout(world.context, CHANNEL).wave == 2


# --- Evidence that is withdrawn ---


@pytest.mark.parametrize("flaw", [Flaw.KILLS_LATER, Flaw.BREAKS_LATER])
def test_healthy_machines_that_die_or_break_pause_the_rollout(world, flaw):
    world.add(60)
    world.ship(NEW, flaw)
    run_until(world, RolloutState.PAUSED)
    world.run(HOUR, step=STEP)
    assert (world.state, world.running(NEW)) == (RolloutState.PAUSED, 11)
    assert alerts(world)


def test_a_rollout_that_is_done_pauses_when_its_machines_die(world):
    world.add(1)
    world.ship(NEW, Flaw.KILLS_LATER, Rules(healthy_seconds=60))
    run_until(world, RolloutState.DONE)
    run_until(world, RolloutState.PAUSED)
    assert (channel_version(world), len(alerts(world))) == ("1.0.0", 1)


def test_trouble_a_day_after_the_update_is_not_blamed_on_the_release(slow_world):
    world = slow_world
    first, second, _ = world.add(3, Habits(says_goodbye=False))
    world.ship(NEW)
    run_until(world, RolloutState.DONE)
    world.run(DAY + HOUR, step=45 * MINUTE)
    world.switch_off([first])
    world.ask(app(second.machine_id, NEW, worse="shop is down"), world.signature(second.machine_id))
    assert world.state is RolloutState.DONE
    world.run(4 * HOUR, step=45 * MINUTE)
    assert (world.state, alerts(world)) == (RolloutState.DONE, [])


def test_why_names_trouble_that_no_rollout_has_caused(world):
    (host,) = world.add(1)
    report = app(host.machine_id, health="unhealthy", health_problem="shop is down")
    world.ask(report, world.signature(host.machine_id))
    notes = why.explain(world.context, host.machine_id).notes
    assert notes == ["It is unhealthy: shop is down. Run `proactl status` on it."]


def test_a_group_that_fails_as_a_whole_stops_the_rollout(world):
    channels.set_group(world.context, "db", CHANNEL)
    world.add(60)
    world.add(1, group="db")
    world.ship(NEW, Flaw.BREAKS_DB, Rules(stop_percent=50))
    world.run(4 * HOUR, lambda: world.state is not RolloutState.RUNNING, STEP)
    assert "failed on every reachable machine of group db" in world.rollout.summary
    assert world.state is RolloutState.STOPPED


def test_a_finished_rollout_stops_when_its_release_is_withdrawn(world):
    world.add(1)
    world.ship(NEW)
    run_until(world, RolloutState.DONE)
    catalogue = replace(world.reader.read(), withdrawn=frozenset({NEW}))
    world.reader.read = lambda: catalogue
    run_until(world, RolloutState.STOPPED, STEP)
    assert channel_version(world) == "1.0.0"


# --- Machines that come and go ---


@pytest.mark.parametrize("says_goodbye", [True, False])
def test_autoscaling_does_not_hold_a_good_release_up(world, says_goodbye):
    world.add(40, Habits(mean_life=2 * HOUR, says_goodbye=says_goodbye))
    world.run(HOUR, step=5 * MINUTE)
    world.ship(NEW)
    run_until(world, RolloutState.DONE, 8 * HOUR)
    assert alerts(world) == []


def test_autoscaling_does_not_hide_a_release_that_kills(world):
    world.add(40, Habits(mean_life=6 * HOUR, says_goodbye=False))
    world.run(3 * HOUR, step=5 * MINUTE)
    world.ship(NEW, Flaw.KILLS_AT_BOOT)
    run_until(world, RolloutState.PAUSED, 8 * HOUR)
    assert world.failures[NEW] <= 8


def be_away(world, hosts):
    """Switch machines off until they are missing, and on again."""
    world.switch_off(hosts)
    world.run(20 * MINUTE, step=5 * MINUTE)
    world.switch_on(hosts)
    world.run(10 * MINUTE, step=5 * MINUTE)


@pytest.mark.parametrize("says_goodbye", [True, False])
def test_machines_that_have_returned_do_not_hide_a_release_that_kills(world, says_goodbye):
    be_away(world, world.add(60, Habits(says_goodbye=says_goodbye)))
    world.ship(NEW, Flaw.KILLS_LATER)
    run_until(world, RolloutState.PAUSED)
    world.run(HOUR, step=STEP)
    assert (world.state, world.failures[NEW]) == (RolloutState.PAUSED, 11)


def test_a_pause_outlasts_the_nights_of_the_other_machines(world):
    world.add(1)
    sleepers = world.add(20, Habits(says_goodbye=False))
    world.switch_off(sleepers)
    world.ship(NEW, Flaw.KILLS_AT_BOOT)
    run_until(world, RolloutState.PAUSED)
    for _ in range(2):
        be_away(world, sleepers)
        world.run(HOUR, step=5 * MINUTE)
        assert (world.state, world.failures[NEW]) == (RolloutState.PAUSED, 1)


def test_machines_that_have_returned_leave_an_autoscalers_losses_on_record(world):
    world.add(20, Habits(mean_life=2 * HOUR, says_goodbye=False))
    steady = world.add(20, Habits(says_goodbye=False))
    world.run(HOUR, step=5 * MINUTE)
    world.switch_off(steady)
    world.run(20 * MINUTE, step=5 * MINUTE)
    world.ship(NEW)
    world.switch_on(steady)
    run_until(world, RolloutState.DONE, 8 * HOUR)
    assert alerts(world) == []


@pytest.mark.parametrize(
    ("says_goodbye", "state"), [(True, RolloutState.DONE), (False, RolloutState.PAUSED)]
)
def test_in_a_fleet_of_three_only_a_goodbye_excuses_a_machine(world, says_goodbye, state):
    world.add(3, Habits(says_goodbye=says_goodbye))
    world.ship(NEW)
    world.run(HOUR, lambda: world.running(NEW))
    world.terminate([host for host in world.hosts if host.version == NEW])
    run_until(world, state)


def test_a_retired_machine_does_not_keep_a_rollout_running(world):
    world.add(3, Habits(says_goodbye=False))
    world.ship(NEW)
    world.run(HOUR, lambda: world.running(NEW) == 2)
    world.terminate([host for host in world.hosts if host.version != NEW])
    run_until(world, RolloutState.DONE)
    assert channel_version(world) == NEW


def test_a_rollout_is_done_only_when_every_reachable_machine_is_healthy(world):
    world.add(30)
    world.add(1, install_seconds=HOUR)[0].due += 5 * MINUTE
    world.ship(NEW)
    run_until(world, RolloutState.DONE, 6 * HOUR)
    assert world.healthy(NEW) == 31


def test_a_machine_that_is_restored_from_a_backup_gets_the_version_again(world):
    (first, *_) = world.add(3)
    world.ship(NEW)
    run_until(world, RolloutState.DONE)
    first.restore("1.0.0")
    world.run(30 * MINUTE, step=STEP)
    assert (world.state, world.running(NEW), alerts(world)) == (RolloutState.DONE, 3, [])


def test_a_rollback_by_hand_still_counts(world):
    (first, *_) = world.add(3)
    world.ship(NEW)
    run_until(world, RolloutState.DONE)
    for changes in ({"waits_for": omaha.ON_TRIAL}, {"events": (Event(3, 2, None, NEW),)}):
        world.ask(app(first.machine_id, **changes), world.signature(first.machine_id))
    assert world.state is RolloutState.STOPPED


def test_a_tolerated_failure_does_not_block_new_machines_later(world):
    (unlucky, *others) = world.add(12)
    world.immune = set(others)
    unlucky.due += 50 * MINUTE
    unlucky._chance = lambda _: 0
    world.ship(NEW, Flaw.ROLLS_BACK, Rules(stop_percent=20))
    world.run(4 * HOUR, lambda: world.state is RolloutState.DONE and world.failures[NEW], STEP)
    assert (world.state, world.failures[NEW]) == (RolloutState.DONE, 1)
    world.ship("1.2.0")
    rollouts.take_back(world.context, CHANNEL)
    world.immune |= set(world.add(5))
    world.run(HOUR, step=STEP)
    assert world.running(NEW) == 16


def test_two_days_without_a_server_make_no_machine_silent(world):
    world.add(30)
    world.ship(NEW)
    world.run(2 * HOUR, lambda: world.running(NEW) > 5, STEP)
    world.stop_server(2 * DAY)
    run_until(world, RolloutState.DONE)
    assert alerts(world) == []


def stop_server_during_rollout(world, seconds, *, updated, flaw=Flaw.NONE):
    world.ship(NEW, flaw)
    world.run(6 * HOUR, lambda: world.running(NEW) >= updated, STEP)
    assert world.state is RolloutState.RUNNING
    world.stop_server(seconds)


@pytest.mark.parametrize("seconds", [4 * HOUR, DAY])
def test_machines_that_an_autoscaler_replaces_without_a_server_pause_nothing(world, seconds):
    world.add(24, Habits(mean_life=6 * HOUR))
    world.run(6 * HOUR, step=10 * MINUTE)
    stop_server_during_rollout(world, seconds, updated=18)
    run_until(world, RolloutState.DONE, 8 * HOUR, step=5 * MINUTE)
    assert alerts(world) == []


@pytest.mark.parametrize(("mean_life", "seconds"), [(1000 * DAY, DAY), (12 * HOUR, 2 * HOUR)])
def test_an_outage_of_the_server_does_not_hide_a_release_that_kills(world, mean_life, seconds):
    world.add(24, Habits(mean_life=mean_life))
    world.run(6 * HOUR, step=10 * MINUTE)
    stop_server_during_rollout(world, seconds, updated=8, flaw=Flaw.KILLS_LATER)
    world.add(6)
    run_until(world, RolloutState.PAUSED, 70 * MINUTE, step=5 * MINUTE)
    assert len(world.listed(stage=Stage.SILENT)) >= 8


def test_a_rollout_that_starts_while_all_machines_are_off_begins_with_one_of_them(world):
    hosts = world.add(20)
    world.switch_off(hosts)
    world.ship(NEW)
    world.run(HOUR, step=STEP)
    assert world.state is RolloutState.RUNNING
    world.switch_on(hosts)
    assert run_within_the_limit(world, 20 * MINUTE) == 1
    run_until(world, RolloutState.DONE)
    assert world.running(NEW) == 20


def test_a_machine_that_an_autoscaler_removes_during_its_reboot_pauses_nothing(world):
    world.add(20)
    for _ in range(12):
        world.terminate(world.hosts[:1])
        world.add(1)
        world.run(10 * MINUTE, step=STEP)
    world.ship(NEW)

    def rebooting():
        return [host for host in world.hosts if host.phase is Phase.REBOOTING]

    world.run(HOUR, rebooting)
    world.terminate(rebooting())
    world.run(4 * HOUR, lambda: world.state is not RolloutState.RUNNING, STEP)
    assert world.state is RolloutState.DONE
    assert len(world.listed(stage=Stage.SILENT)) == 1


def test_the_time_in_which_a_machine_was_off_does_not_prove_a_version(world):
    (host,) = world.add(1)
    world.ship(NEW)
    world.run(HOUR, lambda: host.version == NEW)
    world.switch_off([host])
    world.run(HOUR, step=STEP)
    world.switch_on([host])
    world.run(14 * MINUTE)
    assert world.state is RolloutState.RUNNING
    run_until(world, RolloutState.DONE, 15 * MINUTE)


def test_a_restore_does_not_prove_a_version_that_a_machine_is_trying(world):
    first = world.add(1)
    world.ship(NEW)
    run_until(world, RolloutState.DONE)
    world.terminate(first)
    later = world.add(12)
    world.run(HOUR, lambda: any(host.phase is Phase.REBOOTING for host in later), step=10)
    rollouts.after_restore(world.context)
    run_within_the_limit(world, 2 * HOUR)
    assert world.running(NEW) == len(later)


def test_machines_that_came_with_a_version_are_not_its_control_group(world):
    world.add(8)
    early = world.add(8)
    world.ship(NEW, Flaw.KILLS_LATER)
    for host in early:
        host.restore(NEW)
        host.committed_at = world.seconds
    run_until(world, RolloutState.PAUSED)
    world.run(2 * HOUR, step=STEP)
    assert world.state is RolloutState.PAUSED
    assert world.running(NEW) < 16


@pytest.mark.slow
def test_machines_with_windows_on_different_days_update_within_ten_days(slow_world):
    world = slow_world
    for number in range(30):
        world.add(1, Habits(window_day=number % 7))
    world.ship(NEW)
    assert world.rollout.ends_at is None
    run_until(world, RolloutState.DONE, 10 * DAY, step=45 * MINUTE)
    assert world.running(NEW) == 30


def test_a_rollout_that_stands_still_is_overdue_and_has_no_estimate(slow_world):
    world = slow_world
    (stuck,) = world.add(1, install_seconds=1000 * DAY)
    (other, *_) = world.add(3)
    world.ship(NEW, rules=Rules(canaries=(stuck.name,), silent_seconds=HOUR))

    def overdue():
        with world.store.read() as db:
            return rollout_timing.overdue(db, stored_channels.current_rollouts(db)[CHANNEL])

    assert world.rollout.ends_at and not overdue()
    world.run(DAY + 3 * HOUR, step=45 * MINUTE)
    assert "is overdue: wave 1 has not ended for" in overdue()
    assert world.rollout.ends_at is why.explain(world.context, other.name).next_at is None


def test_the_history_of_a_channel_outlasts_many_rollouts_elsewhere(world):
    world.add(1)
    first = world.ship(NEW)
    with world.store.write() as db:
        other = replace(
            stored_channels.current_rollouts(db)[CHANNEL], channel="beta", current=False
        )
        for _ in range(100):
            stored_channels.save_rollout(db, replace(other, id=0))
    (listed,) = rollouts.list_rollouts(world.context, CHANNEL, history=True)
    assert listed.id == first.id


# --- Forgetting ---


def names(world):
    return {machine.alias for machine in world.listed()}


def test_machines_are_forgotten_after_3_days_or_after_30_if_they_had_stayed(tmp_path):
    with worlds.opened(tmp_path, interval=DAY) as world:
        old, locked = world.add(2)
        world.run(2 * DAY, step=DAY)
        (brief,) = world.add(1)
        with world.store.write() as db:
            stored_reboots.add(db, CHANNEL, locked.machine_id, stamp(world.context.now))
        world.terminate([old, locked, brief])
        for days, left in ((3, {old, locked, brief}), (2, {old, locked}), (27, {locked})):
            world.run(days * DAY, step=DAY)
            assert names(world) == {host.name for host in left}


def test_a_pause_does_not_end_because_its_machines_are_forgotten(tmp_path):
    with worlds.opened(tmp_path, interval=DAY) as world:
        world.add(5)
        world.ship(NEW, Flaw.KILLS_AT_BOOT)
        run_until(world, RolloutState.PAUSED)
        world.run(40 * DAY, step=DAY)
        assert (world.state, world.failures[NEW]) == (RolloutState.PAUSED, 1)
        assert len(world.listed(stage=Stage.SILENT)) == 1
