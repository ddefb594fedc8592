"""A node gets its role while its kubelet starts, and loses neither its new keys nor time."""

import fcntl
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace

import pytest

from proa.machine.kubernetes import agent, configure, kubeadm, main, model
from proa.machine.kubernetes.invitations import Invitation
from proa.machine.kubernetes.model import Networks, Node, Overview
from proa.machine.system.machine import Completed, System

WORKER = Node("b", "10.0.0.2", Networks("10.244.0.0/16", "10.96.0.0/16", "vxlan"), size=3)
PLANE = replace(WORKER, etcd_peers={"a": "10.0.0.1", "b": "10.0.0.2"}, etcd_data="7")
KEYS = {name: f"the content of {name}" for name in kubeadm.AUTHORITIES}


@pytest.fixture
def system(tmp_path, monkeypatch):
    monkeypatch.setattr(configure, "_configure_control_plane", lambda *_: None)  # needs kubeadm
    system = System(tmp_path, run=lambda *_: Completed(0, "v1.34.3\n"))
    model.save_node(system, WORKER)
    return system


def start_kubelet(system):
    main._run(system, "configure", [])


def accept(system):
    agent._Agent(system)._accept(Invitation("", "1.34", PLANE, Overview(), KEYS, kubelet=""))


def saved_keys(system):
    return {name: system.text(f"{model.PKI}/{name}") for name in KEYS}


def test_the_invitation_arrives_while_the_files_are_written(system, monkeypatch):
    documents = kubeadm.documents_with
    with ThreadPoolExecutor() as other_process:

        def documents_after_the_invitation(*arguments):
            wait([other_process.submit(accept, system)], timeout=0.3)
            return documents(*arguments)

        monkeypatch.setattr(kubeadm, "documents_with", documents_after_the_invitation)
        start_kubelet(system)
    assert model.load_node(system) == PLANE
    assert saved_keys(system) == KEYS


def test_the_invitation_gets_the_lock_first(system, monkeypatch):
    flock = fcntl.flock

    def flock_after_the_invitation(*arguments):
        monkeypatch.setattr(fcntl, "flock", flock)
        accept(system)
        flock(*arguments)

    monkeypatch.setattr(fcntl, "flock", flock_after_the_invitation)
    start_kubelet(system)
    assert model.load_node(system) == PLANE
    assert saved_keys(system) == KEYS


def test_a_control_plane_that_becomes_a_worker_keeps_no_key(system):
    accept(system)
    model.save_node(system, WORKER)
    start_kubelet(system)
    assert [file.name for file in system.path(model.PKI).iterdir()] == ["ca.crt"]


@pytest.mark.parametrize(("pod", "restarts"), [("etcd-b", 0), ("kube-apiserver-b", 1)])
def test_a_founder_restarts_a_kubelet_that_was_too_early_once(system, monkeypatch, pod, restarts):
    pods = [{"metadata": {"namespace": "kube-system", "name": pod}}]
    commands = []
    monkeypatch.setattr(agent.Api, "get", lambda *_: {"data": {"overview": '{"version": "1.34"}'}})
    monkeypatch.setattr(agent.Api, "pods_on", lambda *_: pods)
    monkeypatch.setattr(agent.network, "set_up", lambda *_: None)
    monkeypatch.setattr(agent.members, "systemctl", lambda _, *words: commands.append(words))
    for _ in range(2):
        agent._Agent(system)._follow_overview(replace(PLANE, etcd_data=model.FIRST_DATA))
    assert commands == [("restart", "kubelet.service")] * restarts
