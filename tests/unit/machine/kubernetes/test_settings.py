"""What kubeadm, kubelet and the kernel are given."""

from dataclasses import replace

import pytest

from proa.machine.kubernetes import additions, configure, kubeadm, model, network, settings
from proa.machine.kubernetes.model import Networks, Node, Overview
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System

DAY = 24 * 3600
NODE = Node("a", "10.0.0.1", Networks("10.244.0.0/16", "10.96.0.0/16", "vxlan"), size=3)
OVERVIEW = Overview(
    addresses={"a": "10.0.0.1", "b": "10.0.0.2"},
    subnets={"a": "10.244.0.0/24", "b": "10.244.1.0/24"},
)


def with_file(root, text):
    system = System(root, run=lambda *_: Completed(0, "v1.34.3\n"))
    model.write(system, f"{additions.DIRECTORY}/mine.yaml", text)
    return kubeadm.documents(system, NODE)


def test_the_owners_settings_are_merged_into_those_of_proa(tmp_path):
    by_kind = with_file(
        tmp_path,
        "kind: KubeletConfiguration\nmaxPods: 200\n---\n"
        "kind: ClusterConfiguration\n"
        "apiServer: {extraArgs: [{name: profiling, value: 'true'}, {name: v, value: '2'}]}\n---\n",
    )
    assert by_kind["KubeletConfiguration"]["maxPods"] == 200
    assert by_kind["KubeletConfiguration"]["clusterDNS"] == ["10.96.0.10"]
    options = by_kind["ClusterConfiguration"]["apiServer"]["extraArgs"]
    assert [tuple(option.values()) for option in options] == [
        ("etcd-servers", "https://127.0.0.1:2479"),
        ("profiling", "true"),
        ("v", "2"),
    ]


def test_entries_without_a_name_are_appended(tmp_path):
    tainted = "kind: KubeletConfiguration\nregisterWithTaints: [{key: %s}]\n---\n"
    by_kind = with_file(tmp_path, tainted % "a" + tainted % "b")
    assert by_kind["KubeletConfiguration"]["registerWithTaints"] == [{"key": "a"}, {"key": "b"}]


def test_an_empty_key_changes_nothing(tmp_path):
    assert with_file(tmp_path, "kind: ClusterConfiguration\netcd:") == with_file(tmp_path, "")


def test_kubelet_gets_the_domain_of_the_cluster(tmp_path):
    by_kind = with_file(
        tmp_path, "kind: ClusterConfiguration\nnetworking: {dnsDomain: k8s.example}"
    )
    assert by_kind["KubeletConfiguration"]["clusterDomain"] == "k8s.example"


def test_the_owners_name_server_replaces_coredns(tmp_path):
    by_kind = with_file(tmp_path, "kind: KubeletConfiguration\nclusterDNS: [169.254.20.10]")
    assert by_kind["KubeletConfiguration"]["clusterDNS"] == ["169.254.20.10"]


@pytest.mark.parametrize(
    ("text", "addons"),
    [
        ("", ["coredns", "kube-proxy"]),
        ("kind: ClusterConfiguration\nproxy: {disabled: true}", ["coredns"]),
        ("kind: ClusterConfiguration\ndns: {disabled: true}", ["kube-proxy"]),
        ("kind: InitConfiguration\nskipPhases: [addon/kube-proxy]", ["coredns"]),
        ("kind: InitConfiguration\nskipPhases: [addon]", []),
    ],
)
def test_add_ons_can_be_turned_off(tmp_path, text, addons):
    assert settings.wanted_addons(with_file(tmp_path, text)) == addons


def test_keys_that_belong_to_proa_are_all_named(tmp_path):
    text = "kind: ClusterConfiguration\nkubernetesVersion: v1.34.3\netcd: {local: {dataDir: /a}}"
    with pytest.raises(MachineError, match=r"keys: etcd\.local\.dataDir, kubernetesVersion$"):
        with_file(tmp_path, text)


@pytest.mark.parametrize(
    "text",
    [
        "maxPods: 200",
        "kind: Pod",
        "[1]",
        "a: [",
        "password: swordfish: b",
        "kind: KubeletConfiguration\na: 2026-01-01",
        "kind: ClusterConfiguration\n1: a",
        "kind: InitConfiguration\nnodeRegistration: 1",
        "kind: InitConfiguration\nnodeRegistration: {taints: [{key: a}]}",
        "kind: InitConfiguration\nnodeRegistration: {kubeletExtraArgs: {node-labels: a=b}}",
    ],
)
def test_a_file_with_a_mistake_is_named_but_not_quoted(tmp_path, text):
    with pytest.raises(MachineError, match=r"^/etc/proa/kubernetes\.d/mine\.yaml: ") as raised:
        with_file(tmp_path, text)
    assert "swordfish" not in str(raised.value)


def test_certificates_are_renewed_in_time_and_not_on_all_machines_at_once():
    days = [
        next(day for day in range(365) if configure.is_renewal_due(name, day * DAY))
        for name in ("node-1", "node-2", "node-3")
    ]
    assert len(set(days)) == 3
    assert all(180 <= day <= 240 for day in days)
    assert configure.is_renewal_due("node-1", -2 * DAY)  # the clock was wrong


def test_routes_follow_the_nodes():
    routes, forwarding = network.peer_commands(NODE, OVERVIEW, {"10.244.1.0/24", "10.244.7.0/24"})
    assert [route for route in routes if route.startswith("route")] == [
        "route delete 10.244.7.0/24 dev cni-vxlan",
        "route replace 10.244.1.0/24 via 10.244.1.0 dev cni-vxlan onlink",
    ]
    assert forwarding == ["fdb replace 02:70:0a:f4:01:00 dev cni-vxlan dst 10.0.0.2"]


def test_pods_are_kept_from_etcd_also_with_the_network_of_an_add_on():
    node = replace(NODE, networks=replace(NODE.networks, network="none"))
    rules = network.rules(node, OVERVIEW)
    assert rules.count("tcp dport { 2379, 2380, 2479, 2480 } reject") == 2
    assert "masquerade" not in rules
    assert "8472" not in rules


def test_what_a_later_release_has_saved_is_read_after_a_rollback(tmp_path):
    system = System(tmp_path)
    model.save_node(system, NODE)
    file = system.path(f"{model.DIRECTORY}/node.json")
    file.write_text(file.read_text().replace('"size"', '"new": 1, "size"'))
    assert model.load_node(system) == NODE
