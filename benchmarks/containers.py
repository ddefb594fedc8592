"""What declared containers cost compared with plain Docker and systemd-nspawn.

    PYTHONPATH=src python -m benchmarks.containers > benchmarks/results/containers.txt

Everything runs on one machine in systemd-nspawn, at the speed of the host. It needs root.

* Cold start: from the command to the first answer of the web server in the container.
* A hundred containers: from the start of the boot until all are healthy, and the memory of all
  processes that belong to them.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from pathlib import Path

from proa import paths
from proa.lab.services import lxc
from proa.lab.tours import actions, tour
from proa.lab.tours.actions import PAGE
from proa.lab.tours.tour import Tour
from proa.testbed.machines.shell import ShellError
from proa.wire.errors import UserError

RUNS = 15
CONTAINERS = 100
HTTPD = "busybox httpd -f -h /www"
CHECK = "/bin/busybox true"


def main() -> int:
    try:
        with tour.stage(paths.cache_dir(), keep=False) as stage:
            say("\n".join((*actions.build_first(stage), *actions.boot_first(stage))))
            starts, many = cold_starts(stage), hundred(stage)
    except (UserError, ShellError) as error:
        say(f"containers: {error}")
        return 1
    print("cold start in milliseconds (median)")
    for name, seconds in starts.items():
        print(f"{name:<32}{1000 * seconds:8.0f}")
    print(f"\n{CONTAINERS} containers            all healthy after    memory")
    for name, (seconds, memory) in many.items():
        print(f"{name:<32}{seconds:8.1f} s{memory / 1e6:9.0f} MB")
    docker = starts["docker run"]
    nspawn = starts["systemd-nspawn"]
    (plain, plain_memory), (declared, memory) = many["docker run"], many["declared"]
    print(
        f"\ndeclared / plain: docker {starts['declared, docker'] / docker:.2f},"
        f" nspawn {starts['declared, nspawn'] / nspawn:.2f};"
        f" {CONTAINERS} containers: time {declared / plain:.2f}, memory {memory / plain_memory:.2f}"
    )
    return 0


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def declare(stage: Tour, containers: list[dict[str, object]]) -> None:
    """Declare these containers, and no others, and wait until they have started."""
    text = f"#cloud-config\n{json.dumps({'proa': {'containers': containers}})}\n"
    stage.current()[1].run("cat > web.yaml", stdin=text.encode())
    stage.run("sudo proactl config apply web.yaml && sudo systemctl start proa-containers", 900)


def cold_starts(stage: Tour) -> dict[str, float]:
    """Return the median time to start each kind of container."""
    _, remote = stage.current()
    remote.run("sudo docker import - hello", stdin=actions.container_image(stage))
    image = lxc.ensure(stage.site.cache, PAGE, say)
    remote.run("cat > rootfs.tar.xz", stdin=(image / lxc.ROOTFS).read_bytes())
    stage.run("sudo proactl container import plain rootfs.tar.xz")
    web: dict[str, object] = {
        "name": "web",
        "image": "hello",
        "command": HTTPD,
        "ports": ["8081:80"],
    }
    kill = {"options": ["--stop-signal=KILL"]}
    system: dict[str, object] = {
        "name": "system",
        "engine": "nspawn",
        "image": "/home/core/rootfs.tar.xz",
    }
    declare(stage, [{**web, **kill}, system])
    guest = Path(__file__).with_name("containers_guest.py").read_bytes()
    output = remote.run(f"sudo python3 - starts {RUNS}", stdin=guest, timeout=1800)
    times: dict[str, list[float]] = json.loads(output.splitlines()[-1])
    return {name: statistics.median(values) for name, values in times.items()}


def hundred(stage: Tour) -> dict[str, tuple[float, float]]:
    """Return the time until all containers are healthy after a boot, and their memory in bytes."""
    names = [f"web-{number}" for number in range(CONTAINERS)]
    options = ["--stop-signal=KILL"]
    declare(
        stage,
        [
            {"name": n, "image": "hello", "command": HTTPD, "options": options, "memory": "64M"}
            for n in names
        ],
    )
    results = {"declared": measured(stage)}
    declare(stage, [])
    run = f"sudo docker run --detach --restart=always --stop-signal=KILL --memory=64M hello {HTTPD}"
    stage.run(f"for _ in $(seq {CONTAINERS}); do {run} || exit; done", 900)
    stage.run("sudo systemctl enable docker")
    return {**results, "docker run": measured(stage)}


def measured(stage: Tour) -> tuple[float, float]:
    actions.reboot_into(stage, "1.0.0")
    guest = Path(__file__).with_name("containers_guest.py").read_bytes()
    command = f"sudo python3 - running {CONTAINERS}"
    output = stage.current()[1].run(command, stdin=guest, timeout=900)
    seconds, memory = json.loads(output.splitlines()[-1])
    return seconds, memory


if __name__ == "__main__":
    started = time.monotonic()
    status = main()
    say(f"took {time.monotonic() - started:.0f} s")
    sys.exit(status)
