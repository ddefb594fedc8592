"""Which ports belong to the workload, and which of them must return."""

import pytest

from proa.machine.health import ports, sockets
from proa.machine.health.sockets import Listener
from proa.machine.system.lingering import User
from proa.wire import health
from proa.wire.fleet_map import PROXY_PORT
from support.observed import Host, id_of

WEB = "/system.slice/web.service"
SHOP = f"/system.slice/docker-{id_of('shop')}.scope"
SSH = "/system.slice/ssh.service"
USER = "/user.slice/user-1000.slice"


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    host.unit("web.service")
    host.unit("proxy.service")
    host.unit("ssh.service", FragmentPath="/usr/lib/systemd/system/ssh.service")
    host.container("shop", ports=[(8080, 80)])
    return host


def listener(port, group, *, steady=True):
    return Listener(f"{port}/tcp", group, on_host=group != SHOP, steady=steady)


@pytest.mark.parametrize(
    ("group", "owner"),
    [
        (WEB, "unit web.service"),
        ("/system.slice/system-web.slice/web@1.service/worker", "unit web@1.service"),
        (f"{USER}/user@1000.service/app.slice/web.service", "unit web.service (user core)"),
        (f"{USER}/session-5.scope", ""),
        ("/user.slice/user-1001.slice/user@1001.service/app.slice/web.service", ""),
        ("/system.slice/docker.service", ""),
        ("/lxc.payload.db/system.slice/postgresql.service", "LXC container db"),
    ],
)
def test_the_control_group_names_the_owner(group, owner):
    owners = ports.Owners([], [User("core", 1000, 1000, "/home/core")], ())
    assert owners.of(listener(80, group)) == owner


@pytest.mark.parametrize(
    ("before", "after", "closed"),
    [
        (listener(80, WEB), None, "port 80/tcp of unit web.service"),
        (listener(80, WEB), listener(81, WEB), "port 80/tcp of unit web.service"),
        (listener(80, WEB), listener(80, "/system.slice/proxy.service"), None),
        (listener(80, WEB, steady=False), None, None),
        (listener(25276, WEB), listener(21000, WEB), None),
        (listener(7004, f"{USER}/session-5.scope"), None, None),
        (listener(80, SHOP), listener(80, WEB), "port 80/tcp in container shop"),
        (listener(8080, "/system.slice/docker.service"), None, "port 8080/tcp of container shop"),
        (listener(22, SSH), listener(2222, SSH), None),
        (listener(22, SSH), None, "any port of unit ssh.service"),
    ],
)
def test_a_port_of_the_workload_must_listen_again(host, before, after, closed):
    host.listeners = [before]
    recorded = host.condition()
    host.listeners = [after] if after else []
    problems = list(health.judge(recorded, host.condition()).worse.values())
    assert problems == ([f"nothing listens on {closed}"] if closed else [])


@pytest.mark.parametrize(("closed", "is_worse"), [(PROXY_PORT, False), (443, True)])
def test_an_earlier_release_need_not_open_the_port_for_other_proxies(host, closed, is_worse):
    host.container("proa-proxy")
    group = f"/system.slice/docker-{id_of('proa-proxy')}.scope"
    host.listeners = [listener(port, group) for port in (80, 443, PROXY_PORT)]
    recorded = host.condition()
    host.listeners.remove(listener(closed, group))
    assert bool(health.judge(recorded, host.condition()).worse) == is_worse


@pytest.mark.parametrize("change", [health.Change.RELEASE, health.Change.TIME])
@pytest.mark.parametrize("units", [("proa-cluster", "etcd"), ("etcd", "proa-cluster")])
def test_a_machine_may_become_a_member_or_a_client_of_its_cluster(host, change, units):
    conditions = []
    for owner in units:
        for name in {"proa-cluster", owner}:
            host.unit(f"{name}.service", FragmentPath=f"/usr/lib/systemd/system/{name}.service")
        host.listeners = [listener(2379, f"/system.slice/{owner}.service")]
        conditions.append(host.condition())
        host.units.pop("etcd.service", None)
    assert health.judge(*conditions, change=change).worse == {}


def test_ports_that_cannot_be_listed_are_a_problem(host):
    host.failing = (sockets.PROGRAM,)
    assert list(health.problems(host.condition())) == ["ports"]
