"""Leaks and a runaway build in QEMU, beside a database under writes and a larger application."""

import contextlib
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.services import images, ledger
from proa.lab.services.inbox import Inbox
from proa.lab.tours import actions, tour
from proa.testbed import process
from proa.testbed.machines import machine, qemu, qmp
from proa.testbed.machines.shell import ShellError

pytestmark = pytest.mark.machine

MEMORY_MIB = 1024
SLOWEST_SECONDS = 60
# dd keeps its buffer while nothing reads the pipe.
HOLD = "dd if=/dev/zero bs={}M count=1 2>/dev/null | sleep 9999"
ONE_PROCESS = "tail /dev/zero"
MANY_PROCESSES = f"while true; do {HOLD.format(8)} & sleep 0.05; done"
SERVE = "exec httpd -f -p 8080 -h /www"
STARTS = "sudo docker inspect -f {{.State.StartedAt}}{{.State.OOMKilled}} "
BYSTANDERS = "shop-web-1 shop-db-1 big-web-1 proa-proxy"


def write_project(stage, name, services, dockerfile="", **keys):
    directory = stage.site.home / name
    directory.mkdir(exist_ok=True)
    (directory / "compose.yaml").write_text(json.dumps({"services": services, **keys}))
    (directory / "Dockerfile").write_text(dockerfile)
    return directory


def deploy(stage, name, services, *options, **keys):
    stage.site.proa("deploy", write_project(stage, name, services, **keys), "web-1", *options)


def output_of_deployment(stage, directory):
    log = directory.with_suffix(".log")
    log.unlink(missing_ok=True)
    deployment = stage.site.start("deploy", directory, "web-1", "--no-domain", log=log)
    wait_for(lambda: not process.is_running(deployment), 900)
    return log.read_text()


def forward(stage, guest_port):
    guest, _ = stage.current()
    port = machine.free_port()
    rule = f"hostfwd_add tcp:127.0.0.1:{port}-:{guest_port}"
    assert not qmp.monitor(guest.directory / qemu.QMP, rule)
    return port


def wait_for(condition, seconds=300):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(3)
    return result


@pytest.fixture(scope="module")
def lab():
    with (
        pytest.MonkeyPatch.context() as patch,
        Inbox() as inbox,
        tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage,
    ):
        patch.setattr(actions, "MEMORY_MIB", MEMORY_MIB)
        stage.site = replace(stage.site, variables={"PROA_WEBHOOK": inbox.url})
        releases.make_keys(stage.site)
        actions.serve_first(stage)
        actions.boot_first(stage)
        _, shell = stage.current()
        archive = images.archive(stage.site.cache, images.HELLO, print).read_bytes()
        shell.run(f"sudo {images.HELLO.import_command('hello')}", stdin=archive, timeout=600)
        shop = ledger.compose("postgresql", ledger.on_machine(shell, stage.site.cache))
        yield populated(stage, inbox, shop)


def populated(stage, inbox, shop):
    stage.run("sudo systemctl start proa-update.service")
    stage.site.proa("machines", "approve", "web-1")
    shop["services"]["leak"] = {"image": "hello", "command": "sleep 9999"}
    deploy(stage, "shop", shop.pop("services"), "--domain=http://shop.test=web:8080", **shop)
    # Left to itself, the kernel would kill this process, which is the largest.
    big = {"image": "hello", "command": ["sh", "-c", f"{HOLD.format(200)} & {SERVE}"]}
    deploy(stage, "big", {"web": big}, "--no-domain")
    endpoint = ledger.Endpoint("shop.test", forward(stage, 80), tls=False)
    return SimpleNamespace(stage=stage, inbox=inbox, shop=endpoint)


def upkeep(stage):
    """Do now what the machine does each minute."""
    stage.run("sudo systemctl start --wait proa-upkeep.service")


def hear(lab, text, state="firing"):
    """Wait for a message, and return the name of its problem."""
    began = time.monotonic()
    found = wait_for(
        lambda: [m for m in lab.inbox.messages if text in m["text"] and m["state"] == state], 600
    )
    print(f"after {time.monotonic() - began:.0f} s: {found[0]['text']}")
    return found[0]["problem"]


@contextlib.contextmanager
def unharmed(lab):
    """Write through the proxy and log in all the time. Nothing may fail, restart or get lost."""
    stage = lab.stage
    guest, _ = stage.current()
    before = stage.run(STARTS + BYSTANDERS)
    logins, failures, has_ended = [], [], threading.Event()

    def log_in():
        while not has_ended.wait(5 if logins else 0):
            began = time.monotonic()
            try:
                with guest.shell(stage.site.ssh_key) as shell:
                    shell.connect_timeout = SLOWEST_SECONDS  # the default suits only a boot
                    shell.run("true")
            except ShellError as error:
                failures.append(error)
            logins.append(time.monotonic() - began)

    visitor = threading.Thread(target=log_in)
    with ledger.Writer(lab.shop, threads=1, pause=1) as writer:
        visitor.start()
        try:
            yield
        finally:
            has_ended.set()
            visitor.join()
    print(f"{writer}; the slowest of {len(logins)} logins took {max(logins):.1f} s")
    assert (writer.failures, failures) == ([], [])
    assert max(writer.slowest, *logins) < SLOWEST_SECONDS
    assert stage.run(STARTS + BYSTANDERS) == before
    assert writer.ids() <= ledger.Client(lab.shop).entries()


def test_the_system_outranks_containers(lab):
    upkeep(lab.stage)

    def priority(pattern):
        return int(lab.stage.run(f"cat /proc/$(pgrep -of '{pattern}')/oom_score_adj"))

    for vital in ("dockerd", "containerd", "containerd-shim-runc-v2", "caddy", "systemd-journald"):
        assert priority(f"^[^ ]*{vital}( |$)") <= -900, vital
    login = int(lab.stage.run("cat /proc/self/oom_score_adj"))
    assert -1000 < login < priority("^sleep 9999") < 0


@pytest.mark.parametrize(
    "writer", ["systemd-run --wait --pipe", "docker run --rm -v /var/tmp:/var/tmp hello"]
)
def test_writing_more_than_the_memory_holds_kills_nothing(lab, writer):
    kills = "grep oom_kill /proc/vmstat"
    before = lab.stage.run(kills)
    with unharmed(lab):
        write = f"dd if=/dev/zero of=/var/tmp/large bs=1M count={MEMORY_MIB}"
        lab.stage.run(f"sudo {writer} {write} && sudo rm /var/tmp/large", timeout=900)
    assert lab.stage.run(kills) == before


def test_a_child_that_leaks_dies_alone_and_the_owner_hears_of_it(lab):
    upkeep(lab.stage)
    with unharmed(lab):
        status = lab.stage.run(f"sudo docker exec shop-leak-1 {ONE_PROCESS}; echo $?")
    assert status == "137"
    hear(lab, ": leak was killed for lack of memory")
    assert "leak was killed for lack of memory" in lab.stage.site.proa("apps", "history", "shop")
    assert "leak was killed for lack of memory" in lab.stage.site.proa("why", "web-1")
    assert "leak was killed for lack of memory" in lab.stage.site.proa("apps", "--on", "web-1")


def test_a_leak_in_many_small_processes_costs_only_its_container(lab):
    stage = lab.stage
    upkeep(stage)
    with unharmed(lab):
        leak = f"sudo docker exec shop-leak-1 sh -c '{MANY_PROCESSES}' >/dev/null 2>&1; echo $?"
        assert stage.run(leak, timeout=600) == "137"


def test_a_container_that_leaks_from_its_start_dies_as_a_whole(lab):
    upkeep(lab.stage)
    lab.stage.run("sudo systemctl stop proa-upkeep.timer")
    with unharmed(lab):
        run = f"sudo docker run --rm --network=none hello sh -c '{MANY_PROCESSES}'; echo $?"
        assert lab.stage.run(run).endswith("137")
    lab.stage.run("sudo systemctl start proa-upkeep.timer")


def test_a_runaway_build_fails_its_deployment(lab):
    upkeep(lab.stage)
    dockerfile = f"FROM hello\nRUN {MANY_PROCESSES}\n"
    project = write_project(lab.stage, "big", {"web": {"build": "."}}, dockerfile)
    with unharmed(lab):
        output = output_of_deployment(lab.stage, project)
    assert "cannot build web: out of memory" in output


def test_the_owners_limit_wins_and_a_deployment_names_it(lab):
    web = {"image": "hello", "command": ONE_PROCESS, "mem_limit": "20m"}
    output = output_of_deployment(lab.stage, write_project(lab.stage, "small", {"web": web}))
    assert "it was killed for lack of memory" in output
    own = lab.stage.run("sudo docker run -d --name own -m 900m --oom-score-adj 7 hello")
    upkeep(lab.stage)
    group = f"/sys/fs/cgroup/system.slice/docker-{own}.scope"
    shown = lab.stage.run(f"cat {group}/memory.max /proc/$(cat {group}/cgroup.procs)/oom_score_adj")
    assert shown.split() == [str(900 << 20), "7"]


def test_a_runaway_command_dies_and_its_login_survives(lab):
    upkeep(lab.stage)
    with unharmed(lab):
        assert lab.stage.run(f"{ONE_PROCESS}; echo $?").endswith("137")


def test_a_leak_and_a_runaway_build_leave_another_deployment_alone(lab):
    stage = lab.stage
    web = {"image": "hello", "healthcheck": {"test": "ls /ready", "interval": "20s"}}
    project = {
        "services": {"web": {"build": {"dockerfile_inline": f"FROM hello\nRUN {ONE_PROCESS}"}}}
    }
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(deploy, stage, "slow", {"web": web}, "--no-domain", "--timeout=15m")
        wait_for(lambda: stage.run("sudo docker ps -q -f name=slow-web-1"))
        try:
            upkeep(stage)
            stage.run(f"sudo docker exec big-web-1 {ONE_PROCESS}", check=False)
            build = (
                f"printf %s '{json.dumps(project)}' | sudo docker compose -p own -f - build 2>&1"
            )
            assert "exit code: 137" in stage.run(build, check=False)
            hear(lab, "big has run out of memory on web-1: web was killed for lack of memory")
            assert not slow.done()
        finally:
            stage.run("sudo docker exec slow-web-1 touch /ready")
        slow.result()


def test_other_victims_are_named_and_all_problems_end(lab):
    stage = lab.stage
    stage.run(f"sudo docker run --rm --name lone -m 20m hello {ONE_PROCESS}", check=False)
    stage.run(f"sudo systemd-run --collect --unit=hog -p MemoryMax=20M {ONE_PROCESS}")
    problems = {
        hear(lab, "container lone was killed for lack of memory"),
        hear(lab, ": leak was killed for lack of memory"),
    }
    wait_for(lambda: "hog.service was killed" in stage.site.proa("why", "web-1"))

    # An hour passes.
    stage.run("sudo systemctl stop systemd-timesyncd && sudo date -s '+61 minutes'")
    wait_for(
        lambda: problems <= {m["problem"] for m in lab.inbox.messages if m["state"] == "resolved"},
        600,
    )
