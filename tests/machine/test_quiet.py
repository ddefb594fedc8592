"""A quiet update replaces systemd, glibc and runc while a container writes to its database."""

from __future__ import annotations

import base64
import json
import threading
import time
import urllib.request
from collections.abc import Iterator

import pytest
from benchmarks import pairs

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.testbed import site, up
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Firmware
from support import effort

pytestmark = pytest.mark.machine

OLD, NEW = "1.0.0", "1.1.0"

# Makes an image from the machine's own etcd, with the libraries that it needs.
IMAGE = """
sudo systemctl enable --now docker
files=$(ldd /usr/bin/etcd | grep -o '/[^ ]*')
tar -C / -ch usr/bin/etcd $files | sudo docker import - database
"""
UNIT = """\
[Unit]
Requires=docker.service
After=docker.service
[Service]
ExecStartPre=-/usr/bin/docker rm --force database
ExecStart=/usr/bin/docker run --name database --publish 8080:2379 --volume database:/data \\
  database /usr/bin/etcd --data-dir=/data \\
  --listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://127.0.0.1:2379
ExecStop=/usr/bin/docker stop database
[Install]
WantedBy=multi-user.target
"""


class Writer(threading.Thread):
    """Writes numbers to the database until it is stopped, and counts those that were accepted."""

    def __init__(self, port: int) -> None:
        super().__init__(daemon=True)
        self.url = f"http://127.0.0.1:{port}/v3/kv"
        self.accepted = 0
        self.longest_pause = 0.0
        self.ended = threading.Event()

    def run(self) -> None:
        last = time.monotonic()
        while not self.ended.wait(0.02):
            try:
                self.ask("put", key=_encoded(f"number/{self.accepted}"), value="")
            except OSError:
                continue
            self.accepted += 1
            now = time.monotonic()
            self.longest_pause = max(self.longest_pause, now - last)
            last = now

    def ask(self, method: str, **fields: object) -> dict[str, object]:
        request = urllib.request.Request(f"{self.url}/{method}", json.dumps(fields).encode())
        with urllib.request.urlopen(request, timeout=2) as reply:
            answer: dict[str, object] = json.load(reply)
        return answer

    def stored(self) -> int:
        """Return how many numbers the database has. Wait until it has started."""
        keys = {"key": _encoded("number/"), "range_end": _encoded("number0")}
        end = time.monotonic() + 60
        while True:
            try:
                return int(str(self.ask("range", **keys, count_only=True).get("count", 0)))
            except OSError:
                if time.monotonic() > end:
                    raise
                time.sleep(0.5)


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@pytest.fixture(scope="module")
def published() -> Iterator[Tour]:
    """Publish two releases that have the same kernel and different packages."""
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        maker = pairs.Maker(paths.cache_dir() / "bench", print)
        for kind, version in zip(pairs.PAIRS["quiet"], (OLD, NEW), strict=True):
            maker.build(kind, version, stage.site.root, stage.site.release(version))
            up.publish(stage.site, version, channel=None, deltas=0)
        stage.server_port = site.server_port()
        log = stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        yield stage


@pytest.fixture(params=effort.in_turn(Firmware.UEFI, Firmware.BIOS))
def stage(published: Tour, request: pytest.FixtureRequest) -> Iterator[Tour]:
    """Start a machine with a database in a container, which a systemd unit runs."""
    published.site.proa("channel", "set", up.CHANNEL, OLD)
    actions.boot_new(published, request.param.value, request.param)
    guest, remote = published.current()
    remote.run(IMAGE, timeout=600)
    remote.run("sudo tee /etc/systemd/system/database.service", stdin=UNIT.encode())
    remote.run("sudo systemctl enable --now database.service")
    yield published
    remote.close()
    guest.remove()


def test_a_busy_database_loses_nothing(stage: Tour) -> None:
    guest, remote = stage.current()
    versions = "systemctl --version | head -1; runc --version | head -1; ldd --version | head -1"
    started = "sudo docker inspect -f '{{.State.StartedAt}}' database"
    old_versions = stage.run(versions).splitlines()
    writer = Writer(guest.record.application_port)
    assert writer.stored() == 0
    before = (machine.boot_id(remote), stage.run(started))

    writer.start()
    stage.site.proa("channel", "set", up.CHANNEL, NEW)
    actions.allow_quiet_updates(remote)
    # The writer fills an emulated processor. With its usual share, the updater needs half an hour.
    stage.run("sudo systemctl set-property --runtime proa-update CPUWeight=100")
    stage.run(f"{actions.STOP_TIMER} sudo systemctl start proa-update", timeout=1800)
    up.wait_for_health_check(guest, remote, version=NEW)
    writer.ended.set()
    writer.join()

    new_versions = stage.run(versions).splitlines()
    changes = list(zip(old_versions, new_versions, strict=True))
    print(*map(" → ".join, changes), sep="\n")
    print(f"{writer.accepted} transactions; longest pause {writer.longest_pause:.1f} s")
    assert (machine.boot_id(remote), stage.run(started)) == before
    assert all(old != new for old, new in changes)
    assert writer.accepted > 100
    assert writer.stored() >= writer.accepted
    assert stage.status()["condition"] == "committed"

    actions.reboot_into(stage, NEW)
    assert writer.stored() >= writer.accepted
