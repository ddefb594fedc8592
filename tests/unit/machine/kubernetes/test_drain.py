"""A node is drained within its budgets, and takes pods again only if Proa has cordoned it."""

import pytest

from proa.machine.kubernetes import api, drain, model
from proa.machine.kubernetes.model import Networks, Node, Overview
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System

# From kubectl 1.34.
FORBIDDEN = """\
evicting pod default/web-7d4fc6c8b8-dbbg4 (server dry run)
error when evicting pods/"web-7d4fc6c8b8-dbbg4" -n "default" (will retry after 5s): \
Cannot evict pod as it would violate the pod's disruption budget.
There are pending nodes to be drained:
 a
"""


class Host:
    """A node, what the API server knows about it, and the drains that it has run."""

    def __init__(self, root):
        self.system = System(root, run=self._kubectl)
        self.drains = []
        self.answer = Completed(0, "")
        self.ready = {"type": "Ready", "status": "True"}
        self.stored = {
            "metadata": {"annotations": {}},
            "spec": {},
            "status": {"nodeInfo": {"bootID": "1"}, "conditions": [self.ready]},
        }
        model.save_node(self.system, Node("a", "10.0.0.1", Networks("", "", ""), 3))
        model.save_overview(self.system, Overview(addresses={"a": "", "b": ""}))
        self.boot("1")

    def boot(self, boot_id):
        model.write(self.system, "/proc/sys/kernel/random/boot_id", boot_id)

    @property
    def is_cordoned(self):
        return bool(self.stored["spec"].get("unschedulable"))

    def request(self, method, _path, body=None, *_):
        if method == "PATCH":
            self.stored["spec"] |= body["spec"]
            self.stored["metadata"]["annotations"] = {
                name: text for name, text in body["metadata"]["annotations"].items() if text
            }
        return self.stored

    def _kubectl(self, command, _seconds):
        self.drains.append("rehearsal" if "--dry-run=server" in command else "drain")
        return self.answer


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    monkeypatch.setattr(api.Api, "_request", host.request)
    return host


def test_a_drained_node_takes_pods_when_it_is_ready_in_its_new_boot(host):
    drain.before_reboot(host.system, 300)
    assert host.drains == ["rehearsal", "drain"]
    host.boot("2")
    with pytest.raises(MachineError, match="the node is not Ready"):
        drain.after_reboot(host.system)
    assert host.is_cordoned
    host.stored["status"]["nodeInfo"]["bootID"] = "2"
    drain.after_reboot(host.system)
    assert not host.is_cordoned


def test_a_node_that_its_owner_has_cordoned_stays_so(host):
    host.stored["spec"]["unschedulable"] = True
    drain.before_reboot(host.system, 300)
    drain.after_reboot(host.system)
    assert host.is_cordoned


def test_a_budget_that_forbids_the_reboot_costs_no_pod_its_place(host):
    host.answer = Completed(1, FORBIDDEN)
    with pytest.raises(MachineError, match="does not allow the eviction of default/web-7d4f"):
        drain.before_reboot(host.system, 300)
    assert host.drains == ["rehearsal"]
    assert not host.is_cordoned


def test_a_node_that_is_not_ready_reboots_without_a_drain(host):
    host.ready["status"] = "Unknown"
    drain.before_reboot(host.system, 300)
    assert host.drains == []


def test_so_does_the_only_node(host):
    model.save_overview(host.system, Overview(addresses={"a": ""}))
    drain.before_reboot(host.system, 300)
    assert host.drains == []
