"""Which machines become control planes, whose pods get routes, and who upgrades next."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cluster.members import REPLACE_SECONDS
from proa.machine.kubernetes import decide, model
from proa.machine.kubernetes.decide import ControlPlane, NodeState
from proa.machine.kubernetes.model import Networks

A, B, C = (ControlPlane(name, name, f"10.0.0.{n}") for n, name in enumerate("abc", 1))
LONG = REPLACE_SECONDS + 1
PLANES = ("b", "c")


@pytest.mark.parametrize(
    ("planes", "added"),
    [
        ([A], "10.0.0.2"),
        ([A, B], "10.0.0.4"),
        ([A, B, C], ""),
        ([A, replace(B, is_learner=True)], ""),
        ([A, replace(B, absent=1)], ""),
    ],
)
def test_control_planes_are_added_one_at_a_time_until_there_are_enough(planes, added):
    assert decide.to_add(planes, ["10.0.0.4", "10.0.0.2"], size=3) == added


@pytest.mark.parametrize(
    ("third", "member", "is_removed"),
    [
        (replace(C, absent=LONG), {}, True),
        (replace(C, absent=LONG, is_learner=True), {C.address: "c"}, True),
        (replace(C, absent=LONG), {C.address: "c"}, False),  # only its Kubernetes is broken
        (replace(C, absent=LONG, name=model.node_name("C")), {C.address: "C"}, False),
        (replace(C, absent=LONG), {C.address: "c-1a2b3c"}, True),  # it was installed again
        (replace(C, absent=LONG), {"10.0.0.9": "c"}, True),  # it has another address
        (replace(C, absent=LONG, name=""), {C.address: "c"}, False),  # it has never started
        (replace(C, absent=LONG, name=""), {}, True),
        (replace(C, absent=60), {}, False),
        (replace(C, absent=60), {C.address: "c-1a2b3c"}, False),
        (C, {}, False),  # a worker may have removed it from the cluster's etcd
    ],
)
def test_a_control_plane_is_lost_only_after_a_long_absence(third, member, is_removed):
    members = {A.address: "a", B.address: "b", **member}
    assert decide.to_remove([A, B, third], members) == (third if is_removed else None)


@pytest.mark.parametrize(
    ("voters", "silent", "may_reboot"),
    [
        (1, "", True),
        (2, "", True),
        (3, "", True),
        (3, "b", False),
        (5, "b", True),
        (5, "bc", False),
    ],
)
def test_a_reboot_waits_if_it_would_cost_a_quorum_that_waiting_can_keep(voters, silent, may_reboot):
    assert (decide.reboot_blocker(voters, list(silent)) == "") == may_reboot


def test_a_node_is_deleted_only_if_the_cluster_has_dropped_its_machine():
    absent = {"dropped": LONG, "known": LONG, "recent": 60}
    assert decide.to_forget(absent, known_names={"known"}) == ["dropped"]


@pytest.mark.parametrize(
    ("address", "subnet"),
    [
        ("10.0.0.2", "10.244.0.0/24"),
        ("10.0.0.2", "10.244.0.0/16"),
        ("10.0.0.2", "10.0.0.0/24"),
        ("10.0.0.2", ""),
        ("10.0.0.2 }\nflush ruleset", "10.244.1.0/24"),
    ],
)
def test_a_node_cannot_claim_the_addresses_of_others(address, subnet):
    first = NodeState("z", address="10.0.0.1", subnet="10.244.0.0/24", created="2026-01-01")
    later = NodeState("a", address=address, subnet=subnet, created="2026-01-02")
    assert decide.routable([later, first], Networks("10.244.0.0/16", "", "vxlan")) == [first]


def test_with_an_add_on_a_node_needs_no_subnet():
    nodes = [NodeState("a", address="10.0.0.1"), NodeState("b", address="}")]
    assert decide.routable(nodes, Networks("10.244.0.0/16", "", "none")) == nodes[:1]


def nodes(**versions):
    return [NodeState(name, version=f"v{version}.3") for name, version in versions.items()]


def dns_pod(name, node, phase="Running", **metadata):
    spec = {"nodeName": node} if node else {}
    return {"metadata": {"name": name, **metadata}, "spec": spec, "status": {"phase": phase}}


@pytest.mark.parametrize(
    ("second", "other_node", "is_moved"),
    [
        (dns_pod("2", "a"), NodeState("b", is_labelled=True), True),
        (dns_pod("2", "a"), NodeState("b"), False),
        (dns_pod("2", "a"), NodeState("b", is_labelled=True, is_ready=False), False),
        (dns_pod("2", "a"), NodeState("b", is_labelled=True, is_cordoned=True), False),
        (dns_pod("2", "c"), NodeState("b", is_labelled=True), False),
        (dns_pod("2", "", "Pending"), NodeState("b", is_labelled=True), False),
        (dns_pod("2", "a", "Failed"), NodeState("b", is_labelled=True), False),
        (dns_pod("2", "a", deletionTimestamp="now"), NodeState("b", is_labelled=True), False),
    ],
)
def test_dns_leaves_a_single_node_only_for_a_free_control_plane(second, other_node, is_moved):
    both = [NodeState("a", is_labelled=True), other_node]
    moved = decide.dns_pod_to_move([dns_pod("1", "a"), second], both)
    assert moved == (second if is_moved else None)


def test_dns_leaves_a_worker_but_no_control_plane_that_is_updating():
    pods = [dns_pod("1", "c"), dns_pod("2", "a")]
    planes = [NodeState(name, is_labelled=True) for name in "ab"]
    assert decide.dns_pod_to_move(pods, [*planes, NodeState("c")]) == pods[0]
    assert decide.dns_pod_to_move(pods, [planes[0], NodeState("c")]) is None
    updating = NodeState("c", is_labelled=True, is_ready=False)
    assert decide.dns_pod_to_move(pods, [*planes, updating]) is None


def test_an_upgrade_stops_at_a_node_that_does_not_become_ready():
    done, *others = nodes(b="1.35", c="1.34", a="1.34")
    assert decide.next_to_upgrade([done, *others], PLANES, "1.35") == "c"
    for stuck in (replace(done, is_ready=False), replace(done, is_drained=True)):
        assert decide.next_to_upgrade([stuck, *others], PLANES, "1.35") == ""
    assert decide.upgrade_blocker(others, PLANES) == "b is not Ready"


@given(st.permutations(nodes(a="1.34", b="1.34", c="1.34", d="1.34")))
def test_an_upgrade_reaches_all_nodes_and_control_planes_first(states):
    order = []
    while name := decide.next_to_upgrade(states, PLANES, "1.35"):
        order.append(name)
        states = [replace(s, version="v1.35.0") if s.name == name else s for s in states]
    assert order == ["b", "c", "a", "d"]


@pytest.mark.parametrize(
    ("versions", "target", "refusal"),
    [
        ({"a": "1.34"}, "1.35", ""),
        ({"a": "1.35", "b": "1.34"}, "1.35", ""),
        ({"a": "1.34"}, "1.34", ""),
        ({"a": "1.34"}, "1.36", "a runs 1.34, and cannot skip 1.35"),
        ({"a": "1.35", "b": "1.34"}, "1.36", "b runs 1.34, and cannot skip 1.35"),
        ({"a": "1.35", "b": "1.34"}, "1.34", "a runs 1.35, and Kubernetes cannot be downgraded"),
    ],
)
def test_an_upgrade_never_skips_a_version(versions, target, refusal):
    assert decide.upgrade_refusal(nodes(**versions), target) == refusal


@given(st.lists(st.from_regex(r"[aA]([aA-]{0,61}[aA])?", fullmatch=True), unique=True))
def test_each_machine_has_a_valid_node_name_that_no_other_has(machines):
    names = [model.node_name(machine) for machine in machines]
    assert len(set(names)) == len(machines)
    assert all(name == name.lower() and len(name) <= 63 and "-." not in name for name in names)
