"""Outages reach the update server with their causes, and hangs are cured, with the real timers.

The faults run side by side, because each takes minutes. The tests continue one another.
"""

import contextlib
import json
import time
from dataclasses import dataclass

import pytest

from proa.server.monitoring import workload
from proa.server.updates import machines
from proa.testbed import process
from proa.testbed.site import Site, server_port
from support import apps
from support.apps import ledgers

pytestmark = [pytest.mark.machine, pytest.mark.slow]

WEB = "web-1"
PROMPTLY = 180
"""A minute until the next run, three requests that time out, and a busy host."""
HEALTHY = ("healthy", "")
PGDATA = "/var/lib/docker/volumes/ledger_db/_data"

# After the crash, the recovery asks for a file from an archive, which answers when the test does.
_CRASH_DATABASE = f"""
cat >> {PGDATA}/postgresql.conf <<'END'
restore_command = 'until [ -e go-on ]; do sleep 1; done; false'
END
touch {PGDATA}/recovery.signal && chmod 666 {PGDATA}/recovery.signal
server=$(docker inspect --format '{{{{.State.Pid}}}}' ledger-db-1)
kill -HUP $server && sleep 2 && kill -KILL $(pgrep -P $server -f checkpointer)
"""


@dataclass
class Owner:
    """Has one machine, and sees it through the update server."""

    site: Site
    ledger: ledgers.Shop
    machine_id: str = ""

    def sudo(self, script):
        return self.ledger.sudo(script)

    def project(self, name, services):
        workstation = apps.Workstation(self.ledger.machines, self.ledger.lab.home / name)
        workstation.write(services)
        return workstation

    def reported(self):
        with self.site.fleet() as fleet:
            present = workload.present_health(fleet, self.machine_id)
        return {app.name: app for app in present.apps}

    def wait_for(self, seconds, **expected):
        """Wait until the server has shown each application with this health and problem."""
        began = time.monotonic()
        while expected:
            shown = {name: (app.health, app.problem) for name, app in self.reported().items()}
            waited = time.monotonic() - began
            for name in [name for name in expected if shown.get(name) == expected[name]]:
                print(f"after {waited:.0f} s: {name} {expected.pop(name)}")
            assert not expected or waited < seconds, f"{shown}, and not {expected}"
            time.sleep(2)

    def started(self, *containers):
        format_option = "--format '{{.State.StartedAt}}'"
        return self.sudo(f"docker inspect {format_option} {' '.join(containers)}").split()

    def incidents(self, name):
        revisions = json.loads(self.sudo(f"proactl apps history {name} --json"))
        return [(row["kind"], row["text"]) for entry in revisions for row in entry["incidents"]]


def down(problem):
    return "unhealthy", problem


@pytest.fixture(scope="module")
def owner(site, release, tmp_path_factory):
    home = tmp_path_factory.mktemp("workstation")
    port = server_port()
    with contextlib.ExitStack() as stack:
        server = site.serve(port=port, log=home / "server.log", die_with_parent=True)
        stack.callback(process.stop, server)
        lab = stack.enter_context(ledgers.running(site, release, home))
        update = {"group": "stable", "server": f"http://10.0.2.2:{port}/v1/update/"}
        lab.add(WEB, "xfs", config=f"coreos: {json.dumps({'update': update})}\n")
        apps.prepare(lab.machines, WEB)
        owner = Owner(site, ledgers.Shop(lab, WEB, "ledger", "postgresql"))
        owner.machine_id = owner.sudo("cat /etc/machine-id")
        owner.sudo("proactl update")
        with site.fleet() as fleet:
            machines.approve_machines(fleet, [owner.machine_id])
        project = owner.ledger.project()
        check = {"test": "pg_isready -U ledger", "interval": "5s"}
        project["services"]["db"]["healthcheck"] = check
        owner.ledger.send(project)
        for name in ("frozen", "crash"):
            web = apps.service(environment={"VERSION": name}, ports=["8080"])
            owner.project(name, {"web": web}).deploy(WEB, "--domain", f"{name}.localhost")
        check = {"test": "echo hunter2; test ! -e /dev/shm/sick", "interval": "5s"}
        worker = apps.service(healthcheck=check)
        owner.project("workers", {"sick": worker, "unused": worker}).deploy(WEB)
        owner.wait_for(PROMPTLY, ledger=HEALTHY, frozen=HEALTHY, crash=HEALTHY, workers=HEALTHY)
        yield owner
        print(owner.sudo("journalctl --no-pager -u 'proa-upkeep*' -u proa-update"))


def test_a_healthy_machine_logs_nothing(owner):
    owner.sudo("systemctl stop proa-coldplug.timer")  # the last step of the boot, after two minutes
    cursor = owner.sudo("journalctl -n0 --show-cursor").rpartition("cursor: ")[2]
    owner.sudo(
        "systemctl start --wait proa-upkeep; systemctl start --wait proa-upkeep@hung_services"
    )
    lines = owner.sudo(f"journalctl -q --after-cursor='{cursor}' _PID=1 + SYSLOG_IDENTIFIER=upkeep")
    assert [line for line in lines.splitlines() if "session" not in line.lower()] == []


def test_faults_are_named_and_hangs_are_cured_during_another_deployment(owner):
    job = apps.service(command=["sh", "-c", "until [ -e /flags/done ]; do sleep 1; done"])
    needs = {"migrate": {"condition": "service_completed_successfully"}}
    slow = owner.project("slow", {"migrate": job, "web": apps.service(depends_on=needs)})
    entry = owner.ledger.client.add()
    left_alone = ("ledger-db-1", "ledger-web-1", "workers-unused-1")
    hung = ("frozen-web-1", "workers-sick-1")
    starts = owner.started(*left_alone), owner.started(*hung)
    with slow.start("deploy", "compose.yaml", WEB, "--job-timeout", "20m") as deployment:
        try:
            assert any("running migrate" in line for line in deployment.stdout)
            owner.sudo(
                _CRASH_DATABASE + "docker kill --signal STOP frozen-web-1\n"
                "docker exec workers-sick-1 touch /dev/shm/sick; docker pause workers-unused-1\n"
                "echo crash > /srv/flags/crash\n"
                "kill -KILL $(docker inspect --format '{{.State.Pid}}' crash-web-1)"
            )
            owner.wait_for(
                PROMPTLY,
                frozen=down("https://frozen.localhost/ does not answer"),
                crash=down("web keeps crashing with status 1"),
                ledger=down("its database is down: db does not pass its health check"),
                workers=down("sick does not pass its health check"),
            )
            owner.wait_for(300, frozen=HEALTHY, workers=down("unused does not run"))
            assert not set(owner.started(*hung)) & set(starts[1])
            time.sleep(65)  # one more sample of the database
            assert "postgres: startup" in owner.sudo("docker top ledger-db-1")
            owner.sudo(f"touch {PGDATA}/go-on; rm /srv/flags/crash")
            owner.sudo("docker unpause workers-unused-1")
            owner.wait_for(PROMPTLY + 120, crash=HEALTHY, ledger=HEALTHY, workers=HEALTHY)
            assert deployment.poll() is None
        finally:
            owner.sudo("touch /srv/flags/done")
        output = deployment.stdout.read()
    assert deployment.returncode == 0, output
    assert owner.started(*left_alone) == starts[0]
    assert "database system was interrupted" in owner.sudo("docker logs ledger-db-1 2>&1")
    assert entry in owner.ledger.client.entries()

    restart = "web was suspended by a signal, so Proa restarted it"
    assert owner.incidents("frozen") == [
        ("up", "it works again"),
        ("hung", restart),
        ("down", "https://frozen.localhost/ does not answer"),
    ]
    assert restart in owner.ledger.proa("apps", "history", "frozen", "--on", WEB)
    assert "hung" not in dict(owner.incidents("ledger") + owner.incidents("crash"))
    reported = owner.reported()
    assert restart in repr(reported["frozen"].warnings) and "hunter2" not in repr(reported)


def test_the_proxy_and_docker_are_named_as_causes(owner):
    owner.sudo("docker stop proa-proxy; systemctl start proa-upkeep")
    owner.wait_for(PROMPTLY, frozen=down("the proxy does not run"))
    owner.sudo("systemctl stop docker.socket docker; systemctl start proa-upkeep")
    owner.wait_for(
        PROMPTLY, workers=down("Docker does not run"), frozen=down("the proxy does not run")
    )
    owner.sudo("systemctl start docker; docker start proa-proxy")
    owner.wait_for(PROMPTLY, frozen=HEALTHY, workers=HEALTHY, ledger=HEALTHY, crash=HEALTHY)


def test_a_suspended_proxy_is_restarted_and_a_suspended_docker_is_named(owner):
    owner.sudo("docker kill --signal STOP proa-proxy")
    owner.wait_for(PROMPTLY, crash=down("the proxy does not answer"))
    owner.wait_for(300, crash=HEALTHY, frozen=HEALTHY, ledger=HEALTHY)
    restart = "the proxy was suspended by a signal, so Proa restarted it"
    assert [text for kind, text in owner.incidents("crash") if kind == "hung"] == [restart]
    try:
        owner.sudo("kill -STOP $(cat /run/docker.pid)")
        owner.wait_for(PROMPTLY + 60, workers=down("Docker does not answer"))
    finally:
        owner.sudo("kill -CONT $(cat /run/docker.pid)")
    owner.wait_for(PROMPTLY, frozen=HEALTHY, workers=HEALTHY, ledger=HEALTHY, crash=HEALTHY)


def test_a_power_cut_is_followed_by_a_report_and_by_no_alarm(owner):
    def has_reported():
        saved = owner.sudo("cat /run/proa/observation.json 2> /dev/null || true")
        return '"delivered"' in saved and json.loads(saved)["delivered"]

    names = ("ledger", "frozen", "crash", "workers")
    history = [owner.incidents(name) for name in names]
    owner.ledger.lab.cut_power(WEB)
    began = time.monotonic()
    while not has_reported():
        assert time.monotonic() - began < 90
        time.sleep(2)
    print(f"the first report came {time.monotonic() - began:.0f} s after the boot's health check")
    owner.wait_for(PROMPTLY, **dict.fromkeys(names, HEALTHY))
    assert [owner.incidents(name) for name in names] == history
