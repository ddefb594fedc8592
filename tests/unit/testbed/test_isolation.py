"""What a test copy loses, so that it cannot reach production's data."""

import pytest

from proa.testbed import isolation
from proa.testbed.isolation import Isolation, Shares

SHARES = Shares(mount_points=["/mnt/nas"], volumes=["photos"])


def detach(service=None, level=Isolation.MACHINE, **sections):
    return isolation.detach({"services": {"web": service or {}}, **sections}, level, SHARES)


def bind(source):
    return {"volumes": [{"type": "bind", "source": source, "target": "/data"}]}


@pytest.mark.parametrize("level", Isolation)
@pytest.mark.parametrize(
    "volume",
    [
        {"driver_opts": {"type": "cifs", "device": "//files.example.org/inbox"}},
        {"driver": "local", "driver_opts": {"type": "nfs4", "device": ":/inbox"}},
        {"driver_opts": {"type": "ext4", "device": "/dev/disk/by-label/iscsi"}},
        {"driver_opts": {"type": "none", "o": "ro,bind", "device": "/mnt/nas/inbox"}},
        {"driver": "rclone"},
    ],
)
def test_a_volume_that_may_be_elsewhere_becomes_an_empty_one(volume, level):
    project, changes = detach(level=level, volumes={"inbox": {"name": "shop_inbox", **volume}})
    assert project["volumes"] == {"inbox": {"name": "shop_inbox"}}
    assert changes == ["an empty volume for inbox"]


@pytest.mark.parametrize(
    "volume",
    [
        {},
        {"external": True},
        {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
        {"driver_opts": {"type": "none", "o": "bind", "device": "/mnt/nasty"}},
    ],
)
def test_a_volume_on_the_machine_stays(volume):
    volumes = {"data": {"name": "data", **volume}}
    assert detach(bind("/srv"), volumes=volumes) == (
        {"services": {"web": bind("/srv")}, "volumes": volumes},
        [],
    )


@pytest.mark.parametrize("path", ["/mnt/nas", "/mnt/nas/inbox", "/mnt"])
def test_a_share_of_the_test_configuration_is_not_mounted(path):
    project, _ = detach(bind(path), volumes={"old": {"name": "photos", "external": True}})
    assert project["services"]["web"]["volumes"] == [{"type": "volume", "target": "/data"}]
    assert project["volumes"] == {"old": {"name": "photos-test-copy"}}


def test_logs_and_networks_stay_on_the_machine():
    service = {"logging": {"driver": "awslogs"}, "volume_driver": "rclone"}
    networks = {
        "lan": {"name": "lan", "driver": "ipvlan", "driver_opts": {"parent": "eth0"}},
        "outside": {"name": "host", "external": True},
    }
    project, _ = detach(service, networks=networks)
    assert project == {"services": {"web": {}}, "networks": {"lan": {"name": "lan"}, "outside": {}}}


@pytest.mark.parametrize(
    ("service", "blocked"),
    [
        ({"cap_add": ["NET_ADMIN"]}, []),
        ({"network_mode": "service:db"}, []),
        ({"network_mode": "host"}, ["APPLICATIONS"]),
        ({"privileged": True}, ["APPLICATIONS"]),
        (bind("/var/run/docker.sock"), ["APPLICATIONS"]),
        (bind("/"), ["APPLICATIONS"]),
        ({"network_mode": "host", "cap_add": ["cap_net_admin"]}, ["APPLICATIONS", "MACHINE"]),
        ({"pid": "host", "privileged": True}, ["APPLICATIONS", "MACHINE"]),
    ],
)
def test_what_could_bypass_the_firewall_is_not_tested(service, blocked):
    project = {"services": {"web": service}}
    assert [level.name for level in Isolation if isolation.blocker(project, level)] == blocked


def test_a_build_with_the_network_keeps_only_versions_and_switches():
    harmless = {"NODE": "22.1-alpine3.20", "DEBUG": "false", "NODE_ENV": "production"}
    secret = {"URL": "postgres://db/shop", "HOST": "192.0.2.7", "PIN": "123456", "KEY": "hunter2"}
    build = {"context": ".", "secrets": ["key"], "ssh": ["default"], "cache_to": ["shop:cache"]}
    assert isolation.anonymous_build({**build, "args": harmless | secret}) == {
        "context": ".",
        "args": harmless,
        "no_cache": True,
    }
