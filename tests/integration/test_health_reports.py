"""A real machine reports its health and its shutdown to a real server."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable

import pytest

from proa.lab import releases
from proa.lab.tours import actions
from proa.lab.tours.tour import Tour
from proa.server.context import find_machine
from proa.server.model import Machine
from proa.server.monitoring.workload import PresentHealth, present_health
from proa.server.updates import machines
from proa.testbed import up
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.shell import ShellError

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

# It runs until /flags/crash exists.
SHOP = (
    "sudo docker run -d --name shop --restart=always --stop-signal=KILL -v /home/core:/flags hello"
    " busybox sh -c 'until [ -e /flags/crash ]; do busybox sleep 1; done; exit 1'"
)


@pytest.fixture(scope="module")
def web(stage: Tour) -> Tour:
    releases.make_keys(stage.site)
    actions.serve_first(stage)
    actions.boot_first(stage)
    stage.current()[1].run("sudo docker import - hello", stdin=actions.container_image(stage))
    stage.run(f"{SHOP} && sudo proactl update")
    with stage.site.fleet() as fleet:
        machines.approve_all(fleet)
    return stage


def checked(web: Tour) -> PresentHealth:
    """Run an update check as the timer does, and return what the server knows afterwards."""
    web.run("sudo systemctl start proa-update.service")
    with web.site.fleet() as fleet:
        return present_health(fleet, "web-1")


def stored(web: Tour) -> Machine:
    with web.site.fleet() as fleet, fleet.store.read() as db:
        return find_machine(db, "web-1")


def states(present: PresentHealth) -> dict[str, str]:
    return {part.name: part.state for part in present.parts}


def wait_until(holds: Callable[[], object], seconds: float = 180) -> None:
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end
        time.sleep(2)


def shut_down(web: Tour, verb: str) -> None:
    guest, remote = web.current()
    with contextlib.suppress(ShellError):  # the connection ends
        remote.run(f"sudo systemctl {verb}", timeout=30)
    remote.close()
    wait_until(lambda: not guest.is_running)


def power_on(web: Tour) -> None:
    guest, remote = web.current()
    guest.cut_power()
    guest.start(Emulator.from_cache(web.site.cache, print), die_with_parent=True)
    up.wait_for_boot(guest, remote, print)
    actions.wait_for_commit(web, "1.0.0", "")


def test_the_server_knows_the_workload_the_kernel_and_the_address(web: Tour) -> None:
    present = checked(web)
    assert (present.health, states(present)["container shop"]) == ("healthy", "running")
    assert present.kernel == web.run("uname -r")
    link = web.run("ip route show default").partition(" dev ")[2].split()[0]
    assert f"inet {stored(web).address}/" in web.run(f"ip address show {link}")
    assert "172.17.0.1" not in present.addresses  # Docker's bridge
    assert checked(web) == present


def test_what_the_owner_has_stopped_is_no_problem(web: Tour) -> None:
    web.run("sudo docker stop shop")
    present = checked(web)
    assert (present.health, states(present)["container shop"]) == ("healthy", "stopped")
    web.run("sudo systemctl stop docker.socket docker.service")
    assert checked(web).health == "healthy"
    web.run("sudo systemctl start docker.socket docker.service && sudo docker start shop")


def test_a_container_that_crashes_makes_the_machine_unhealthy_until_it_recovers(web: Tour) -> None:
    web.run("touch crash")
    wait_until(lambda: web.status()["health"]["reasons"])
    present = checked(web)
    assert (present.health, present.problem) == ("unhealthy", "container shop keeps restarting")
    web.run("rm crash")
    wait_until(lambda: not web.status()["health"]["reasons"])
    assert checked(web).health == "healthy"


def test_only_a_poweroff_is_reported_as_a_shutdown(web: Tour) -> None:
    web.run("sudo systemctl mask --now proa-update.timer")  # a check would hide a wrong report
    before = stored(web)
    actions.reboot_into(web, "1.0.0")
    assert stored(web) == before

    shut_down(web, "poweroff")
    after = stored(web)
    assert (after.off, after.health, after.trust) == (1, "", "signed")
    assert after.number > before.number


def test_a_server_that_does_not_answer_delays_a_shutdown_by_seconds(web: Tour) -> None:
    power_on(web)
    web.run("sudo proactl update")
    chain = ("chain output {", "type filter hook output priority 0")
    rules = ("table inet cut {", *chain, f"tcp dport {web.server_port} drop", "}", "}")
    web.current()[1].run("sudo nft -f -", stdin="\n".join(rules).encode())
    shut_down(web, "halt")
    assert stored(web).off == 0

    power_on(web)
    log = web.run("sudo journalctl --boot=-1 --unit=proa-leaving --output=short-unix")
    print(log)
    began, ended = (
        next(float(line.split()[0]) for line in log.splitlines() if f": {word} " in line)
        for word in ("Stopping", "Stopped")
    )
    assert 3 <= ended - began <= 15
