"""Machines in systemd-nspawn, and a workstation that deploys a small application to them."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import yaml

from proa.lab.machines import cluster
from proa.lab.machines.cluster import Cluster
from proa.testbed.site import Site

HERE = Path(__file__).parent

# The image has only links, and its containers mount the machine's own /usr, which has Python.
_IMAGE = """\
mkdir -p image && cd image && ln -sfn usr/lib lib && ln -sfn usr/lib64 lib64 && ln -sfn usr/bin bin
tar -c . | sudo docker import - base
"""


def service(**keys: object) -> dict[str, object]:
    """Return a service that runs server.py."""
    volumes = ["/usr:/usr:ro", "./server.py:/server.py:ro", "/srv/flags:/flags:ro"]
    return {
        "image": "base",
        "command": "python3 /server.py",
        **keys,
        "volumes": [*volumes, *keys.get("volumes", ())],
    }


@dataclass
class Workstation:
    """Runs ``proa`` in the directory of a Compose project."""

    machines: Cluster
    directory: Path

    def write(self, services: dict[str, object], **sections: object) -> None:
        self.directory.mkdir(exist_ok=True)
        shutil.copy(HERE / "server.py", self.directory)
        document = {"services": services, **sections}
        (self.directory / "compose.yaml").write_text(yaml.safe_dump(document))

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            ["env", "--default-signal=INT", sys.executable, "-m", "proa.cli", *arguments],
            cwd=self.directory,
            env={**os.environ, "PROA_HOME": str(self.machines.site.home)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def proa(self, *arguments: str, status: int = 0) -> str:
        """Run a command, check its exit status, and return all that it has printed."""
        with self.start(*arguments) as process:
            output = process.communicate(timeout=600)[0]
        print(f"$ proa {' '.join(arguments)}\n{output}")
        assert process.returncode == status, output
        return output

    def deploy(self, *arguments: str, status: int = 0) -> str:
        return self.proa("deploy", "compose.yaml", *arguments, status=status)

    def run(self, name: str, command: str, *, check: bool = True) -> str:
        return self.machines.run(name, command, check=check, timeout=300)

    def get(self, name: str, domain: str, path: str = "/") -> str:
        """Return the answer of a machine's proxy."""
        return self.run(name, f"curl -sSfk --connect-to ::127.0.0.1: https://{domain}{path}")

    @contextlib.contextmanager
    def visitors(self, name: str, domain: str) -> Iterator[dict]:
        """Send requests to a machine meanwhile. Afterwards, the result has client.py's output."""
        shell = self.machines.shells[name]
        shell.run("cat > client.py", stdin=(HERE / "client.py").read_bytes())
        command = [*shell._ssh(), "--", f"python3 client.py {domain}"]
        directory = self.machines.machines[name].directory
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        result = {}
        with subprocess.Popen(command, cwd=directory, **pipes) as client:
            assert client.stdout.readline() == b"started\n"
            try:
                yield result
            finally:
                result.update(json.loads(client.communicate(timeout=400)[0]))
                print(result)


def wait_for_boot(machines: Cluster, name: str) -> None:
    """Wait until a machine has judged its boot."""
    state = "systemctl show --value --property=ActiveState proa-health"
    machines.machines[name].wait_until(
        machines.shells[name],
        lambda shell: shell.run(state) in ("active", "failed") or None,
        what="end of the health check",
        timeout=600,
    )


def prepare(machines: Cluster, name: str) -> None:
    """Wait for a machine, and give it the image `base`."""
    wait_for_boot(machines, name)
    machines.run(name, _IMAGE, timeout=300)


@contextlib.contextmanager
def running(site: Site, release: Path, names: Sequence[str]) -> Iterator[Cluster]:
    """Yield machines that have booted."""
    machines = cluster.create(site, release)
    try:
        for name in names:
            machines.add(name, "#cloud-config\n")
            machines.start(name)
        for name in names:
            prepare(machines, name)
        yield machines
    finally:
        machines.stop()
