"""The tour of reboots: five machines update one after another while their service goes on."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from proa.lab import releases
from proa.lab.machines.cluster import Cluster
from proa.lab.services import poller
from proa.lab.tours import cluster
from proa.lab.tours.actions import (
    HEALTH_TIMEOUT,
    PAGE,
    boot_new,
    build,
    container,
    container_image,
    update_quietly,
)
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.tour import Step, StepFailed, Tour
from proa.testbed import up
from proa.testbed.machines.qemu import Firmware

NAMES = ("web-1", "web-2", "web-3", "web-4", "web-5")
NEEDED = 4
SETTINGS = f"""\
  update: {{health_timeout: {HEALTH_TIMEOUT}}}
coreos:
  update: {{group: alpha, server: "URL/v1/update/"}}
"""
_HTTPD = '["/bin/busybox", "httpd", "-f", "-h", "/www"]'
_RUN = (
    "docker run --detach --restart=always --stop-signal=KILL --name hello --publish 8080:80 "
    f"--label proa.service=web --label proa.keep={NEEDED} hello"
)


def create(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    evidence = build(tour, "1.0.0")
    up.publish(tour.site, "1.0.0")
    _, status = cluster.start(tour, NAMES, SETTINGS)
    return [*evidence, "$ proactl cluster status", *(f"  {line}" for line in status.splitlines())]


def serve(tour: Tour) -> list[str]:
    machines = tour.machines()
    image = container_image(tour)
    tour.report("starting a container on each machine")

    def run(name: str) -> None:
        command = f"sudo docker import --change 'CMD {_HTTPD}' - hello"
        machines.shells[name].run(command, stdin=image, timeout=300)
        machines.run(name, f"sudo {_RUN}", timeout=300)

    with ThreadPoolExecutor() as pool:
        list(pool.map(run, NAMES))
    wait_for(
        machines, "web-1", "5", "etcdctl get --prefix --keys-only /proa/services/web/ | grep -c web"
    )
    return [f"on each machine: $ {_RUN}", f"{NEEDED} of them must keep running while others reboot"]


def update(tour: Tour) -> list[str]:
    machines = tour.machines()
    evidence = build(tour, "1.1.0")
    up.publish(tour.site, "1.1.0")
    started = time.monotonic()
    with _polling(machines) as counts:
        for name in NAMES:
            machines.run(name, "sudo systemctl start --no-block proa-update.service")
        tour.report("waiting until all machines run 1.1.0")
        status = ""
        for name in NAMES:
            status = status or _seen_waiting(machines)
            wait_for(machines, name, "1.1.0", "cat /usr/lib/os-release", 600)
        wait_for(machines, "web-1", "no machine is rebooting", "proactl reboot status")
    seconds = time.monotonic() - started
    if min(counts) < NEEDED:
        raise StepFailed(f"only {min(counts)} machines answered at some time")
    return [
        *evidence,
        "$ proactl reboot status",
        *(f"  {line}" for line in status.splitlines()),
        f"all machines run 1.1.0 after {seconds:.0f} s; {len(counts)} times, all of them were "
        f"asked, and at least {min(counts)} of {len(NAMES)} answered",
    ]


def _seen_waiting(machines: Cluster) -> str:
    return wait_for(machines, "web-1", "rebooting (", "proactl reboot status", 600)


@contextlib.contextmanager
def _polling(machines: Cluster) -> Iterator[list[int]]:
    """Ask all machines all the time. Yields how many of them have answered each time."""
    ports = [machine.record.application_port for machine in machines.machines.values()]
    urls = [f"http://127.0.0.1:{port}/" for port in ports]
    counts: list[int] = []
    stop = threading.Event()

    def poll() -> None:
        with ThreadPoolExecutor(len(urls)) as pool:
            while not stop.wait(0.2):
                pages = pool.map(lambda url: poller.fetch(url, 2), urls)
                counts.append(sum(PAGE in page for page in pages))

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield counts
    finally:
        stop.set()
        thread.join()


def reject(tour: Tour) -> list[str]:
    machines = tour.machines()
    evidence = build(tour, "1.2.0")
    up.publish(tour.site, "1.2.0")
    for name in NAMES:
        machines.run(name, "sudo systemctl start --no-block proa-update.service")
    tour.report("waiting until the first machine has rolled back")
    status = wait_for(machines, "web-1", "1.2.0 has failed", "proactl reboot status", 600)
    shown = tour.site.proa("machines")
    if "port 80 does not answer" not in shown:
        raise StepFailed(f"the update server does not show why 1.2.0 failed:\n{shown}")
    return [
        *evidence,
        "$ proactl reboot status",
        *(f"  {line}" for line in status.splitlines()),
        "$ proa machines",
        *(f"  {line}" for line in shown.splitlines()),
    ]


CLUSTER_STEPS: Sequence[Step] = (
    Step("create", "Start five machines", create),
    Step("serve", "Run a service that needs four of them", serve),
    Step("update", "Update all of them, one after another", update),
    Step("reject", "Stop at a bad release after the first machine", reject),
)


def quiet(tour: Tour) -> list[str]:
    """Update a machine in QEMU, because containers have no device mapper."""
    tour.machines().stop()
    tour.cluster = None
    tour.emulated = True
    return [*boot_new(tour, "db-1", Firmware.UEFI), *container(tour), *update_quietly(tour)]


STEPS: Sequence[Step] = (
    *CLUSTER_STEPS,
    Step("quiet", "Update a machine without a reboot, while its container keeps running", quiet),
)
