"""The tour of health: an update stops when it is to blame, and only then."""

from __future__ import annotations

import json
from collections.abc import Sequence

from proa.lab import releases
from proa.lab.machines.cluster import Cluster
from proa.lab.tours import cluster, reboots
from proa.lab.tours.actions import PAGE, build, container_image
from proa.lab.tours.cluster import NAMES, wait_for
from proa.lab.tours.tour import Step, StepFailed, Tour
from proa.testbed import up

TIME_ZONES = "usr/share/zoneinfo/Europe"
SHOP = """\
#cloud-config
proa:
  containers:
    - name: shop
      image: shop
      pull: never
      ports: ["8080:80"]
      volumes: ["/usr/share/zoneinfo:/zones:ro"]
      options: [--stop-signal=KILL]
      command: [/bin/busybox, sh, -c, "ls /zones/Europe/Berlin && exec httpd -f -h /www"]
"""
_BACKUP = """\
[Service]
Type=oneshot
ExecStart=false

[Install]
WantedBy=multi-user.target
"""
_PAGE = "curl -s http://127.0.0.1:8080/"
_SECONDS = 600


def create(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    evidence = build(tour, "1.0.0")
    up.publish(tour.site, "1.0.0")
    cluster.start(tour, NAMES, reboots.SETTINGS)
    start_shop(tour, NAMES)
    return [*evidence, *_show(tour.machines(), NAMES[0], "proactl containers")]


def start_shop(tour: Tour, names: Sequence[str]) -> None:
    """Run a web shop that needs a time zone from the system."""
    machines = tour.machines()
    image = container_image(tour)
    tour.report("starting the shop")
    for name in names:
        remote = machines.shells[name]
        remote.run("sudo docker import - shop", stdin=image, timeout=300)
        apply = "cat >shop.yaml && sudo proactl config apply shop.yaml"
        remote.run(apply, stdin=SHOP.encode(), timeout=300)
        wait_for_shop(tour, name)


def wait_for_shop(tour: Tour, name: str) -> None:
    wait_for(tour.machines(), name, PAGE, _PAGE)


def recipe_without(directory: str) -> str:
    return f'[os]\nextends = "proa"\n\n[remove]\npaths = ["{directory}"]\n'


def break_shop(tour: Tour) -> list[str]:
    evidence = _reject(tour, "1.0.1", TIME_ZONES, "container shop")
    return ["1.0.1 lacks a time zone that the shop needs", *evidence]


def break_updater(tour: Tour) -> list[str]:
    evidence = _reject(tour, "1.0.2", "usr/lib/python3/dist-packages/tuf/api", "cannot update")
    return ["1.0.2 lacks part of the library that verifies releases", *evidence]


def _reject(tour: Tour, version: str, missing: str, reason: str) -> list[str]:
    """Ship a version without a directory. It must fail on one machine, and start on no other."""
    machines = tour.machines()
    releases.provide(tour.site, version, tour.report, recipe_without(missing))
    boots = _boots(machines)
    _ship(tour, version)
    tour.report("waiting for the verdict of the first machine")
    for name in NAMES:
        wait_for(machines, name, reason, "proactl status | grep -E '^(Failed|Blocked)'", _SECONDS)
        wait_for_shop(tour, name)
    rebooted = [name for name, boot in _boots(machines).items() if boot != boots[name]]
    if len(rebooted) != 1:
        raise StepFailed(f"{version} has started on {', '.join(rebooted)}")
    for name in NAMES:
        status = json.loads(machines.run(name, "proactl status --json"))
        if status["version"] != "1.0.0" or status["staged"]:
            raise StepFailed(f"{name} runs {status['version']}, and has staged {status['staged']}")
    return [
        f"only {rebooted[0]} has started it; the others have unstaged it",
        *_fleet(tour, reason),
    ]


def keep_going(tour: Tour) -> list[str]:
    machines = tour.machines()
    for name in NAMES:
        write = "sudo tee /etc/systemd/system/backup.service"
        machines.shells[name].run(write, stdin=_BACKUP.encode())
        machines.run(name, "sudo systemctl enable --now backup.service", check=False)
    before = _show(machines, NAMES[0], "sudo proactl health")
    build(tour, "1.1.0")
    _ship(tour, "1.1.0")
    tour.report("waiting until all machines run 1.1.0")
    for name in NAMES:
        wait_for(machines, name, "1.1.0 is good", "proactl status", _SECONDS)
        wait_for_shop(tour, name)
    wait_for(machines, NAMES[0], "no machine is rebooting", "proactl reboot status")
    after = _show(machines, NAMES[0], "proactl status")
    return [*before, *after, *_fleet(tour, "already broken: unit backup.service failed")]


def _ship(tour: Tour, version: str) -> None:
    up.publish(tour.site, version, deltas=0)
    for name in NAMES:
        tour.machines().run(name, "sudo systemctl start --no-block proa-update.service")


def _boots(machines: Cluster) -> dict[str, str]:
    return {name: machines.run(name, "cat /proc/sys/kernel/random/boot_id") for name in NAMES}


def _show(machines: Cluster, name: str, command: str) -> list[str]:
    lines = machines.run(name, command, check=False).splitlines()
    return [f"{name}$ {command}", *(f"  {line}" for line in lines)]


def _fleet(tour: Tour, expected: str) -> list[str]:
    shown = tour.site.proa("machines")
    if expected not in shown:
        raise StepFailed(f"the update server does not show {expected!r}:\n{shown}")
    return ["$ proa machines", *(f"  {line}" for line in shown.splitlines())]


STEPS: Sequence[Step] = (
    Step("create", "Start three machines with a web shop", create),
    Step("shop", "A version that breaks the shop stops at the first machine", break_shop),
    Step("updater", "A version that cannot update is rolled back", break_updater),
    Step("backup", "A backup that was already broken does not stop a good version", keep_going),
)
