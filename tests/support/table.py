"""A machine in systemd-nspawn that carries cells of the table of verdicts."""

import contextlib
import io
import itertools
import json
import re
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass, field

from proa.lab.tours import actions, tour
from proa.testbed import site
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import ShellError
from proa.wire import findings, health
from proa.wire.findings import Kind
from proa.wire.health import Change
from support.workloads import FUNCTIONS, PROGRAM, WAYS

EXTENSIONS = ("compose", "podman")

# What an instance does, and with which versions.
COLUMNS = {
    "dies": "dies 1.1.0",
    "deaf": "deaf 1.1.0",
    "broken": "dies .",
    "slow": "slow 1.1.0",
    "stopped": "works",
    "replaced": "works",
}

SETUP = """
tar -xOf /tmp/image.tar bin/busybox >/srv/t/busybox
chmod +x /srv/t/busybox
docker import /tmp/image.tar hello
cp /usr/lib/os-release /srv/t
echo 'r /srv/t/os-release' >/etc/tmpfiles.d/t.conf
echo 'C+ /srv/t/os-release - - - - /usr/lib/os-release' >>/etc/tmpfiles.d/t.conf
echo HEALTH_TIMEOUT=150 >>/etc/proa/update.conf
loginctl enable-linger core
as_user mkdir -p /home/core/.config/systemd/user
"""
SETUP_OF_EXTENSIONS = """
proactl extension enable compose
proactl extension enable podman
podman import /tmp/image.tar localhost/hello
as_user podman import /tmp/image.tar localhost/hello
"""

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
    """A machine with some rows and columns of the table."""

    stage: tour.Tour
    rows: tuple[str, ...]
    columns: tuple[str, ...] = tuple(COLUMNS)
    failing_ports: Iterator[int] = field(default_factory=lambda: itertools.count(9000))

    def boot(self, version):
        """Start the update server and the machine, and an instance for each cell."""
        stage = self.stage
        stage.server_port = site.server_port()
        log = stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        actions.boot_new(stage, "web-1", Firmware.BIOS, version)
        stage.run(actions.STOP_TIMER)
        stage.shell.run("cat >/tmp/image.tar", stdin=image(stage))
        stage.shell.run("sudo install -Dm644 /dev/stdin /srv/t/app", stdin=PROGRAM.encode())
        self.root(SETUP)
        if any(WAYS[row].needs_extension for row in self.rows):
            self.root(SETUP_OF_EXTENSIONS)
        for column in self.columns:
            for row in self.rows:
                self.behave(row, column, COLUMNS[column])
                self.act("start", row, column)
        self.root(NOISE)
        self.wait_for(*(column for column in self.columns if column != "broken"))

    def root(self, script):
        return self.stage.shell.run("sudo sh", stdin=(FUNCTIONS + script).encode(), timeout=900)

    def port(self, row, column):
        return 8000 + 10 * list(WAYS).index(row) + list(COLUMNS).index(column)

    def behave(self, row, column, behaviour):
        """Decide what an instance does from its next start."""
        self.root(f"echo {behaviour} >/srv/t/{row}-{column}\n")

    def act(self, action, row, column, port=None):
        """Start or stop an instance."""
        name = f"{row}-{column}"
        port = port or self.port(row, column)
        app = f"/srv/t/busybox sh /srv/t/app {name} {port}"
        self.root(f"name={name} port={port} app='{app}'\n{getattr(WAYS[row], action)}\n")

    def work(self, *, stop, replace):
        """Stop one instance in each row, replace one with a broken one, and add a broken one."""
        for row in self.rows:
            for column in (replace, f"after-{replace}"):
                self.behave(row, column, "works")
                self.act("start", row, column, next(self.failing_ports))
            # Last, because applying a document starts all declared containers.
            self.act("stop", row, stop)

    def answering(self, column):
        """Return the rows whose instance answers."""
        ask = "curl -fsm 5 -o /dev/null http://127.0.0.1:{}/app && echo {}"
        commands = (ask.format(self.port(row, column), row) for row in self.rows)
        return tuple(self.stage.run("; ".join(commands), check=False).split())

    def wait_until(self, is_true, what):
        guest, shell = self.stage.current()
        return guest.wait_until(shell, lambda _: is_true() or None, what=what, timeout=600, pause=2)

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

    def baseline(self):
        return findings.load(self.state()["baseline"]["condition"])

    def worse_than(self, baseline):
        """Return what one look finds worse than at the commit."""
        regressions = health.worse(baseline, self.condition(), Change.TIME)
        return {part: finding for part, finding in regressions.items() if finding.is_down}

    def update(self, *options):
        """Stage the newest version and reboot. Return the ID of the boot that has ended."""
        self.stage.run(f"{actions.STOP_TIMER} sudo proactl update {' '.join(options)}")
        old = actions.reboot(self.stage)
        self.wait_until(lambda: old not in machine.boot_id(self.stage.shell), "reboot")
        return old

    def cells(self, parts, before):
        """Return the row and the column of each part, or the part itself if it has none."""
        return {self._cell(part, before) if part in before else part for part in parts}

    def _cell(self, part, before):
        owner = before[part].parent if Kind.of(part).is_port else part
        ports = [port for port, finding in before.items() if finding.parent == owner]
        for row, column in itertools.product(self.rows, self.columns):
            is_named = re.fullmatch(WAYS[row].part.replace("NAME", f"{row}-{column}"), owner)
            listens = any(f" {self.port(row, column)}/" in port for port in ports)
            if is_named and (listens or column in owner):
                return row, column
        return part

    def print_log(self):
        command = "sudo journalctl -n 40 -t proactl -t before-reboot"
        with contextlib.suppress(ShellError):  # the machine may be rolling back
            print(self.stage.run(command, check=False))


def image(stage):
    """Return the lab's image, with a shell for health checks."""
    content = io.BytesIO(actions.container_image(stage))
    with tarfile.open(fileobj=content, mode="a") as archive:
        link = tarfile.TarInfo("bin/sh")
        link.type, link.linkname = tarfile.SYMTYPE, "busybox"
        archive.addfile(link)
    return content.getvalue()
