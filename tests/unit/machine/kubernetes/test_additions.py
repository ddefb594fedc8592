"""A mistake in the owner's settings is reported, and never keeps kubelet from starting."""

import json
import time
from dataclasses import replace

import pytest

from proa.machine.kubernetes import additions, configure, health, kubeadm, model
from proa.machine.kubernetes.model import Networks, Node
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import Completed, System
from proa.wire.findings import State
from proa.wire.health import Change, Verdict, judge

WORKER = Node("b", "10.0.0.2", Networks("10.244.0.0/16", "10.96.0.0/16", "vxlan"), size=3)
GOOD = "kind: KubeletConfiguration\nmaxPods: 200\n"
BETTER = "kind: KubeletConfiguration\nmaxPods: 250\n"
MISTYPED = "kind: KubeletConfig\nmaxPods: 250\n"


@pytest.fixture
def system(tmp_path, monkeypatch):
    monkeypatch.setattr(kubeadm, "validate", lambda *_: None)
    system = System(tmp_path, run=lambda *_: Completed(0, "v1.34.3\n"))
    model.save_node(system, WORKER)
    model.write(system, "/proc/uptime", "3600")
    return system


def edit(system, text):
    model.write(system, f"{additions.DIRECTORY}/mine.yaml", text)


def apply(system, text):
    edit(system, text)
    return configure.configure(system)


def max_pods(system):
    return json.loads(system.text("/var/lib/kubelet/config.yaml"))["maxPods"]


def a_minute_later(system):
    later = replace(system, now=lambda: time.time() + 60)
    return {health.SETTINGS: health.of_settings(later)}


def test_the_earlier_settings_stay_until_the_mistake_is_corrected(system, capsys):
    apply(system, GOOD)
    assert not apply(system, MISTYPED)
    assert not configure.configure(system)
    assert max_pods(system) == 200
    assert kubeadm.documents(system, WORKER)["KubeletConfiguration"]["maxPods"] == 200
    assert capsys.readouterr().out.count("mine.yaml: each document needs") == 1

    assert apply(system, BETTER)
    assert max_pods(system) == 250
    assert a_minute_later(system)[health.SETTINGS].state is State.HEALTHY


def test_kubeadm_judges_only_settings_that_are_new(system, monkeypatch):
    def refuse(*_):
        raise MachineError(Code.UNEXPECTED, 'unknown field "maxPods"')

    apply(system, GOOD)
    monkeypatch.setattr(kubeadm, "validate", refuse)
    configure.configure(system)
    assert a_minute_later(system)[health.SETTINGS].state is State.HEALTHY
    apply(system, BETTER)
    assert "unknown field" in health.of_settings(system).detail
    assert max_pods(system) == 200


def test_the_domain_stays_as_it_was_when_the_node_joined(system):
    assert apply(system, "kind: ClusterConfiguration\nnetworking: {dnsDomain: k8s.example}")
    assert not apply(system, GOOD)
    assert "domain must stay k8s.example" in health.of_settings(system).detail


def test_kubelets_own_file_is_written_again_after_an_edit(system):
    apply(system, GOOD)
    model.write(system, "/var/lib/kubelet/config.yaml", "maxPods: 1\n")
    assert apply(system, BETTER)
    assert max_pods(system) == 250


def test_other_changes_still_apply_meanwhile(system):
    apply(system, GOOD)
    model.save_node(system, replace(WORKER, address="10.0.0.3"))
    assert apply(system, MISTYPED)
    assert "--node-ip=10.0.0.3" in system.text("/var/lib/kubelet/kubeadm-flags.env")


def test_a_new_node_does_not_start_without_its_settings(system):
    with pytest.raises(MachineError, match="each document needs"):
        apply(system, MISTYPED)
    assert "each document needs" in health.of_settings(system).detail


def test_a_mistake_counts_against_a_cloud_config_but_not_against_the_running_release(system):
    apply(system, GOOD)
    before = a_minute_later(system)
    apply(system, MISTYPED)
    after = a_minute_later(system)
    judgement = judge(before, after, change=Change.CONFIGURATION)
    assert judgement.verdict is Verdict.BAD
    assert "/etc/proa/kubernetes.d/mine.yaml" in judgement.sentence
    assert judge(before, after, change=Change.TIME).verdict is Verdict.GOOD


def test_a_trial_waits_until_new_settings_have_an_effect(system):
    apply(system, GOOD)
    edit(system, BETTER)
    assert a_minute_later(system)[health.SETTINGS].state is State.STARTING
    configure.configure(system)
    assert health.of_settings(system).state is State.STARTING
    assert a_minute_later(system)[health.SETTINGS].state is State.HEALTHY
