"""Limits, priorities and the record of kills, on a directory that imitates /proc and /sys."""

import json
import random
import shutil
from dataclasses import replace

import pytest

from proa.machine.apps import incidents
from proa.machine.apps.store import App
from proa.machine.system import memory as kernel
from proa.machine.system.machine import Completed, System
from proa.machine.upkeep import kills, memory, memory_plan
from proa.machine.upkeep.memory_plan import Group, Memory
from support import effort

MIB = 1 << 20
# From Linux 6.12.
KILL = """\
6,{0},{2},-;oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),cpuset=x,mems_allowed=0,\
oom_memcg={3},task_memcg={3},task=dd,pid=1615,uid=0
3,{1},{2},-;Memory cgroup out of memory: Killed process 1615 (dd) total-vm:18688kB, \
anon-rss:9956kB, file-rss:1248kB, shmem-rss:0kB, UID:0 pgtables:56kB oom_score_adj:{4}
"""


class Machine:
    """A machine with 2,048 MiB. Each control group has one process."""

    def __init__(self, root):
        self.time = 1000.0
        self.containers = {}
        self.events = ""
        self.pids = {}
        self.limit_of_logins = "infinity"
        self.system = System(
            root=root,
            request=self._request,
            run=self._run,
            now=lambda: self.time,
        )
        for path in ("/run/docker.pid", "/run/proa/x", "/dev/kmsg", "/proc/sysrq-trigger"):
            self.write(path, "")
        self.write("/proc/uptime", "1000 0")
        self.leave(1000)

    def _run(self, command, *_):
        return Completed(0, self.limit_of_logins if "user.slice" in command else self.events)

    def _request(self, _socket, target, *_):
        found = self.containers.get(target.split("/")[2])
        if found and found["Name"] == "/starting":
            raise TimeoutError
        return (200, json.dumps(found).encode()) if found else (404, b"")

    def write(self, path, text):
        self.system.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.system.path(path).write_text(str(text))

    def leave(self, mib, swap=0, stalled=0):
        sizes = {"MemTotal": 2048, "MemAvailable": mib, "SwapFree": swap}
        self.write("/proc/meminfo", "".join(f"{k}:  {v << 10} kB\n" for k, v in sizes.items()))
        self.write("/proc/pressure/memory", f"some avg10={stalled} avg60={stalled} avg300=0")

    def use(self, group, mib, priority=0):
        pid = self.pids.setdefault(group, 100 + len(self.pids))
        top = f"/sys/fs/cgroup/{group}"
        self.write(f"{top}/cgroup.procs", f"{pid}\n")
        self.write(f"{top}/memory.current", (mib + 50) * MIB)
        self.write(
            f"{top}/memory.stat", f"active_file {50 * MIB}\ninactive_file 0\nslab_reclaimable 0"
        )
        self.write(f"/proc/{pid}/statm", "1 0")
        self.write(f"/proc/{pid}/oom_score_adj", priority)

    def start(self, name, mib, labels=None, **own):
        key = name.encode().hex().ljust(64, "0")
        settings = {"Memory": 0, "OomScoreAdj": 0, **own}
        self.containers[key] = {
            "Name": f"/{name}",
            "HostConfig": settings,
            "Config": {"Labels": labels},
        }
        group = f"system.slice/docker-{key}.scope"
        self.use(group, mib, settings["OomScoreAdj"])
        return group

    def settings(self, group):
        """Return the limit in MiB or None, the priority, and whether the group dies as a whole."""
        limit = self.system.text(f"/sys/fs/cgroup/{group}/memory.max", "max")
        return (
            None if limit == "max" else int(limit) // MIB,
            int(self.system.text(f"/proc/{self.pids[group]}/oom_score_adj")),
            self.system.text(f"/sys/fs/cgroup/{group}/memory.oom.group") == "1",
        )

    def kill(self, group, priority=0, uptime=990):
        log = self.system.path("/dev/kmsg").read_text()
        number = log.count("\n")
        self.write(
            "/dev/kmsg",
            log + KILL.format(number, number + 1, uptime * 10**6, f"/{group}", priority),
        )
        self.write("/proc/vmstat", "oom_kill 1")

    def wait(self, minutes=1):
        """Run the steps each minute, and return the machine's problem."""
        for _ in range(minutes):
            self.time += 60
            memory.run(self.system)
            kills.run(self.system)
        return kernel.problem(self.system)


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_containers_may_grow_into_what_is_available_unless_the_owner_decides(machine):
    machine.start("starting", 1)
    web = machine.start("web", 100)
    own = machine.start("own", 100, Memory=500 * MIB, OomScoreAdj=7)
    proxy = machine.start("proa-proxy", 20)
    drill = machine.start("drill", 30, OomScoreAdj=1000)
    machine.use("proabuilder.slice", 200)
    machine.wait()
    assert machine.settings(web) == (100 + 1000 + 30 + 200 - 256, -400, False)
    assert machine.settings(own) == (None, 7, False)
    assert machine.settings(proxy) == (None, -900, False)
    assert machine.settings(drill) == (None, 1000, False)

    kernel.release(machine.system)
    assert [machine.settings(group) for group in (web, own)] == [(None, 0, False), (None, 7, False)]


@pytest.mark.parametrize(("own", "limit"), [("infinity", 30 + 1000 - 256), ("1073741824", None)])
def test_logins_may_grow_into_what_is_available_unless_the_owner_decides(machine, own, limit):
    machine.limit_of_logins = own
    machine.use("user.slice", 30)
    machine.wait()
    assert machine.settings("user.slice")[0] == limit

    kernel.release(machine.system)
    assert machine.settings("user.slice")[0] is None


def test_an_installation_from_memory_may_use_all_of_it(machine):
    machine.write("/run/proa/memory/usr", "")
    machine.use("user.slice", 30)
    machine.wait()
    assert machine.settings("user.slice")[0] is None


def test_a_slow_leak_dies_before_a_larger_database(machine):
    database, web = machine.start("db", 900), machine.start("web", 50)
    for mib in range(50, 700, 50):
        machine.use(web, mib)
        machine.leave(850 - mib)
        machine.wait()
    assert machine.settings(web)[1:] == (300, True)
    assert machine.settings(database)[1:] == (-400, False)

    machine.leave(800)
    machine.wait()
    assert machine.settings(web)[1:] == (-400, False)


def test_a_container_that_has_run_into_its_limit_gets_no_more_and_dies_as_a_whole(machine):
    web = machine.start("web", 50)
    machine.wait()
    limit = machine.settings(web)[0]
    machine.use(web, limit - 5)
    machine.leave(261)
    machine.wait()
    assert machine.settings(web) == (limit, 300, True)


def test_no_container_is_marked_for_the_leak_of_a_service(machine):
    web = machine.start("web", 900)
    for mib in (50, 700):
        machine.use("system.slice/own.service", mib)
        machine.leave(850 - mib)
        machine.wait()
    assert machine.settings(web)[1:] == (-400, False)


@pytest.mark.parametrize(
    ("state", "expected"),
    [((100, 0, 60), "f"), ((100, 0, 5), ""), ((200, 0, 60), ""), ((100, 900, 60), "")],
    ids=["thrashing", "only-full", "a-containers-own-limit", "swapping"],
)
def test_only_a_machine_that_thrashes_calls_for_a_kill(machine, state, expected):
    machine.leave(*state)
    machine.wait()
    assert machine.system.text("/proc/sysrq-trigger") == expected


def test_an_installed_machine_keeps_its_limits_and_gets_the_report(machine):
    machine.write("/etc/proa/kept-defaults/memory", "")
    web = machine.start("web", 1500)
    machine.leave(100, stalled=60)
    assert machine.wait(5) == kills.SHORT
    assert machine.settings(web) == (None, 300, False)
    assert machine.system.text("/proc/sysrq-trigger") == ""


def test_a_machine_that_is_a_container_leaves_its_host_alone(machine):
    machine.write("/run/systemd/container", "systemd-nspawn")
    web = machine.start("web", 1500)
    machine.leave(100, stalled=60)
    machine.kill("system.slice/of-the-host.service")
    assert machine.wait(10) == ""
    assert machine.settings(web) == (None, 0, False)
    assert machine.system.text("/proc/sysrq-trigger") == ""


def test_a_shortage_counts_when_it_lasts_and_is_not_the_autopilots(machine):
    machine.leave(100)
    machine.use("proabuilder.slice", 500)
    assert machine.wait(10) == ""
    machine.use("proabuilder.slice", 0)
    assert machine.wait(4) == ""
    assert machine.wait() == kills.SHORT
    machine.leave(220)
    assert machine.wait() == kills.SHORT
    machine.leave(300)
    assert machine.wait() == ""


def test_each_kill_of_an_application_is_recorded_once(machine):
    machine.write("/var/lib/proa/apps/shop/state.json", "{}")
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.service": "web"}
    web = machine.start("shop-web-1", 100, labels)
    machine.kill(web)
    machine.kill(web)
    assert machine.wait(2) == ""
    shutil.rmtree(machine.system.run_dir)  # a quiet update
    machine.wait()
    recorded = incidents.read(App(machine.system, "shop"))
    assert [incident.text for incident in recorded] == ["web was killed for lack of memory"]


def test_other_victims_are_named_for_an_hour(machine):
    machine.kill("system.slice/old.service", uptime=0)
    machine.write("/proc/uptime", "4000 0")
    for group in (
        machine.start("dns", 9),
        "system.slice/own.service",
        "user.slice/session-1.scope",
    ):
        machine.kill(group)
    machine.kill("proa-build-abc", 1000)
    expected = (
        "container dns was killed for lack of memory; own.service was killed for lack of memory"
    )
    assert machine.wait(60) == expected
    assert machine.wait() == ""


def test_the_autopilot_is_named_when_it_is_killed_again(machine):
    for expected in ("", "the autopilot was killed for lack of memory"):
        machine.kill("proabuilder.slice/proa-autopilot.service", 1000)
        assert machine.wait(20) == expected


def test_programs_cannot_forge_a_kill():
    forged = KILL.format(1, 2, 5, "/system.slice/ssh.service", 0)
    assert len(kernel.parse(forged)) == 1
    assert kernel.parse(forged.replace("6,1,", "14,1,").replace("3,2,", "11,2,")) == []
    named = forged.replace("task=dd", "task=,task_memcg=/x,")
    assert [kill.group for kill in kernel.parse(named)] == ["/system.slice/ssh.service"]


def test_whichever_container_leaks_steadily_is_found():
    chance = random.Random(effort.SEED)
    for _ in range(effort.cases(50)):
        steady = [Group(str(n), chance.randint(10, 900) * MIB) for n in range(chance.randint(1, 6))]
        minutes, history = chance.randint(5, 100), {}
        for minute in range(minutes + 1):
            groups = [replace(g, used=g.used + chance.randint(-5, 5) * MIB) for g in steady]
            state = Memory(
                4096 * MIB, 0, groups=[*groups, Group("leak", 300 * MIB * minute // minutes)]
            )
            history = memory_plan.remember(state, history)
            assert all(memory_plan.limit(state, group) > group.used for group in state.groups)
        assert memory_plan.grower(state, history) == "leak"


def test_a_limit_is_released_although_docker_was_not_asked_in_the_last_minute(machine):
    web = machine.start("web", 100)
    machine.wait()
    machine.system.path("/run/docker.pid").unlink()  # a quiet update has stopped it
    machine.wait()
    kernel.release(machine.system)
    assert machine.settings(web) == (None, 0, False)
