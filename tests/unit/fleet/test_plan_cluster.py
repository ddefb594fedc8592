"""Which machines of a fleet join or leave its cluster, and which of them are members."""

from dataclasses import replace

import pytest

from proa.fleet import plan_cluster
from proa.fleet.model import (
    ChangeCluster,
    DeleteCluster,
    Desired,
    JoinCluster,
    LeaveCluster,
    Registration,
)
from proa.server.store.clusters import ClusterMachine
from proa.wire import tasks
from proa.wire.errors import UserError
from proa.wire.tasks import ClusterState, Settings, State

URL = "https://192.0.2.10:7762"
NO_CLUSTER = Registration()
KUBERNETES = ("1.34",)
NODE = {"kubernetes": "1.34", "is_node": True}


def directory(names, generation=1, kubernetes=()):
    """Return a fleet whose machines have one letter each. The first letter is the first machine."""
    settings = {
        name: Settings(
            name=name,
            is_first=name == names[0],
            generation=generation,
            server_url=URL,
            update_url=URL,
            certificate="",
            channel="stable",
            open_ports=(),
        )
        for name in names
    }
    return Desired(settings=settings, kubernetes=kubernetes)


def new(names, memory=4 << 30, **cluster):
    state = State(memory=memory, cluster=ClusterState(**cluster))
    return {name: replace(state, name=name, machine_id=f"id-{name}") for name in names}


def joined(names, members, everyone="", quorum=True, **changes):
    """Return the states of the machines that answer, in a cluster of ``everyone``."""
    states = {}
    for name in names:
        view = {"size": len(members), "machines": tuple(everyone or names)}
        states |= new(
            name,
            is_configured=True,
            joined_through=URL,
            token=f"token-{name}",
            name=name,
            is_member=name in members,
            members=tuple(members),
            **{"authority": "ours"} | (view if quorum and name in members else {}) | changes,
        )
    return states


def server(names, members, expelled="", **changes):
    machines = tuple(
        ClusterMachine("fleet", n, f"id-{n}", "", "", n in members, 1, "", "", n in expelled)
        for n in names
    )
    tokens = frozenset(f"token-{name}" for name in names)
    known = Registration(has_cluster=True, authority="ours", tokens=tokens, machines=machines)
    return replace(known, **{"is_private": True} | changes)


def plan(desired, states, registration):
    """Return the steps in a few words each, and then the warning."""
    if not plan_cluster.is_relevant(desired, states):
        return []
    made = plan_cluster.make(desired, states, registration)
    return [*map(words, made.steps), *filter(None, [made.warning])]


def words(step):
    match step:
        case ChangeCluster(task=tasks.ResizeCluster(size)):
            return f"{step.machine} sizes {size}"
        case ChangeCluster(task=tasks.RemoveFromCluster(name, restores)):
            return f"{step.machine} {'restores and ' * restores}removes {name}"
        case JoinCluster(leaves=True):
            return f"{step.machine} rejoins"
    verbs = {JoinCluster: "joins", LeaveCluster: "leaves", DeleteCluster: "deletes"}
    return f"{step.machine} {verbs[type(step)]}"


# --- Growing ---


def test_one_machine_has_no_cluster_and_the_second_makes_one_in_the_private_network():
    assert plan(directory("a"), new("a"), NO_CLUSTER) == []
    made = plan_cluster.make(directory("ab"), new("ab"), NO_CLUSTER)
    assert made.steps == (JoinCluster(machine="a"), JoinCluster(machine="b"))


def test_no_cluster_starts_without_the_first_machine_or_with_it_alone():
    assert plan(directory("abc"), new("bc"), NO_CLUSTER) == []
    assert plan(directory("abc"), new("a"), NO_CLUSTER) == []


def test_the_third_machine_brings_three_members_and_the_fourth_no_more():
    states = joined("ab", "a") | new("c")
    assert plan(directory("abc"), states, server("ab", "a")) == ["c joins", "a sizes 3"]
    assert plan(directory("abc"), joined("ab", "a"), server("ab", "a")) == []
    states = joined("abc", "abc") | new("d")
    assert plan(directory("abcd"), states, server("abc", "abc")) == ["d joins"]


def test_a_fleet_without_a_cluster_joins_with_one_plan():
    expected = ["a joins", "b joins", "c joins", "a sizes 3"]
    assert plan(directory("abcd"), new("abc"), NO_CLUSTER) == expected


@pytest.mark.parametrize(("names", "members"), [("ab", "a"), ("abcd", "abc"), ("abcde", "abcde")])
def test_a_complete_cluster_needs_nothing(names, members):
    assert plan(directory(names), joined(names, members), server(names, members)) == []


def test_the_owners_own_cluster_is_left_alone():
    states = new("abc", is_configured=True, is_owners=True)
    assert plan(directory("abc"), states, NO_CLUSTER) == []
    assert plan(directory("abc", kubernetes=KUBERNETES), states, NO_CLUSTER) == []


# --- Removing and replacing ---


def test_a_removed_client_or_member_leaves_the_others_as_they_are():
    states = joined("abc", "abc", "abcd")
    assert plan(directory("abc"), states, server("abcd", "abc", "d")) == ["a removes d"]
    states = joined("abd", "abc", "abcd")
    assert plan(directory("abd"), states, server("abcd", "abc", "c")) == ["a removes c"]


def test_two_machines_have_one_member():
    states = joined("ab", "abc", "abc")
    assert plan(directory("ab"), states, server("abc", "abc", "c")) == ["a removes c", "a sizes 1"]


@pytest.mark.parametrize("names", ["a", "ab"])
def test_an_outdated_checkout_removes_nothing(names):
    states = joined(names, "abc", "abc", is_used=False)
    assert plan(directory(names), states, server("abc", "abc")) == []


def test_the_last_machine_keeps_the_cluster_only_if_the_owner_uses_it():
    registration = server("ab", "a", "b")
    unused = joined("a", "a", "ab", is_used=False)
    assert plan(directory("a"), unused, registration) == ["a deletes", "a leaves"]
    assert plan(directory("a"), unused, NO_CLUSTER) == ["a leaves"]  # after an interruption
    assert plan(directory("a"), joined("a", "a", "ab"), registration) == ["a removes b"]


def test_a_member_continues_alone_only_if_all_others_were_removed():
    states = joined("a", "abc", quorum=False)
    (warning,) = plan(directory("ab"), states, server("abc", "abc", "c"))
    assert "no quorum" in warning
    assert "start b, or" in warning
    expected = ["a restores and removes b", "a restores and removes c", "a sizes 1"]
    assert plan(directory("a"), states, server("abc", "abc", "bc")) == expected


def test_a_reinstalled_member_is_removed_before_it_joins():
    states = joined("ab", "abc", "abc") | {"c": replace(new("c")["c"], machine_id="another")}
    assert plan(directory("abc"), states, server("abc", "abc", "c")) == ["a removes c", "c joins"]


def test_a_new_first_machine_starts_a_new_cluster_if_the_only_member_is_silent():
    states = new("n") | joined("b", "a")
    expected = ["n deletes", "n joins", "b rejoins"]
    assert plan(directory("nab", generation=2), states, server("ab", "a")) == expected


def test_the_remaining_members_tell_a_restored_server_about_themselves_first():
    states = new("n") | joined("bc", "abc", "abc")
    expected = ["c joins", "n joins"]  # the backup is older than c
    assert plan(directory("nabc", generation=2), states, server("ab", "a")) == expected


@pytest.mark.parametrize("registration", [NO_CLUSTER, server("ax", "a", authority="earlier")])
def test_all_machines_join_a_new_cluster_if_the_backup_lacks_theirs(registration):
    states = new("n") | joined("bc", "abc", "abc")
    steps = plan(directory("nbc", generation=2), states, registration)
    assert steps[-4:] == ["n joins", "b rejoins", "c rejoins", "n sizes 3"]


def test_a_machine_that_has_missed_the_new_cluster_joins_it_later():
    states = joined("ab", "a") | joined("c", "x", authority="earlier")
    assert plan(directory("abc"), states, server("ab", "a")) == ["c rejoins", "a sizes 3"]


@pytest.mark.parametrize(("names", "is_deleted"), [("na", True), ("nab", True), ("nabc", False)])
def test_an_old_backup_does_not_end_a_cluster_that_has_grown(names, is_deleted):
    """The backup is from the time of one machine, and no machine answers during the restore."""
    desired = directory(names, generation=2, kubernetes=KUBERNETES)
    assert ("n deletes" in plan(desired, new("n"), server("a", "a"))) == is_deleted


# --- Kubernetes ---

# Servers that are sold with 1, 2 and 4 GB have a little less.
SMALL = 920 << 20
MEDIUM = 1900 << 20
LARGE = 3800 << 20


@pytest.mark.parametrize(
    ("memory", "position", "need"),
    [(MEDIUM, 0, "4 GB"), (SMALL, 0, "4 GB"), (SMALL, 1, "2 GB"), (SMALL, 2, "2 GB")],
)
def test_a_small_control_plane_is_refused(memory, position, need):
    (error,) = plan_cluster.preflight_errors(memory, position)
    assert error.endswith(f"needs {need}")


@pytest.mark.parametrize(("memory", "position"), [(LARGE, 0), (MEDIUM, 1), (MEDIUM, 2), (SMALL, 3)])
def test_the_sizes_of_the_guide_are_enough(memory, position):
    assert not list(plan_cluster.preflight_errors(memory, position))


def test_kubernetes_starts_only_with_all_its_control_planes():
    desired = directory("abcd", kubernetes=KUBERNETES)
    with pytest.raises(UserError, match="without c"):
        plan_cluster.check(desired, joined("ab", "abc"), {"c": "no route", "d": "no route"})
    with pytest.raises(UserError, match="needs 4 GB"):
        plan_cluster.check(desired, new("abcd", memory=MEDIUM), {})
    with pytest.raises(UserError, match="d cannot run Kubernetes"):
        plan_cluster.check(desired, new("abc") | new("d", SMALL, is_member=True), {})


def test_a_cluster_that_begins_with_kubernetes_keeps_the_ordinary_addresses():
    desired = directory("abcd", kubernetes=KUBERNETES)
    steps = plan_cluster.make(desired, new("abcd"), NO_CLUSTER).steps
    assert [(step.size, step.is_private, step.waits) for step in steps] == [
        (3, False, waits) for waits in (False, False, True, True)
    ]
    states = joined("abc", "abc", **NODE) | new("d")
    released = server("abc", "abc", is_private=False, authority="")
    (step,) = plan_cluster.make(desired, states, released).steps
    assert step == JoinCluster(machine="d", is_private=False, kubernetes="1.34")


def test_kubernetes_is_added_to_the_cluster_that_a_fleet_has():
    desired = directory("abc", kubernetes=("1.34", "1.35"))
    steps = plan_cluster.make(desired, joined("abc", "abc"), server("abc", "abc")).steps
    assert steps == tuple(JoinCluster(machine=name, kubernetes="1.34") for name in "abc")


@pytest.mark.parametrize(
    ("names", "control_planes", "expected"),
    [("ab", 1, []), ("abc", 1, ["a sizes 3"]), ("abcd", 3, []), ("abc", 0, [])],
)
def test_each_fleet_of_three_or_more_gets_three_control_planes(names, control_planes, expected):
    states = joined(names, "a", control_planes=control_planes, **NODE)
    assert plan(directory(names, kubernetes=KUBERNETES), states, server(names, "a")) == expected


def test_no_node_is_removed_or_reset_that_the_owner_has_not_removed():
    desired = directory("ab", kubernetes=KUBERNETES)
    states = joined("ab", "abc", "abc", **NODE)
    assert plan(desired, states, server("abc", "abc", "c")) == ["a removes c"]
    assert {"a leaves", "a rejoins"}.isdisjoint(plan(desired, states, NO_CLUSTER))


def test_only_a_version_that_does_not_run_yet_can_be_replaced():
    desired = directory("a", kubernetes=("1.35",))
    with pytest.raises(UserError) as raised:
        plan_cluster.check(desired, joined("a", "a", **NODE), {})
    assert '["1.34", "1.35"]' in raised.value.hint
    waiting = joined("a", "a", kubernetes="1.34")
    (step,) = plan_cluster.make(desired, waiting, server("a", "a")).steps
    assert (step.kubernetes, step.replaces_version) == ("1.35", True)
