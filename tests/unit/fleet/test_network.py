"""Workstations connect machines and relay their maps. The machines are directories."""

import base64
import json
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from proa.fleet import directory, maps, network, plan_network, removal, session
from proa.machine.fleet import KEY, NETDEV, keys, store
from proa.machine.system.machine import Completed, System
from proa.machine.tasks import network as network_tasks
from proa.machine.tasks.main import perform
from proa.progress import SILENT
from proa.ssh.errors import Unreachable
from proa.wire import tasks
from proa.wire.errors import UserError
from proa.wire.fleet_map import MACHINE_ADDRESSES, Copy, FleetMap, Share


class Host:
    """A machine that runs the real tasks, but no programs."""

    def __init__(self, root, fleet, name, address):
        self.name = self.host = name
        self.fleet_id = fleet.id
        self.addresses = [address]
        self.connection = self
        self.is_up = True
        self.pings_arrive = True
        self.logins = 0
        self.seconds = iter(range(0, 10**6, 60))
        self.system = System(root, run=self._program, monotonic=lambda: next(self.seconds))
        for path in ("/etc/proa/fleet", "/run/proa"):
            self.system.path(path).mkdir(parents=True)
        self.system.path("/etc/proa/fleet/update.conf").write_text(f"MACHINE_ALIAS={name}")

    def _program(self, command, _timeout):
        if command[:2] != ["ip", "-json"]:
            return Completed(int(command[0] == "ping" and not self.pings_arrive), "")
        addresses = [{"local": address, "scope": "global"} for address in self.addresses]
        return Completed(0, json.dumps([{"dev": "e", "ifname": "e", "addr_info": addresses}]))

    def state(self):
        part = network_tasks.read(self.system)
        return tasks.State(name=self.name, fleet_id=self.fleet_id, network=part)

    def run(self, task):
        return perform(self.system, tasks.load(tasks.dump(task))[0], None)

    @property
    def map(self):
        return store.read(self.system)

    def admits(self, other):
        return keys.public_key(other.system) in self.system.text(NETDEV)

    def runs(self, app, **values):
        store.change(self.system, lambda _: FleetMap(apps={app: {self.name: Copy(**values)}}))


@pytest.fixture
def web(fleet, tmp_path, monkeypatch):
    """Six machines by their number."""
    hosts = {n: Host(tmp_path / str(n), fleet, f"web-{n}", f"192.0.2.{9 + n}") for n in range(1, 7)}
    fleet.machines = {host.name: host.addresses[0] for host in hosts.values()}
    fleet.save()

    def log_in(_session, name):
        host = hosts[int(name.removeprefix("web-"))]
        host.logins += 1
        if not host.is_up:
            raise Unreachable("no route")
        return host

    monkeypatch.setattr(session.Session, "_log_in", log_in)
    monkeypatch.setattr("proa.fleet.first_machine.addresses.seen", lambda _: [])
    monkeypatch.setattr(keys, "openssl", lambda *_, stdin: stdin[:15:-1])
    return hosts


def connect(fleet, warn=print):
    with session.opened(fleet) as machines:
        machines.ask(fleet.in_order())
        network.connect(machines, warn)
        return machines.isolated


def install(fleet, name, address=""):
    with session.opened(fleet) as machines:
        machines.ask([name])
        network.add(machines, name, {name: address}, print)
        return machines.isolated


def test_all_machines_admit_each_other_and_a_second_run_changes_nothing(fleet, web):
    assert connect(fleet) == {}
    assert all(one.admits(other) for one in web.values() for other in web.values() if one != other)
    before = web[1].map
    assert web[2].system.text(KEY) not in json.dumps(before, default=vars)
    connect(fleet)
    assert all(host.map == before for host in web.values())
    assert not plan_network.outdated(before, {host.name: host.state() for host in web.values()})


def test_a_fleet_of_one_gets_no_key(fleet, web):
    fleet.machines = {"web-1": "192.0.2.10"}
    fleet.save()
    install(fleet, "web-1")
    assert not web[1].system.path(KEY).exists()


def test_a_machine_that_is_installed_again_keeps_its_address_and_replaces_its_key(fleet, web):
    connect(fleet)
    old = web[2]
    address = old.map.machines["web-2"].address
    web[2] = Host(old.system.root.with_name("new"), fleet, "web-2", "192.0.2.99")
    install(fleet, "web-2", "203.0.113.5")
    assert web[1].admits(web[2])
    assert not web[1].admits(old)
    assert web[1].map.machines["web-2"].address == address
    connect(fleet)
    assert "Endpoint=203.0.113.5:51871" in web[1].system.text(NETDEV)
    web[2] = old  # as an outdated checkout sees it
    for _ in range(2):
        assert "replaced" in connect(fleet)["web-2"]
        assert not web[1].admits(old)


def test_only_an_installation_brings_a_removed_machine_back(fleet, web):
    connect(fleet)
    outdated = directory.load()
    assert removal.remove_machines(fleet, ["web-3"], SILENT) == {"web-3"}
    assert "was removed" in connect(outdated)["web-3"]
    assert not web[1].admits(web[3])
    outdated.save()
    assert install(outdated, "web-3") == {}
    assert web[1].admits(web[3])


def test_a_removal_that_reaches_no_machine_fails_and_can_be_repeated(fleet, web):
    connect(fleet)
    for host in web.values():
        host.is_up = False
    with pytest.raises(UserError, match="web-3 can still use the private network"):
        removal.remove_machines(fleet, ["web-3"], SILENT)
    assert "web-3" in directory.load().machines
    web[2].is_up = True
    warnings = []
    removal.remove_machines(fleet, ["web-3"], replace(SILENT, warn=warnings.append))
    assert not web[2].admits(web[3])
    assert [warning.split()[1] for warning in warnings] == ["web-1", "web-4", "web-5", "web-6"]


def test_a_machine_that_has_stored_a_removal_but_not_applied_it_does_so_next_time(fleet, web):
    connect(fleet)
    store.change(web[1].system, lambda known: plan_network.removal(known, ["web-3"]))
    removal.remove_machines(fleet, ["web-3"], SILENT)
    assert not web[1].admits(web[3])


def test_a_checkout_that_lacks_a_machine_names_it_and_does_not_remove_it(fleet, web):
    connect(fleet)
    del fleet.machines["web-6"]
    warnings = []
    connect(fleet, warnings.append)
    assert "web-6 is in the private network, but not in proa-fleet.json" in warnings[0]
    assert web[1].admits(web[6])


def test_a_broken_link_names_the_port_or_the_missing_version_of_ip(fleet, web):
    web[2].pings_arrive = web[3].pings_arrive = False
    web[3].addresses = ["2001:db8::3"]
    isolated = connect(fleet)
    assert isolated.keys() == {"web-2", "web-3"}
    assert "web-1 (at 192.0.2.10)" in isolated["web-2"]
    assert "UDP port 51871" in isolated["web-2"]
    assert "it has only IPv6, and the other side has only IPv4" in isolated["web-3"]
    web[1].addresses.append("2001:db8::1")
    connect(fleet)
    assert "Endpoint=[2001:db8::1]:51871" in web[3].system.text(NETDEV)


def test_a_deployment_tells_only_the_machines_that_it_concerns(fleet, web):
    connect(fleet)
    with maps.around(fleet, "db", ["web-4"], print):
        web[4].runs("db", shares=(Share(service="db", port=5432, apps=("shop",)),))
    web[2].is_up = False
    web[6].logins = 0
    warnings = []
    with maps.around(fleet, "shop", ["web-5"], warnings.append):
        assert web[5].map.copies("db")
        web[5].runs("shop")
    assert web[4].map.copies("shop")
    assert web[6].logins == 0
    assert [warning.split()[1] for warning in warnings] == ["web-2"]


def test_a_host_of_another_fleet_gets_no_map(fleet, web):
    web[2].fleet_id = "other"
    install(fleet, "web-3")
    assert web[2].map == FleetMap()
    assert web[1].admits(web[3])


def test_machines_that_got_the_same_address_end_up_with_different_ones():
    chance = random.Random(1)
    names = [f"web-{number}" for number in range(300)]
    key = base64.b64encode(bytes(32)).decode()
    # Each was installed without knowing the others.
    machines = {name: plan_network.entry(FleetMap(), name, key, ()) for name in names}
    machines["web-7"] = replace(machines["web-7"], address=machines["web-3"].address)
    for name in chance.sample(names, len(names)):
        known = FleetMap(machines=machines)
        if plan_network.needs_entry(known, name, SimpleNamespace(public_key=key, addresses=())):
            machines[name] = plan_network.entry(known, name, key, ())
    addresses = {peer.address for peer in machines.values()}
    assert len(addresses) == len(names)
    assert addresses <= set(map(str, MACHINE_ADDRESSES.hosts()))
