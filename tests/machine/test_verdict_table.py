"""The table of verdicts: each way to run a program, in each situation of an update.

One machine in systemd-nspawn carries all cells of some rows. It first tries a release that breaks
two instances in each row, and then one that breaks nothing while its owner keeps working.
"""

import io
import itertools
import json
import re
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from proa import paths
from proa.lab import releases, site, up
from proa.lab.machines import machine
from proa.lab.machines.qemu import Firmware
from proa.lab.tours import actions, tour
from proa.wire import findings, health
from proa.wire.findings import Kind
from proa.wire.health import Change
from support.workloads import FUNCTIONS, PROGRAM, WAYS

pytestmark = pytest.mark.machine

# What an instance does, and with which versions.
COLUMNS = {
    "dies": "dies 1.1.0",
    "deaf": "deaf 1.1.0",
    "broken": "dies .",
    "slow": "slow 1.1.0",
    "stopped": "works",
    "replaced": "works",
}
BATCHES = {
    "containers": ("always", "onfailure", "versioned", "script", "unnamed"),
    "units": ("attached", "declared", "service", "transient", "user"),
    "extensions": ("compose", "podman", "quadlet", "rootless"),
}

# None of these may count against a version, or after its commit.
NOISE = r"""
b=/srv/t/busybox
docker run -d --name by-hand -p 7001:80 $mounts hello $b httpd -f -p 80
docker run -d --name entered --restart=always --stop-signal=KILL $mounts hello $b sleep 9999
docker exec -d entered $b httpd -f -p 7002
systemd-run --unit=by-hand $b httpd -f -p 7003
$b httpd -p 7004
name=random; unit "ExecStart=sh -c 'exec $b httpd -f -p \$\$(shuf -n1 -i 20000-29999)'"; restart
name=periodic
unit "ExecStart=sh -c 'while :; do timeout 10 $b httpd -f -p 7005; sleep 10; done'"; restart
name=runner; unit Restart=always RestartSec=1 \
    "ExecStart=sh -c 'if [ -e /run/jobs ]; then sleep 1; else sleep infinity; fi'"; restart
docker run -d --name runner --restart=always --stop-signal=KILL $mounts hello \
    /bin/sh -c "until [ -e /srv/t/jobs ]; do $b sleep 1; done; $b sleep 1"
printf '[Service]\nType=oneshot\nExecStart=false\n' >/etc/systemd/system/backup.service
printf '[Timer]\nOnActiveSec=1d\n[Install]\nWantedBy=timers.target\n' \
    >/etc/systemd/system/backup.timer
systemctl enable --now backup.timer; systemctl start backup || true
"""


@dataclass
class Table:
    """A machine with some rows of the table."""

    stage: tour.Tour
    rows: tuple[str, ...]
    free_ports: Iterator[int] = field(default_factory=lambda: itertools.count(9000))

    def root(self, script):
        return self.stage.shell.run("sudo sh", stdin=(FUNCTIONS + script).encode(), timeout=900)

    def port(self, row, column):
        return 8000 + 10 * list(WAYS).index(row) + list(COLUMNS).index(column)

    def command(self, action, row, column, port=None):
        name, port = f"{row}-{column}", port or self.port(row, column)
        app = f"/srv/t/busybox sh /srv/t/app {name} {port}"
        return f"name={name} port={port} app='{app}'\n{getattr(WAYS[row], action)}\n"

    def answering(self, column):
        """Return the rows whose instance answers."""
        ask = "curl -fsm 5 -o /dev/null http://127.0.0.1:{}/app && echo {}"
        commands = (ask.format(self.port(row, column), row) for row in self.rows)
        return tuple(self.stage.run("; ".join(commands), check=False).split())

    def wait_until(self, is_true, what):
        guest, shell = self.stage.current()
        return guest.wait_until(shell, lambda _: is_true() or None, what=what, timeout=600)

    def wait_for(self, *columns):
        for column in columns:
            self.wait_until(lambda c=column: self.answering(c) == self.rows, f"column {column}")

    def state(self):
        text = self.stage.run("sudo cat /var/lib/proa/update/state.json", timeout=20)
        return json.loads(text[text.index("{") :])  # a login during the boot prints a notice

    def condition(self):
        program = (
            "from proa.machine.health import observe; from proa.machine.system.machine import *;"
            "from proa.wire import findings; print(findings.dump(observe.condition(System())))"
        )
        return findings.load(self.root(f"python3 -c '{program}'"))

    def update(self, *options):
        self.stage.run(f"{actions.STOP_TIMER} sudo proactl update {' '.join(options)}")
        old = actions.reboot(self.stage)
        self.wait_until(lambda: old not in machine.boot_id(self.stage.shell), "the reboot")
        return old


def image(stage):
    """Return the lab's image, with a shell for health checks."""
    content = io.BytesIO(actions.container_image(stage))
    with tarfile.open(fileobj=content, mode="a") as archive:
        link = tarfile.TarInfo("bin/sh")
        link.type, link.linkname = tarfile.SYMTYPE, "busybox"
        archive.addfile(link)
    return content.getvalue()


@pytest.fixture(scope="module", params=BATCHES)
def table(request):
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        for version in ("1.0.0", "1.1.0"):
            recipe = actions.recipe(version)
            releases.provide(stage.site, version, print, recipe, ["compose", "podman"])
            up.publish(stage.site, version, deltas=0)
        stage.server_port, log = site.server_port(), stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        actions.boot_new(stage, "web-1", Firmware.BIOS)
        stage.run(actions.STOP_TIMER)
        table = Table(stage, BATCHES[request.param])
        fill(table)
        yield table


def fill(table):
    stage = table.stage
    stage.shell.run("cat >/tmp/image.tar", stdin=image(stage))
    stage.shell.run("sudo install -Dm644 /dev/stdin /srv/t/app", stdin=PROGRAM.encode())
    table.root(
        "tar -xOf /tmp/image.tar bin/busybox >/srv/t/busybox; chmod +x /srv/t/busybox\n"
        "cp /usr/lib/os-release /srv/t; docker import /tmp/image.tar hello\n"
        "echo 'C+ /srv/t/os-release - - - - /usr/lib/os-release' >/etc/tmpfiles.d/t.conf\n"
        "sed -i '1i r /srv/t/os-release' /etc/tmpfiles.d/t.conf\n"
        "echo HEALTH_TIMEOUT=150 >>/etc/proa/update.conf; loginctl enable-linger core\n"
        "as_user mkdir -p /home/core/.config/systemd/user\n"
    )
    if any(WAYS[row].needs_extension for row in table.rows):
        table.root(
            "proactl extension enable compose; proactl extension enable podman\n"
            "podman import /tmp/image.tar localhost/hello\n"
            "as_user podman import /tmp/image.tar localhost/hello\n"
        )
    for row in table.rows:
        for column, behaviour in COLUMNS.items():
            table.root(f"echo {behaviour} >/srv/t/{row}-{column}\n")
            table.root(table.command("start", row, column))
    table.root(NOISE)
    table.wait_for("dies", "deaf", "slow", "stopped", "replaced")
    table.wait_until(lambda: has_settled(table), "the workload")


def has_settled(table):
    """Return whether no instance is starting, or between two of its first crashes."""
    condition = table.condition()
    ports = {finding.parent for part, finding in condition.items() if Kind.of(part).is_port}
    return not any(
        finding.is_up and "broken" in part and finding.age is not None and part not in ports
        for part, finding in condition.items()
    )


@pytest.fixture(autouse=True)
def _log(table):
    yield
    print(table.stage.run("sudo journalctl -b -n 20 -t proactl -t before-reboot", check=False))


def cells(table, parts, before):
    """Return the row and the column of each part, or the part itself if it has none."""

    def cell(part):
        owner = before[part].parent if Kind.of(part).is_port else part
        ports = [p for p, finding in before.items() if finding.parent == owner]
        for row in table.rows:
            for column in COLUMNS:
                is_named = re.fullmatch(WAYS[row].part.replace("NAME", f"{row}-{column}"), owner)
                listens = any(f" {table.port(row, column)}/" in port for port in ports)
                if is_named and (listens or column in owner):
                    return row, column
        return part

    return {cell(part) if part in before else part for part in parts}


def test_a_breaking_release_is_blamed_for_what_dies_or_does_not_listen_and_for_nothing_else(table):
    table.update()
    state = table.wait_until(lambda: (s := table.state())["after"] and s, "a failed trial")
    before, after = findings.load(state["before"]), findings.load(state["after"])
    judged = health.judge(before, after)
    print(json.dumps({"worse": judged.worse, "already": judged.already}, indent=1))
    broken = {(row, column) for row in table.rows for column in ("dies", "deaf")}
    assert cells(table, judged.worse, before) == broken


def test_the_rollback_brings_everything_back_and_the_log_begins_with_the_cause(table):
    assert "1.1.0" in actions.wait_for_commit(table.stage, "1.0.0", "")["failed"]
    table.wait_for("dies", "deaf", "slow", "stopped", "replaced")
    table.stage.run("while systemctl is-active --quiet proa-reboot; do sleep 0.5; done")
    assert table.stage.server_record()["verdict"]["verdict"] == "bad"
    log = table.stage.site.proa("machines", "--log", "web-1")
    assert "-dies has no database" in log.partition("End of the boot's log")[0]


def work(table, stopped, replaced):
    """Stop one instance in each row, replace one with a broken one, and add a broken one."""
    for row in table.rows:
        for column in (replaced, f"after-{replaced}"):
            table.root(f"echo works >/srv/t/{row}-{column}\n")
            table.root(table.command("start", row, column, next(table.free_ports)))
        # Last, because applying a document starts all declared containers.
        table.root(table.command("stop", row, stopped))


def test_a_good_release_is_committed_while_the_owner_stops_and_replaces_things(table):
    for row in table.rows:
        table.root(f"echo works | tee /srv/t/{row}-dies >/srv/t/{row}-deaf\n")
    # The trial lasts until the owner has finished.
    gate = "until [ -e /srv/t/gate ]; do sleep 1; done; exec /srv/t/busybox httpd -f -p 7010"
    table.root(f"touch /srv/t/gate; name=gate; unit \"ExecStart=sh -c '{gate}'\"; restart\n")
    table.root("sleep 2; rm /srv/t/gate; echo HEALTH_TIMEOUT=600 >>/etc/proa/update.conf\n")
    table.wait_until(lambda: has_settled(table), "the workload")
    old = table.update("--force")
    table.wait_for("stopped", "replaced")
    work(table, "stopped", "replaced")
    table.root("docker run --name typo hello /bin/sh -c 'exit 1' || true; systemd-run false\n")
    assert table.stage.status()["condition"] == "on trial"
    table.root("touch /srv/t/gate\n")
    status = actions.wait_for_commit(table.stage, "1.1.0", old)
    assert status["verdict"]["verdict"] == "good"
    for column in ("dies", "deaf", "slow"):
        assert table.answering(column) == table.rows
    assert table.answering("stopped") == ()


def test_after_the_commit_only_what_fails_by_itself_counts(table):
    good = findings.load(table.state()["baseline"]["condition"])
    work(table, "slow", "deaf")
    table.root("systemctl start backup || true; touch /run/jobs /srv/t/jobs\n")
    table.root("systemctl restart runner; sleep 15\n")

    def worse():
        found = health.worse(good, table.condition(), Change.TIME).items()
        return {part: finding for part, finding in found if finding.is_down}

    assert worse() == {}
    for row in table.rows:
        table.root(f"echo dies . >/srv/t/{row}-dies\n")
    # As a crash would: without a command to an engine or to systemd.
    table.root("kill -KILL $(grep -la 'app.[a-z]*-dies' /proc/*/cmdline | cut -d/ -f3) || true\n")
    # systemd forgets a unit with --collect when it fails, as if the owner had removed it.
    found, crashed = set(), {(row, "dies") for row in table.rows if row != "transient"}

    def all_are_found():
        found.update(cells(table, worse(), good))
        print(found)
        return found >= crashed

    table.wait_until(all_are_found, "the crashes")
    assert found == crashed
