"""The part of ``benchmarks.checks`` that runs on the machine, as root. It prints JSON."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

MODES = ("without", "unchanged", "changed")
_MODE = Path("/run/proa/benchmark-mode")
_SENT = Path("/run/proa/benchmark-sent")
_UPDATER = Path("/run/proa/benchmark-updater")
_DROP_IN = Path("/run/systemd/system/proa-update.service.d/benchmark.conf")

# Added to a copy of proactl: it counts the bytes, and leaves out or repeats the health report.
_INSTRUMENTS = f"""
import dataclasses, pathlib
from proa.machine.system import downloads
from proa.machine.update import observation, watch

mode, observe, post = pathlib.Path("{_MODE}").read_text(), watch.observe_and_save, downloads.post

def counted(url, body, *more):
    with open("{_SENT}", "a") as file:
        print(len(body), file=file)
    return post(url, body, *more)

downloads.post = counted
if mode == "without":
    watch.observe_and_save = lambda system, state: observation.Observation("", health="")
elif mode == "changed":
    watch.observe_and_save = lambda system, state: dataclasses.replace(
        observe(system, state), delivered=""
    )
"""


def main() -> None:
    program = Path("/usr/bin/proactl").read_text()
    _UPDATER.write_text(program.replace("gc.freeze()", f"{_INSTRUMENTS}\ngc.freeze()"))
    _DROP_IN.parent.mkdir(exist_ok=True)
    command = f"/usr/bin/python3 -IS {_UPDATER} update --scheduled"
    _DROP_IN.write_text(f"[Service]\nExecStart=\nExecStart={command}\n")
    systemctl("daemon-reload")
    systemctl("stop", "proa-update.timer")
    results: dict[str, list[tuple[float, int]]] = {mode: [] for mode in MODES}
    for _ in range(int(sys.argv[1])):
        # Without a report, the server forgets the last one. So "changed" comes next.
        for mode in ("without", "changed", "unchanged"):
            results[mode].append(check(mode))
    print(json.dumps(results))


def check(mode: str) -> tuple[float, int]:
    """Return the processor seconds of the whole machine for one check, and the bytes sent."""
    _MODE.write_text(mode)
    _SENT.write_text("")
    before = processor_seconds()
    if mode == "without":
        subprocess.run(["/usr/lib/proa/sockets", "--quiet"], check=True)
    systemctl("start", "proa-update.service")
    time.sleep(0.2)  # until systemd and the journal are idle again
    return processor_seconds() - before, sum(map(int, _SENT.read_text().split()))


def processor_seconds() -> float:
    return int(Path("/sys/fs/cgroup/cpu.stat").read_text().split()[1]) / 1e6


def systemctl(*arguments: str) -> None:
    subprocess.run(["systemctl", *arguments], check=True)


if __name__ == "__main__":
    main()
