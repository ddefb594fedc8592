"""The tour of containers: one application runs in four ways, and the system updates below it."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence

from proa.lab.services import lxc
from proa.lab.tours import actions
from proa.lab.tours.actions import PAGE, container_image
from proa.lab.tours.tour import Step, StepFailed, Tour
from proa.testbed import up

# The four ways, and the ports of their web servers.
UNIT = "unit"
DECLARED = "declared"
MACHINE = "machine"
IMPORTED = "imported"
PORTS: Mapping[str, int] = {UNIT: 8081, DECLARED: 8082, MACHINE: 8083, IMPORTED: 8084}

_HTTPD = f"busybox httpd -f -p {lxc.PORT} -h /srv"
_CONFIG = f"""\
#cloud-config
coreos:
  units:
    - name: unit.service
      enable: true
      command: start
      content: |
        [Unit]
        After=docker.service
        Requires=docker.service
        [Service]
        TimeoutStartSec=0
        ExecStartPre=-/usr/bin/docker kill unit
        ExecStartPre=-/usr/bin/docker rm unit
        ExecStart=/usr/bin/docker run --name unit -p {PORTS[UNIT]}:80 hello busybox httpd -f -h /www
        ExecStop=/usr/bin/docker stop --time 1 unit
        [Install]
        WantedBy=multi-user.target
proa:
  containers:
    - name: declared
      image: /home/core/rootfs.tar.xz
      command: {_HTTPD}
      ports: ["{PORTS[DECLARED]}:{lxc.PORT}"]
      options: [--stop-signal=KILL]
      health_check: busybox wget -qO- http://127.0.0.1:{lxc.PORT}/
      memory: 64M
"""

_APPLY = "sudo proactl config apply web.yaml"
_IMPORT = f"sudo proactl container import machine rootfs.tar.xz --port {PORTS[MACHINE]}:{lxc.PORT}"
_RUN = (
    f"sudo docker run --detach --restart=always --name imported --stop-signal=KILL"
    f" --publish {PORTS[IMPORTED]}:{lxc.PORT} debian {_HTTPD}"
)


def start(tour: Tour) -> list[str]:
    return [*actions.build_first(tour), *actions.boot_first(tour)]


def with_docker(tour: Tour) -> list[str]:
    """Run the application in a systemd unit like CoreOS's, and as a declared container."""
    _, remote = tour.current()
    remote.run("sudo docker import - hello", stdin=container_image(tour), timeout=300)
    image = lxc.ensure(tour.site.cache, PAGE, tour.report)
    remote.run("cat > rootfs.tar.xz", stdin=(image / lxc.ROOTFS).read_bytes())
    _apply(tour, _CONFIG)
    _wait(tour, UNIT, DECLARED)
    return ["$ cat web.yaml", *_indented(_CONFIG), f"$ {_APPLY}"]


def from_lxc(tour: Tour) -> list[str]:
    """Run an LXC image with systemd-nspawn, and with Docker."""
    commands = (
        _IMPORT,
        "sudo machinectl start machine",
        "sudo machinectl enable machine",
        "sudo docker import rootfs.tar.xz debian",
        _RUN,
    )
    for command in commands:
        tour.report(command)
        tour.run(command)
    _wait(tour, *PORTS)
    shown = tour.run("sudo proactl containers")
    return [*(f"$ {c}" for c in commands), "$ sudo proactl containers", *_indented(shown)]


def replace(tour: Tour) -> list[str]:
    """Change the declared container to one that does not work. The previous one runs again."""
    bad = _CONFIG.replace(f"command: {_HTTPD}", "command: sleep 1000\n      health_timeout: 5")
    _apply(tour, bad)
    _wait(tour, DECLARED)
    shown = tour.run("sudo proactl containers")
    if "failed: not healthy within 5 s" not in shown:
        raise StepFailed(f"the container should have failed:\n{shown}")
    return ["$ sudo proactl containers", *_indented(shown)]


def update(tour: Tour) -> list[str]:
    """Install another version of the system. All four containers run again after the reboot."""
    evidence = actions.build(tour, "1.1.0")
    up.publish(tour.site, "1.1.0")
    tour.run("sudo systemctl start proa-update", timeout=1800)
    status = actions.reboot_into(tour, "1.1.0")
    _wait(tour, *PORTS)
    views = json.loads(tour.run("sudo proactl containers --json"))
    running = [container["name"] for container in views if container["state"] == "running"]
    if sorted(running) != sorted(PORTS):
        raise StepFailed(f"only these containers run: {running}")
    return [*evidence, f"{status['version']} is {status['condition']}; all four web servers answer"]


def _apply(tour: Tour, config: str) -> None:
    """Apply a cloud-config, and wait until its containers are healthy or have failed."""
    tour.current()[1].run("cat > web.yaml", stdin=config.encode())
    tour.run(f"{_APPLY} && sudo systemctl start proa-containers")


def _wait(tour: Tour, *names: str) -> None:
    """Wait until the web servers of these containers answer."""
    address = tour.run("hostname -I").split()[0]
    end = time.monotonic() + 120
    for name in names:
        command = f"curl --silent --max-time 5 http://{address}:{PORTS[name]}/"
        while PAGE not in tour.run(command, check=False):
            if time.monotonic() > end:
                shown = tour.run("sudo proactl containers", check=False)
                raise StepFailed(f"container {name} does not answer:\n{shown}")
            time.sleep(0.5)


def _indented(text: str) -> list[str]:
    return [f"  {line}" for line in text.splitlines()]


STEPS: Sequence[Step] = (
    Step("start", "Build Proa and start a machine", start),
    Step(
        "docker", "Run a web server in a unit of systemd, and as a declared container", with_docker
    ),
    Step("lxc", "Run an LXC image with systemd-nspawn, and with Docker", from_lxc),
    Step("replace", "Return to the previous container, because a changed one fails", replace),
    Step("update", "Update the system: all four run again", update),
)
