"""A member of a cluster with 1 GB runs a database and a web service, in QEMU."""

import json
import re
import time

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.services import ledger
from proa.lab.tours import actions, tour
from proa.testbed.machines import machine, qemu, qmp

pytestmark = pytest.mark.machine

MEMORY_MIB = 1024
DOMAIN = "--domain=http://shop.test=web:8080"
IN_USE = """
cd /sys/fs/cgroup/system.slice
grep "^anon " {etcd,proa-cluster,proa-names}.service/memory.stat
grep -E 'MemTotal|MemAvailable' /proc/meminfo; cat docker-*.scope/memory.max
"""


def available_mib(stage):
    return int(re.search(r"MemAvailable: *(\d+)", stage.run("cat /proc/meminfo"))[1]) >> 10


def test_a_member_leaves_half_of_1_gb_to_applications(monkeypatch):
    monkeypatch.setattr(actions, "MEMORY_MIB", MEMORY_MIB)
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        actions.serve_first(stage)
        actions.boot_first(stage)
        guest, shell = stage.current()
        alone = available_mib(stage)
        url = f"http://{qemu.HOST_SEEN_FROM_GUEST}:{stage.server_port}"
        config = stage.site.proa("cluster", "new", "--size", "1", "--url", url)
        shell.run("sudo proactl config apply -", stdin=config.encode(), timeout=300)
        stage.run("until etcdctl put greeting hello; do sleep 3; done", timeout=300)
        as_member = available_mib(stage)

        project = ledger.compose("postgresql", ledger.on_machine(shell, stage.site.cache))
        (stage.site.home / "shop").mkdir()
        (stage.site.home / "shop/compose.yaml").write_text(json.dumps(project))
        stage.site.proa("deploy", stage.site.home / "shop", "web-1", DOMAIN)
        port = machine.free_port()
        qmp.monitor(guest.directory / qemu.QMP, f"hostfwd_add tcp:127.0.0.1:{port}-:80")
        with ledger.Writer(ledger.Endpoint("shop.test", port, tls=False)) as writer:
            stage.run("sudo systemctl start --wait proa-upkeep.service", timeout=300)
            time.sleep(30)
        with_shop = available_mib(stage)

        print(f"available MiB: {alone} alone, {as_member} as a member, {with_shop} with the shop")
        print(stage.run(IN_USE))
        assert writer.ids()
        assert not writer.failures
        assert not stage.run("sudo journalctl -kq -g oom-kill || true")
        assert as_member > MEMORY_MIB / 2
        assert with_shop > MEMORY_MIB / 4
