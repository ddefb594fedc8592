"""The tour of a cluster: three machines share their data, and a new one replaces a lost one."""

from __future__ import annotations

import time
from collections.abc import Sequence

from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.machines.cluster import Cluster
from proa.lab.tours.actions import PAGE, build, container_image
from proa.lab.tours.tour import Step, StepFailed, Tour
from proa.testbed import site
from proa.testbed.machines.shell import ShellError

_HTTPD = '["/bin/busybox", "httpd", "-f", "-h", "/www"]'
NAMES = ("web-1", "web-2", "web-3")


def start(tour: Tour, names: Sequence[str], settings: str = "") -> tuple[str, str]:
    """Start a cluster; return its cloud-config, which includes ``settings``, and its status."""
    tour.server_port = site.server_port()
    log = tour.site.home / "server.log"
    tour.server = tour.site.serve(port=tour.server_port, log=log, die_with_parent=True)
    url = f"http://10.0.2.2:{tour.server_port}"
    config = tour.site.proa("cluster", "new", "--url", url) + settings.replace("URL", url)
    tour.cluster = cluster.create(tour.site, tour.site.release("1.0.0"))
    for name in names:
        tour.cluster.add(name, config)
    for name in names:
        tour.cluster.start(name)
    tour.report("waiting for the cluster")
    for name in names:
        status = wait_for(tour.cluster, name, "3 members, healthy")
    return config, status


def create(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    evidence = build(tour, "1.0.0")
    config, status = start(tour, NAMES)
    machines = tour.machines()
    # The machines share a clock. etcd has started when it has found the others.
    booted = _times(machines, "UserspaceTimestampMonotonic")
    ready = _times(machines, "ActiveEnterTimestampMonotonic etcd.service")
    seconds = (max(ready) - min(booted)) / 1_000_000
    return [
        *evidence,
        "$ proa cluster new",
        *(f"  {line.partition('#')[0]}" for line in config.splitlines()[1:]),
        f"{seconds:.1f} s after the first of them began to boot:",
        "$ proactl cluster status",
        *(f"  {line}" for line in status.splitlines()),
    ]


def _times(machines: Cluster, property: str) -> list[int]:
    """Return a time of all machines, in microseconds."""
    return [int(machines.run(name, f"systemctl show -P {property}")) for name in NAMES]


def store(tour: Tour) -> list[str]:
    machines = tour.machines()
    commands = (
        ("web-1", "etcdctl put greeting hello"),
        ("web-2", "etcdctl get greeting"),
        ("web-2", "curl -s http://127.0.0.1:2379/v2/keys/color -XPUT -d value=blue"),
        ("web-3", "curl -s http://127.0.0.1:2379/v2/keys/color?quorum=true"),
    )
    evidence = []
    for name, command in commands:
        output = machines.run(name, command)
        evidence.append(f"{name}$ {command} → {' '.join(output.split())}")
    if "hello" not in evidence[1] or "blue" not in evidence[3]:
        raise StepFailed("\n".join(["a machine does not see what another one stored", *evidence]))
    return evidence


def name_services(tour: Tour) -> list[str]:
    machines = tour.machines()
    tour.report("importing a container image")
    options = "--name hello --label proa.service=web --publish 8080:80"
    run = f"docker run --detach {options} hello"
    for name in ("web-1", "web-2"):
        machines.shells[name].run(
            f"sudo docker import --change 'CMD {_HTTPD}' - hello",
            stdin=container_image(tour),
            timeout=300,
        )
        machines.run(name, f"sudo {run}", timeout=300)
    both = _wait_for_names(machines, 2)
    page = machines.run("web-3", "curl -sf http://web.service.internal:8080/")
    inside = machines.run(
        "web-1", "sudo docker exec hello busybox wget -qO- http://web.service.internal:8080/"
    )
    if PAGE not in page or PAGE not in inside:
        raise StepFailed(f"the service does not answer by its name: {page!r}, {inside!r}")
    started = time.monotonic()
    machines.run("web-1", "sudo docker kill hello")
    one = _wait_for_names(machines, 1)
    seconds = time.monotonic() - started
    return [
        f"web-1$ {run}",
        f"web-2$ {run}",
        f"web-3$ getent ahostsv4 web.service.internal → {both}",
        f"web-3$ curl http://web.service.internal:8080/ → {page.strip()}",
        f"the same in a container on web-1 → {inside.strip()}",
        f"web-1$ docker kill hello; {seconds:.1f} s later: {one}",
    ]


def _wait_for_names(machines: Cluster, count: int) -> str:
    """Wait until the service has this many addresses on web-3, and return them."""
    end = time.monotonic() + 30
    while True:
        query = "getent ahostsv4 web.service.internal | awk '/STREAM/ {print $1}' | sort"
        addresses = machines.run("web-3", query, check=False).split()
        if len(addresses) == count:
            return " ".join(addresses)
        if time.monotonic() > end:
            raise StepFailed(f"web.service.internal has the addresses {addresses}, not {count}")
        time.sleep(0.2)


_GOOD = """\
#cloud-config
write_files:
  - {path: /etc/motd, content: "Welcome\\n"}
"""
_BAD = """\
#cloud-config
write_files:
  - {path: /etc/motd, content: "Goodbye\\n"}
proa:
  health_checks:
    - {name: web, command: "echo port 80 does not answer; exit 1"}
"""


def configure(tour: Tour) -> list[str]:
    machines = tour.machines()
    evidence = []
    for document, message, expected in (
        (_GOOD, "Greet users", "applied on 3 of 3 machines"),
        (_BAD, "Break the health check", "port 80 does not answer"),
    ):
        push = f"sudo proactl group push stable - -m '{message}'"
        machines.shells["web-1"].run(push, stdin=document.encode(), timeout=60)
        tour.report(f"waiting for {message!r}")
        status = wait_for(machines, "web-2", expected, "proactl group status stable", 300)
        evidence += [f"web-1$ {push}", "web-2$ proactl group status stable"]
        evidence += [f"  {line}" for line in status.splitlines()]
    greetings = {name: machines.run(name, "cat /etc/motd") for name in NAMES}
    if set(greetings.values()) != {"Welcome"}:
        raise StepFailed(f"the bad configuration remains on a machine: {greetings}")
    return [*evidence, "$ cat /etc/motd → Welcome, on all machines"]


def replace(tour: Tour) -> list[str]:
    machines = tour.machines()
    config = tour.site.proa(
        "cluster", "token", "default", "--url", f"http://10.0.2.2:{tour.server_port}"
    )
    machines.add("web-4", f"#cloud-config\nproa:\n  cluster:\n    join: {config}")
    machines.start("web-4")
    tour.report("waiting for web-4")
    wait_for(machines, "web-4", "web-4  client")
    greeting = machines.run("web-4", "etcdctl get --print-value-only greeting")
    machines.remove("web-2")
    degraded = wait_for(machines, "web-1", "1 not healthy")
    machines.run("web-1", "sudo proactl cluster remove web-2")
    started = time.monotonic()
    status = wait_for(machines, "web-4", "3 members, healthy")
    seconds = time.monotonic() - started
    again = machines.run("web-4", "curl -s http://127.0.0.1:2379/v2/keys/color?quorum=true")
    if "web-4  member" not in status or greeting != "hello" or "blue" not in again:
        raise StepFailed(f"web-4 does not replace web-2:\n{status}\n{greeting}\n{again}")
    return [
        f"web-4 joins as a client: etcdctl get greeting → {greeting}",
        "web-2 is lost:",
        *(f"  {line}" for line in degraded.splitlines()),
        "web-1$ proactl cluster remove web-2",
        f"{seconds:.0f} s later:",
        *(f"  {line}" for line in status.splitlines()),
    ]


STEPS: Sequence[Step] = (
    Step("create", "Start three machines with one cloud-config", create),
    Step("store", "Store values on one machine and read them on others", store),
    Step("names", "Find a service by its name", name_services),
    Step("configure", "Change the configuration of all machines; reject a bad one", configure),
    Step("replace", "Lose a machine, and let a new one replace it", replace),
)


def wait_for(
    machines: Cluster,
    name: str,
    state: str,
    command: str = "proactl cluster status",
    seconds: float = 180,
) -> str:
    """Wait until the output of a command contains ``state`` on a machine, and return the output."""
    end = time.monotonic() + seconds
    pause = 0.2
    while True:
        try:
            output = machines.run(name, command, check=False)
        except ShellError as error:
            output = str(error)
        else:
            if state in output:
                return output
        if time.monotonic() > end:
            raise StepFailed(f"{name}: no {state!r} within {seconds:.0f} s:\n{output}")
        time.sleep(pause)
        pause = min(2.0, 1.5 * pause)  # most commands start Python, which would occupy a processor
