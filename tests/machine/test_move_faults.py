"""After a power cut, a partition or a lost laptop during a move, one PostgreSQL has all writes.

A move is frozen at a step, and gets a fault there. PROA_SEED and PROA_CASES choose them.
"""

import itertools
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from proa.lab.machines import shop
from support import lab_fleet

pytestmark = pytest.mark.machine

BOTH = ["web-1", "web-2"]
STEPS = ("copying", "stopped", "promised", "committed")
FAULTS = ("source", "destination", "both", "partition", "workstation")
CASES = random.Random(int(os.environ.get("PROA_SEED", "1"))).sample(
    list(itertools.product(STEPS, FAULTS)), int(os.environ.get("PROA_CASES", "8"))
)

APP = "/var/lib/proa/apps/db"
TASK = "$(jq .pid /run/proa/apps-busy)"
RUNS = "docker ps -q -f label=com.docker.compose.project=db"
PID_FILE = "../move.pid"

lab = lab_fleet.fixture(*BOTH, root_filesystem="xfs")


@pytest.fixture(scope="module", autouse=True)
def _deployed(lab):
    shop.deploy(lab, db="web-1", web=BOTH)
    shop.client(lab, BOTH).fill(40)


def when(lab, name, condition, command="true"):
    lab.on(name, f"until {condition}; do sleep 0.01; done 2>/dev/null; {command}", timeout=120)


def freeze_at(lab, step, source, destination):
    """Let the move reach a step, and stop the task that would go on. Return its machine."""
    stop = f"kill -STOP {TASK}"
    if step == "copying":
        when(lab, source, f"test -e {APP}/move.json", stop)
        return source
    when(lab, source, f"grep -q '\"trial\": [1-9]' {APP}/state.json", stop * (step == "stopped"))
    if step == "stopped":
        return source
    when(lab, destination, "nft list tables | grep -q proa-seal", stop)
    lab.on(source, stop)
    lab.on(destination, f"kill -CONT {TASK}")
    when(lab, destination, f"grep -q '\"has_promised\": true' {APP}/move.json", "sleep 0.2")
    if step == "promised":
        return source
    lab.on(destination, stop)
    lab.on(source, f"kill -CONT {TASK}")
    moved = f'.apps.db["{source}"].moved_to == "{destination}"'
    when(lab, source, f"jq -e '{moved}' /var/lib/proa/fleet-map.json")
    return destination


def accepts_writes(lab, name):
    """Return whether PostgreSQL runs on a machine, and is not sealed off."""
    return bool(lab.on(name, f"nft list tables | grep -q proa-seal || {RUNS}").strip())


def inject(lab, fault, source, destination, frozen):
    cut = {"source": [source], "destination": [destination], "both": BOTH}.get(fault, [])
    for name in cut:
        lab.cut_power(name)
    if fault == "partition":
        lab.partition(source)
    if fault == "workstation":
        lab.type(f"kill -KILL -$(cat {PID_FILE})")
    if frozen not in cut:
        lab.on(frozen, f"kill -CONT {TASK}")
    for _ in range(0 if fault in ("both", "workstation") else 12):  # both give the other one up
        assert sum(accepts_writes(lab, name) for name in BOTH if name not in cut) <= 1
        time.sleep(2)
    lab.heal()
    for name in cut:
        lab.power_on(name, wait=False)
    for name in cut:
        lab.wait_until_healthy(name)


@pytest.mark.parametrize(("step", "fault"), CASES)
def test_exactly_one_copy_has_all_writes(lab, step, fault):
    source, destination = sorted(BOTH, key=lambda name: not accepts_writes(lab, name))
    command = f"setsid -w sh -c 'echo $$ > {PID_FILE}; exec proa apps move db {destination}'"
    with ThreadPoolExecutor(1) as pool, shop.visitor(lab, BOTH) as writer:
        move = pool.submit(lab.type, command, status=None)
        frozen = freeze_at(lab, step, source, destination)
        inject(lab, fault, source, destination, frozen)
        for name in BOTH:
            when(lab, name, f"sleep 0.5; ! test -e {APP}/move.json")
        for name in BOTH:
            shop.client(lab, [name]).wait()
        output = move.result()
    print(writer)
    (winner,) = (name for name in BOTH if accepts_writes(lab, name))
    print(f"{step}, {fault}: from {source}, db runs on {winner}")
    assert winner == destination or step != "committed"
    assert winner == destination or "✓ db runs" not in output
    assert not shop.lost(lab, writer, BOTH)
    shop.client(lab, BOTH).check()
