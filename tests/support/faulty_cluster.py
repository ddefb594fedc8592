"""A cluster in systemd-nspawn, the faults that can happen to it, and a record of what it did."""

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

from proa.lab.tours.cluster import wait_for
from proa.testbed.machines.shell import ShellError

KEEP = 4
GROUP = "alpha"
# Each machine has small file systems of its own. Only the first one is ever filled.
_DISKS = {"root": "1200m", "root/boot": "300m", "root/var/lab": "1m", "root/srv/witness": "16m"}
_LOG = 'echo "$(date +%s.%N) {}" >> /srv/witness/log'
_TIMER = "[Timer]\nOnBootSec=15s\nOnUnitInactiveSec=30s\nRandomizedDelaySec=5s\nAccuracySec=1s\n"


class Event(NamedTuple):
    time: float
    machine: str
    kind: str
    detail: str = ""


def _script(path, text):
    return {"path": path, "permissions": "0755", "content": f"#!/bin/sh\n{text}\n"}


def _unit(name, *lines):
    return {"name": name, "command": "start", "content": "\n".join(("[Service]", *lines, ""))}


def _document(**keys):
    return f"#cloud-config\n{json.dumps(keys)}\n"


def cloud_config(server, join):
    """Return the cloud-config of all machines. They check for updates twice a minute."""
    witness = Path(__file__).with_name("witness.py").read_text()
    timer = {"name": "proa-update.timer", "drop_ins": [{"name": "often.conf", "content": _TIMER}]}
    return _document(
        proa={
            "cluster": {"join": join},
            "services": [{"name": "shop", "port": 80, "unit": "shop.service", "keep": KEEP}],
            "update": {"health_timeout": 120},
        },
        write_files=[
            {"path": "/opt/witness.py", "content": witness},
            _script("/etc/proa/pre-reboot.d/log", _LOG.format("planned")),
        ],
        coreos={
            "update": {"group": GROUP, "server": f"{server}/v1/update/"},
            "units": [_unit("shop.service", "ExecStart=python3 -I /opt/witness.py"), timer],
        },
    )


class Fleet:
    """Each fault is a context manager that ends the fault when its block ends."""

    def __init__(self, cluster, config):
        self.cluster, self._config = cluster, config
        self._numbers, self._addresses, self._events = itertools.count(1), {}, []

    @property
    def names(self):
        return list(self.cluster.machines)

    def root(self, name):
        return self.cluster.machines[name].directory / "root"

    def add(self):
        name = f"web-{next(self._numbers)}"
        self.cluster.add(name, self._config)
        directory = self.cluster.machines[name].directory
        self.root(name).rename(directory / "files")
        for path, size in _DISKS.items():
            (directory / path).mkdir(parents=True)
            options = f"size={size},mode=755"
            subprocess.run(
                ["mount", "-t", "tmpfs", "-o", options, name, directory / path], check=True
            )
        subprocess.run(["cp", "-aT", directory / "files", self.root(name)], check=True)
        self.cluster.start(name)
        self._addresses[name] = wait_for(self.cluster, name, "10.0.2.", "hostname -I").split()[0]

    def remove(self, name):
        self._cut(name)
        self._events += self._log(name)
        subprocess.run(["umount", "--lazy", self.root(name)], check=True)
        self.cluster.remove(name)

    def close(self):
        for name in self.names:
            self.remove(name)

    def events(self):
        """Return what has happened on all machines. They share the host's clock."""
        return sorted(itertools.chain(self._events, *map(self._log, self.names)))

    def _log(self, name):
        path = self.root(name) / "srv/witness/log"
        lines = path.read_text().splitlines() if path.exists() else ()
        return [Event(float(when), name, *rest) for when, *rest in map(str.split, lines)]

    def run(self, command, names=(), stdin=b""):
        """Repeat a command on one machine after another until it succeeds."""
        end, turns = time.monotonic() + 180, itertools.cycle(names or self.names)
        while True:
            try:
                return self.cluster.shells[next(turns)].run(command, stdin=stdin, timeout=40)
            except ShellError:
                if time.monotonic() > end:
                    raise
                time.sleep(1)

    def push(self, label, *, good):
        """Push a configuration. A bad one has a unit that fails."""
        files, units = [{"path": "/etc/configuration", "content": label}], []
        if not good:
            files.append(_script("/opt/bad", f"{_LOG.format(f'tried {label}')}; exit 1"))
            units.append(_unit("bad.service", "ExecStart=/opt/bad"))
        document = _document(write_files=files, coreos={"units": units})
        self.run(f"sudo proactl group push {GROUP} - -m {label}", stdin=document.encode())

    def _cut(self, name):
        self.cluster.cut_power(name)
        self._events.append(Event(time.time(), name, "cut"))

    @contextlib.contextmanager
    def power_cut(self, names):
        for name in names:
            self._cut(name)
        yield
        for name in names:
            self.cluster.start(name)

    @contextlib.contextmanager
    def partition(self, names):
        """Separate these machines from the others. The rules survive reboots."""
        others = ", ".join(self._addresses[name] for name in self.names if name not in names)
        chains = "".join(
            f"chain {hook} {{ type filter hook {hook} priority 0; ip {end} {{{others}}} drop; }}\n"
            for hook, end in (("input", "saddr"), ("output", "daddr"))
        )
        for name in names:
            self.run("sudo nft -f -", [name], f"table inet cut {{\n{chains}}}\n".encode())
        yield
        for name in names:
            self.run("sudo nft 'add table inet cut; delete table inet cut'", [name])

    @contextlib.contextmanager
    def full_disk(self, names):
        (root,) = map(self.root, names)
        assert root.is_mount() and shutil.disk_usage(root).total < 2 << 30
        with (root / "filler").open("wb") as file:
            while free := shutil.disk_usage(root).free:
                with contextlib.suppress(OSError):  # the machine has written something meanwhile
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), min(free, 1 << 24))
        yield
        (root / "filler").unlink()

    @contextlib.contextmanager
    def loss(self, names):
        """Lose a machine, and replace it as the manual says."""
        (name,) = names
        # No cluster of three members survives the loss of two.
        self.run("proactl cluster status | grep '3 members, healthy'")
        self.remove(name)
        yield
        self.run(f"sudo proactl cluster remove {name} 2>&1 | grep -E 'no longer|there is no'")
        self.add()
