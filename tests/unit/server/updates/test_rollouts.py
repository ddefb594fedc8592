"""Rollouts to simulated machines, with a real database."""

import math
import random
from dataclasses import replace
from datetime import timedelta

import pytest

from proa.lab.services.simulated_machine import REASON, Phase
from proa.server.model import RolloutState, Rules, Stage
from proa.server.monitoring import why
from proa.server.store import machines as stored
from proa.server.updates import activity_log, channels, fleet_lock, machines, rollouts
from proa.wire import omaha
from proa.wire.back import WayBack
from proa.wire.errors import UserError
from proa.wire.omaha import Event
from support.fleet import START, app

DATABASES = ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)]
pytestmark = pytest.mark.parametrize("database", DATABASES, indirect=True)

MINUTE, HOUR = 60, 3600
# Ticks are at most a minute apart, so short times make short tests.
QUICK = Rules(healthy_seconds=60, silent_seconds=300, patience_seconds=1200)


@pytest.fixture
def server(update_server):
    yield update_server
    with update_server.store.write() as db:
        counted = stored.buckets(db)
        stored.recount(db)
        assert counted == stored.buckets(db)


def start(server, version="1.1.0", now=False, **rules):
    rules = replace(QUICK, **rules)
    return rollouts.start_rollout(server.context, "alpha", version, rules, now=now)


def run_until(server, state, seconds=3 * HOUR):
    server.run(seconds, lambda: server.rollout.state is state, step=60)
    assert server.rollout.state is state, server.rollout


def first_to_ask(server, fleet):
    """Let the first machine check for updates, so that it is the first wave. Return it."""
    assert offer(server, fleet[0]) == server.rollout.version
    return fleet[0]


def in_wave(server, wave):
    ids = {one.id for one in server.listed(wave=wave)}
    return [one for one in server.simulated if one.machine_id in ids]


def running(server, version="1.1.0"):
    return sum(one.version == version for one in server.simulated)


def set_behaviour(machine, **changes):
    machine.behaviour = replace(machine.behaviour, **changes)


def offer(server, machine, **changes):
    """Send one update check for a machine, and return the version that it is offered."""
    request = app(machine.machine_id, machine.version, machine_alias=machine.name, **changes)
    return server.ask(request, server.signature(machine.machine_id)).update_check.version


def channel_version(server):
    return channels.list_channels(server.context)[0].version


def sign_way_back(server, version, *to):
    catalogue = replace(
        server.reader.read(), ways_back={version: WayBack(to, START + timedelta(1))}
    )
    server.reader.read = lambda: catalogue


def test_a_good_release_arrives_wave_by_wave(server, join):
    join(40)
    assert [wave.machines for wave in start(server).waves] == [1, 10, 29]
    for wave, most in ((1, 1), (2, 11)):
        server.run(HOUR, lambda wave=wave: server.rollout.wave > wave)
        assert (running(server), channel_version(server)) == (most, "1.0.0")
    run_until(server, RolloutState.DONE)
    assert (running(server), channel_version(server)) == (40, "1.1.0")
    assert {wave.state for wave in server.rollout.waves} == {"passed"}


def test_with_the_defaults_a_fix_reaches_1000_machines_within_90_minutes(server, join):
    for machine in join(1000, install_seconds=480):
        machine.due = random.uniform(0, 330)
    rollouts.start_rollout(server.context, "alpha", "1.1.0")
    server.run(90 * MINUTE, lambda: running(server) == 1000, step=15)
    assert running(server) == 1000


def test_a_bad_release_stops_in_the_first_wave(server, join):
    join(20, failure_rate=1)
    start(server)
    run_until(server, RolloutState.STOPPED)
    server.run(20 * MINUTE, step=60)
    (failed,) = (one for one in server.simulated if one.failed)
    (problem,) = server.rollout.problems
    assert (problem.stage, problem.reason, problem.example) == ("bad", REASON, failed.name)
    assert "failed on 1 of 1 machine that tried it" in server.rollout.summary
    assert REASON in " ".join(why.explain(server.context, failed.name).why)
    assert activity_log.list_activity(server.context)[0].kind == "alert"


def test_a_verdict_stops_the_rollout_before_it_is_acknowledged(server, join):
    first, second, _ = join(3)
    start(server, canaries=(first.name, second.name))
    assert offer(server, second, next_version="1.1.0") == "1.1.0"
    offer(server, first, events=(Event(3, 0, 44, error_version="1.1.0"),))
    assert offer(server, second, next_version="1.1.0") == ""


def test_the_machine_that_runs_the_server_goes_first_and_alone(server, join):
    *others, host = join(3)
    machines.label_machine(server.context, host.name, {rollouts.SERVER_LABEL: "yes"})
    start(server)
    assert [offer(server, machine) for machine in (*others, host)] == ["", "", "1.1.0"]


def test_a_late_verdict_on_another_version_does_not_count(server, join):
    (first, *_) = join(3)
    start(server, "1.2.0", canaries=(first.name,))
    assert offer(server, first, events=(Event(3, 0, 44, error_version="1.1.0"),)) == "1.2.0"
    assert server.rollout.state is RolloutState.RUNNING


def test_a_retry_never_enlarges_a_wave(server, join):
    join(30)
    for version in ("1.1.0", "1.2.0", "1.1.0"):
        start(server, version, now=True)
        offered = [m for _ in range(2) for m in server.simulated if offer(server, m) == version]
        assert offered == 2 * in_wave(server, 1)
        assert len(offered) == 2


def test_a_wave_can_need_an_approval(server, join):
    join(5)
    start(server, approvals=(2,))
    run_until(server, RolloutState.NEEDS_APPROVAL)
    server.run(20 * MINUTE, step=60)
    assert (running(server), server.rollout.ends_at) == (1, None)
    assert rollouts.continue_rollout(server.context, "alpha").wave == 2
    run_until(server, RolloutState.DONE)


def test_a_workload_that_breaks_after_the_commit_pauses_until_it_recovers(server, join):
    fleet = join(3, late_failure_rate=1)
    start(server)
    run_until(server, RolloutState.PAUSED)
    assert "1 became unhealthy after the commit" in server.rollout.summary
    for machine in fleet:
        set_behaviour(machine, late_failure_rate=0)
    run_until(server, RolloutState.DONE)


def test_only_the_machine_with_an_inconclusive_result_may_try_during_the_pause(server, join):
    first, second, _ = join(3)
    start(server, canaries=(first.name, second.name))
    doubt = Event(3, 9, 40, reason="the registry is down", error_version="1.1.0")
    assert offer(server, first, events=(doubt,)) == "1.1.0"
    assert (server.rollout.state, offer(server, second)) == (RolloutState.PAUSED, "")
    run_until(server, RolloutState.DONE)


# --- The cases that other rollout systems have got wrong ---


def test_a_second_release_waits_so_that_the_last_wave_is_not_starved(server, join):
    join(5)
    start(server)
    assert start(server, "1.2.0").state is start(server, "1.3.0").state is RolloutState.QUEUED
    server.run(HOUR, lambda: server.rollout.version == "1.3.0", step=60)
    assert (running(server), server.rollout.previous) == (5, "1.1.0")
    history = rollouts.list_rollouts(server.context, history=True)
    assert [one.state for one in history] == ["running", "replaced", "done"]
    assert sum(wave.healthy for wave in history[-1].waves) == 5


def test_a_fix_replaces_a_stopped_rollout_at_once(server, join):
    join(3, failing="1.1.0", failure_rate=1)
    start(server)
    start(server, "1.2.0")
    run_until(server, RolloutState.STOPPED)
    server.run(10 * MINUTE, step=60)
    assert server.rollout.version == "1.1.0", "the queued release may have the same fault"
    assert start(server, "1.2.0").state is RolloutState.RUNNING
    run_until(server, RolloutState.DONE)


def test_a_machine_that_is_offline_before_the_offer_is_replaced(server, join):
    fleet = join(5)
    start(server)
    offline = first_to_ask(server, fleet)
    offline.due = math.inf
    server.run(HOUR, lambda: running(server), step=60)
    assert (server.rollout.state, server.rollout.wave) == (RolloutState.RUNNING, 1)
    assert offer(server, offline) == ""


def test_a_machine_that_falls_silent_after_installing_pauses(server, join):
    join(5, silence_rate=1)
    start(server)
    run_until(server, RolloutState.PAUSED)
    server.run(30 * MINUTE, step=60)
    assert [one.phase for one in server.simulated].count(Phase.SILENT) == 1
    assert server.rollout.waves[0].silent == 1


def test_a_download_that_waits_long_for_its_reboot_gives_its_place_to_another(server, join):
    fleet = join(3)
    start(server)
    for machine in fleet:
        machine.due = math.inf
    holders = []
    for _ in range(70):
        staged = {"next_version": "1.1.0", "waits_for": "the window opens on Sunday"}
        now = [
            one for one in fleet if offer(server, one, **(staged if one in holders[-1:] else {}))
        ]
        assert len(now) == 1, "all of them would reboot on Sunday"
        holders += now
        server.run(60, step=60)
    assert {one.name for one in holders} == {one.name for one in fleet}
    assert (server.rollout.state, server.rollout.wave) == (RolloutState.RUNNING, 1)
    assert server.rollout.problems[0].reason == "the window opens on Sunday"


@pytest.mark.parametrize("operation", [machines.remove_machines, machines.pin_machines])
def test_removed_and_pinned_machines_do_not_make_a_wave_impossible(server, join, operation):
    fleet = join(8)
    start(server)
    gone = [first_to_ask(server, fleet), *fleet[5:]]
    operation(server.context, [one.name for one in gone])
    if operation is machines.remove_machines:
        server.simulated = [one for one in server.simulated if one not in gone]
    run_until(server, RolloutState.DONE)
    server.run(20 * MINUTE, step=60)
    assert running(server) == 4


def test_a_wave_in_which_nobody_updated_never_passes(server, join):
    fleet = join(3)
    start(server)
    for machine in fleet:
        machine.due = math.inf
    server.run(HOUR, step=60)
    assert (server.rollout.state, server.rollout.wave) == (RolloutState.RUNNING, 1)
    assert "all are unreachable" in server.rollout.waits_for


def test_the_owner_can_force_the_next_wave(server, join):
    join(3)
    start(server)
    with pytest.raises(UserError, match="is running"):
        rollouts.continue_rollout(server.context, "alpha")
    forced = rollouts.continue_rollout(server.context, "alpha", force=True)
    assert [wave.state for wave in forced.waves] == ["forced", "open", "waiting"]


def test_after_continue_only_new_failures_count(server, join):
    fleet = join(4, failure_rate=1)
    start(server)
    for failures in (1, 2):
        run_until(server, RolloutState.STOPPED)
        assert sum(bool(one.failed) for one in fleet) == failures
        assert rollouts.continue_rollout(server.context, "alpha").wave == 1
    for machine in fleet:
        set_behaviour(machine, failure_rate=0)
    run_until(server, RolloutState.DONE)
    assert running(server) == 2


def test_a_restored_database_stops_its_rollout_and_downgrades_nobody(server, join):
    (first, *_) = join(3)
    start(server, canaries=(first.name,))
    assert rollouts.after_restore(server.context) == ["alpha"]
    assert offer(server, first) == ""
    first.version = "1.3.0"
    assert offer(server, first) == ""
    assert "restored from a backup" in server.rollout.summary


def test_late_joiners_do_not_enlarge_the_open_wave(server, join):
    join(3)
    start(server)
    late = join(30)
    assert [wave.machines for wave in server.rollout.waves] == [1, 1, 31]
    assert sum(bool(offer(server, machine)) for machine in late) <= 1


def test_a_fleet_can_lose_all_its_original_machines(server, join):
    original = join(3)
    start(server)
    for machine in original:
        machine.due = math.inf
    join(5)
    run_until(server, RolloutState.DONE)
    assert running(server) == 5


def test_invented_machines_neither_move_nor_stop_a_rollout(server, join):
    (real, *_) = join(3)
    start(server)
    for number in range(10):
        server.ask(app(f"x{number}", events=(Event(3, 0, 44, error_version="1.1.0"),)))
        for _ in range(2):
            server.ask(app(f"y{number}", "1.1.0", events=(Event(3, 2, None, "1.0.0"),)))
    server.ask(app(real.machine_id, events=(Event(3, 0, 44, error_version="1.1.0"),)))
    server.run(2 * MINUTE)
    rollout = server.rollout
    assert (rollout.state, rollout.wave, rollout.unapproved) == (RolloutState.RUNNING, 1, 10)
    assert [wave.machines for wave in rollout.waves] == [1, 1, 1]


def test_a_rollout_needs_an_approved_machine(server, join):
    join(3, approve=False)
    with pytest.raises(UserError, match="no approved machine") as caught:
        start(server)
    assert "proa machines approve --all" in caught.value.hint


def test_committed_machines_go_back_only_with_the_owners_signature(server, join):
    join(3)
    start(server)
    run_until(server, RolloutState.DONE)
    assert "proa repo allow-back 1.1.0" in rollouts.take_back(server.context, "alpha").waits_for
    server.run(10 * MINUTE, step=60)
    assert (running(server), channel_version(server)) == (3, "1.0.0")
    sign_way_back(server, "1.1.0", "1.0.0")
    server.run(10 * MINUTE, step=60)
    assert running(server) == 0
    assert server.rollout.waits_for == "No machine runs 1.1.0 any more."


def test_machines_with_a_fixed_interval_update_in_waves_and_it_says_so(server, join):
    join(3, legacy=True)
    assert "depends on unsigned reports from 3 machines" in start(server).notes[0]
    server.run(6 * HOUR, lambda: server.rollout.state is not RolloutState.RUNNING, step=60)
    assert (server.rollout.state, running(server)) == (RolloutState.DONE, 3)


def test_a_forged_report_with_the_oldest_version_is_ignored(server, join):
    (real,) = join(1)
    assert server.ask(app(real.machine_id, "0.0.0.0")).status == "ok"  # noqa: S104 - a version
    assert server.stored(real.machine_id).version == "1.0.0"


def report(server, machine, version="1.0.0", **changes):
    """Send an unsigned update check, and return the machine's stage."""
    server.ask(app(machine.machine_id, version, machine_alias=machine.name, **changes))
    return server.stored(machine.machine_id).stage


def staged_on_an_old_release(server, join):
    """Return the machine of wave 1, which sends nothing more by itself."""
    (first, *_) = join(3, legacy=True)
    start(server)
    first.due = math.inf
    report(server, first)
    assert report(server, first, next_version="1.1.0") is Stage.STAGED
    return first


def test_a_release_that_does_not_say_so_is_on_trial_until_it_reports_the_commit(server, join):
    first = staged_on_an_old_release(server, join)
    for _ in range(3):
        assert report(server, first, "1.1.0") is Stage.ON_TRIAL
        server.run(90)
    assert report(server, first, "1.1.0", events=(Event(3, 2, None, "1.0.0"),)) is Stage.COMMITTED


def test_a_lost_report_of_the_commit_does_not_hold_a_wave_for_ever(server, join):
    first = staged_on_an_old_release(server, join)
    report(server, first, "1.1.0")
    server.run(QUICK.silent_seconds + MINUTE, step=60)
    assert report(server, first, "1.1.0") is Stage.COMMITTED


def test_a_rollback_by_hand_counts_although_the_commit_was_not_reported_before(server, join):
    first = staged_on_an_old_release(server, join)
    report(server, first, events=(Event(3, 2, None, "1.0.0"), Event(3, 2, None, "1.1.0")))
    assert server.rollout.state is RolloutState.STOPPED


def test_a_trial_that_ends_in_the_old_version_without_a_verdict_is_bad(server, join):
    first = staged_on_an_old_release(server, join)
    report(server, first, "1.1.0", waits_for=omaha.ON_TRIAL)
    assert report(server, first, next_version="1.1.0") is Stage.ON_TRIAL
    assert report(server, first) is Stage.BAD


def test_pinning_a_healthy_machine_to_the_old_version_does_not_stop_the_rollout(server, join):
    (first, *_) = join(3)
    start(server)
    run_until(server, RolloutState.DONE)
    machines.pin_machines(server.context, [first.name], "1.0.0")
    server.run(20 * MINUTE, step=60)
    assert (first.version, server.rollout.state) == ("1.0.0", RolloutState.DONE)


def test_a_machine_that_cannot_unstage_keeps_its_place_in_the_wave(server, join):
    first = staged_on_an_old_release(server, join)
    server.run(QUICK.patience_seconds + 5 * MINUTE, step=60)
    assert in_wave(server, 1) == [first]


def test_a_stop_holds_or_names_the_machines_that_cannot_unstage(server, join):
    first = staged_on_an_old_release(server, join)
    assert "1 machine may start" in rollouts.stop_rollout(server.context, "alpha").notes[0]
    assert "cannot unstage 1.1.0" in why.explain(server.context, first.name).next
    with pytest.raises(fleet_lock.LockRefused, match="was stopped"):
        fleet_lock.start(
            server.store, fleet_lock.LockClient(first.machine_id, "alpha"), server.context.now
        )


def test_why_knows_a_rollback_from_a_staged_update(server, join):
    (first,) = join(1)
    start(server)
    offer(server, first, next_version="1.1.0", waits_for=omaha.RETURNED)
    assert "has rolled back from 1.1.0" in why.explain(server.context, first.name).next
    first.version = "1.1.0"
    offer(server, first, next_version="1.0.0")
    assert "returns to 1.0.0" in why.explain(server.context, first.name).next


def test_going_back_to_a_chosen_version_does_not_ship_it_to_the_other_machines(server, join):
    join(5)
    start(server, "1.2.0")
    server.run(HOUR, lambda: running(server, "1.2.0"))
    sign_way_back(server, "1.2.0", "1.1.0")
    rollouts.take_back(server.context, "alpha", to="1.1.0")
    server.run(20 * MINUTE, step=60)
    assert (running(server), channel_version(server)) == (1, "1.0.0")


def test_an_older_release_cannot_wait_for_the_rollout_of_a_newer_one(server, join):
    join(3)
    start(server, "1.2.0")
    with pytest.raises(UserError, match="would follow the rollout of the newer"):
        start(server)


def test_machines_that_do_not_count_are_never_in_the_first_wave(server, join):
    join(1)
    others = join(5, approve=False)
    start(server, approvals=(2,))
    run_until(server, RolloutState.NEEDS_APPROVAL)
    assert not any(offer(server, one) for one in others)
    assert rollouts.continue_rollout(server.context, "alpha").state is RolloutState.DONE
    assert all(offer(server, one) for one in others)


def test_the_only_reachable_machine_tries_first_and_ends_the_rollout(server, join):
    _, gone = join(2)
    gone.due = math.inf
    server.run(15 * MINUTE, step=60)
    start(server)
    assert why.explain(server.context, gone.name).offered is None
    run_until(server, RolloutState.DONE)


# --- Time, and other commands ---


@pytest.mark.parametrize("days", [-400, 400])
def test_a_clock_that_jumps_changes_nothing(server, join, days):
    join(3)
    start(server, healthy_seconds=900)
    server.run(HOUR, lambda: running(server))
    server.skew = timedelta(days=days)
    server.run(13 * MINUTE, step=60)
    assert (server.rollout.state, server.rollout.wave) == (RolloutState.RUNNING, 1)
    server.run(5 * MINUTE, step=60)
    assert server.rollout.wave == 2


def test_a_server_that_was_down_finds_nobody_silent(server, join):
    fleet = join(3)
    start(server)
    server.run(HOUR, lambda: server.rollout.waves[0].stages.get("staged"))
    server.seconds += 24 * HOUR
    for machine in fleet:
        machine.due = server.seconds + 3 * MINUTE
    server.restart()
    server.run(2 * MINUTE)
    assert (server.rollout.state, server.listed(missing=True)) == (RolloutState.RUNNING, [])


def test_a_rollout_that_is_done_can_still_be_stopped(server, join):
    join(3)
    start(server)
    run_until(server, RolloutState.DONE)
    rollouts.stop_rollout(server.context, "alpha")
    (late,) = join(1)
    assert (channel_version(server), offer(server, late)) == ("1.0.0", "")
    assert rollouts.continue_rollout(server.context, "alpha").state is RolloutState.DONE
    assert (channel_version(server), offer(server, late)) == ("1.1.0", "1.1.0")


def test_setting_the_channel_ends_the_rollout_and_offers_everybody_the_version(server, join):
    fleet = join(3)
    start(server)
    server.point("alpha", "1.1.0")
    assert {offer(server, one) for one in fleet} == {"1.1.0"}
    assert rollouts.list_rollouts(server.context) == []


def test_a_withdrawn_release_stops_its_rollout(server, join):
    join(3)
    start(server)
    catalogue = replace(server.reader.read(), releases={}, withdrawn=frozenset({"1.1.0"}))
    server.reader.read = lambda: catalogue
    run_until(server, RolloutState.STOPPED, MINUTE)
    with pytest.raises(UserError, match="was withdrawn"):
        rollouts.continue_rollout(server.context, "alpha")


def test_a_machine_that_has_failed_is_offered_the_version_only_on_request(server, join):
    (first, *_) = join(3)
    start(server, canaries=(first.name,), stop_percent=99)
    rollouts.continue_rollout(server.context, "alpha", force=True)
    server.simulated.remove(first)
    server.run(HOUR, lambda: running(server))
    assert offer(server, first, events=(Event(3, 0, 44, error_version="1.1.0"),)) == ""
    manual = server.ask(app(first.machine_id), server.signature(first.machine_id), "ondemandupdate")
    assert manual.update_check.version == "1.1.0"


def test_why_says_what_a_machine_waits_for_and_until_when(server, join):
    fleet = join(3)
    start(server)
    assert why.explain(server.context, fleet[2].name).next.endswith("take the free places first.")
    first = why.explain(server.context, first_to_ask(server, fleet).name)
    last = why.explain(server.context, fleet[2].name)
    assert first.next == "It is offered 1.1.0 at its next check, from the rollout on alpha."
    assert last.next.startswith("It gets 1.1.0 with wave 3 at the latest. Wave 2 waits for 1 ")
    assert first.next_at < last.next_at < server.rollout.ends_at
    assert (last.machine.stage, last.machine.status_text) == (
        Stage.WAITING,
        "waits for 1.1.0",
    )


def test_why_knows_that_a_missing_machine_has_lost_its_place(server, join):
    (first, second, _) = join(3)
    start(server)
    assert offer(server, first) == "1.1.0"
    server.simulated.clear()
    server.run(HOUR, lambda: len(server.listed(missing=True)) == 3)
    assert offer(server, second) == "1.1.0"
    explanation = why.explain(server.context, first.name)
    assert explanation.offered is None
    assert "Then: it gets 1.1.0 with wave 3 at the latest." in explanation.next
    assert offer(server, first) == ""


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 6))]
)
def test_whatever_happens_only_open_waves_are_offered_the_version(server, join, seed):
    chance = random.Random(random.getrandbits(32) + seed)
    fleet = join(12, failure_rate=0.1, silence_rate=0.1, late_failure_rate=0.1, seed=seed)
    start(server)
    for _ in range(40):
        one, state = chance.choice(fleet), server.rollout.state
        match chance.randrange(12):
            case 0:
                one.due = server.seconds + 1500
            case 1 if one.phase is Phase.IDLE:
                chance.choice([machines.pin_machines, machines.unpin_machines])(
                    server.context, [one.name]
                )
            case 2:
                fleet += join(1)
            case 3:
                rollouts.stop_rollout(server.context, "alpha")
            case 4 | 5 | 6 if state in (RolloutState.STOPPED, RolloutState.PAUSED):
                rollouts.continue_rollout(server.context, "alpha")
        server.run(60, step=60)
        rollout = server.rollout
        for machine in chance.sample(fleet, 4):
            explanation = why.explain(server.context, machine.name)
            assert explanation.why and explanation.next.endswith(".")
            if explanation.offered == "1.1.0" and rollout.state is not RolloutState.DONE:
                assert rollout.state is not RolloutState.STOPPED
                is_in_open_wave = (explanation.machine.wave or 0) <= rollout.wave
                assert is_in_open_wave or "take the free places" in explanation.next
