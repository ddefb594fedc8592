"""Five machines get good and bad releases and configurations while random faults happen.

The faults last for 10 minutes, or for 30 with `proa test --thorough`. PROA_FAULT_MINUTES sets
another duration. PROA_FAULT_SEED repeats the faults of an earlier run, though not the timing of
the machines.
"""

import contextlib
import json
import os
import random
import time
from collections import Counter
from typing import NamedTuple

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions, tour
from proa.lab.tours.cluster import wait_for
from proa.testbed import site, up
from proa.testbed.machines.shell import ShellError
from support import effort, faulty_cluster
from support.faulty_cluster import GROUP, KEEP

pytestmark = pytest.mark.machine

SIZE = 5
FIRST, GOOD, BAD, LAST = "1.0.0", "1.1.0", "1.2.0", "1.3.0"
MINUTES = 30 if effort.IS_THOROUGH else 10
RECOVERY_SECONDS = 300
ROLLOUT_SECONDS = 600
"""For the last release. It is offered for a third of the run, which may be shorter than this."""
# The others count a machine as running until the lease of its service ends, after an election.
UNNOTICED_SECONDS = 20
FAULTS = (
    ("power_cut", 1),
    ("power_cut", SIZE),
    ("partition", 1),
    ("partition", 2),
    ("full_disk", 1),
    ("loss", 1),
)


class Round(NamedTuple):
    release: str
    configuration: str
    pause: int
    faults: list[tuple[str, list[int]]]
    seconds: int


def rounds(seed, seconds):
    """Yield rounds that last for ``seconds``. Each fault occurs once before any is repeated."""
    chance, elapsed, kinds, documents = random.Random(seed), 0, [], []
    while elapsed < seconds:
        kinds = kinds or chance.sample(FAULTS, len(FAULTS))
        documents = documents or chance.sample(["good", "bad", ""], 3)
        chosen = [kinds.pop()]
        if chosen[0][0] in ("partition", "full_disk") and chance.random() < 0.4:
            chosen.append(("power_cut", 1))
        hits = [(kind, chance.sample(range(SIZE), count)) for kind, count in chosen]
        pause, length = chance.randint(3, 60), chance.randint(5, 75)
        elapsed += pause + length
        release = (GOOD, BAD, LAST)[min(2, int(3 * elapsed / seconds))]
        yield Round(release, documents.pop(), pause, hits, length)


@pytest.fixture
def fleet():
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        for version in (FIRST, GOOD, BAD, LAST):
            actions.build(stage, version)
            up.publish(stage.site, version, GROUP if version == FIRST else None, deltas=3)
        port, log = site.server_port(), stage.site.home / "server.log"
        stage.server = stage.site.serve(port=port, log=log, die_with_parent=True)
        url = f"http://10.0.2.2:{port}"
        join = stage.site.proa("cluster", "new", "--url", url).split()[-1]
        stage.cluster = cluster.create(stage.site, stage.site.release(FIRST))
        config = faulty_cluster.cloud_config(url, join)
        with contextlib.closing(faulty_cluster.Fleet(stage.cluster, config)) as new:
            for _ in range(SIZE):
                new.add()
            new.run("sudo proactl reboot limit 2")  # so that only `keep` protects the service
            new.push("good-0", good=True)
            wait_for(new.cluster, "web-1", "5 of 5", f"proactl group status {GROUP}", 300)
            yield new


def test_a_cluster_recovers_from_random_faults(fleet, capsys):
    seed = int(os.environ.get("PROA_FAULT_SEED") or random.randrange(10**9))
    minutes = float(os.environ.get("PROA_FAULT_MINUTES") or MINUTES)
    with capsys.disabled():
        print(f"\nPROA_FAULT_SEED={seed} PROA_FAULT_MINUTES={minutes:g}", flush=True)
    for number, one in enumerate(rounds(seed, 60 * minutes), 1):
        play(fleet, number, one)
    ended = time.monotonic()
    deadline = ended + RECOVERY_SECONDS + max(0, ROLLOUT_SECONDS - 60 * minutes / 3)
    while (problem := unrecovered(fleet)) and time.monotonic() < deadline:
        time.sleep(5)
    seconds, events = time.monotonic() - ended, fleet.events()
    print(f"{seconds:.0f} s after the last fault: {dict(Counter(one.kind for one in events))}")
    history = json.loads(fleet.run(f"proactl group history {GROUP} --json"))
    labels = {str(one["number"]): one["message"] for one in history}
    stored = set(fleet.run("etcdctl get --prefix --keys-only /witness/").split())
    written = {one.detail for one in events if one.kind == "written"}
    violations = [
        *([f"not recovered: {problem}"] if problem else []),
        *(f"lost write: {key}" for key in written - stored),
        *reboots_below_keep(events),
        *wrong_verdicts(events, labels),
    ]
    if violations:
        print_journals(fleet)
    assert not violations, "\n".join(violations)
    assert written and any(one.kind == "planned" for one in events)


def play(fleet, number, one):
    fleet.cluster.site.proa("channel", "set", GROUP, one.release)
    if one.configuration:
        fleet.push(f"{one.configuration}-{number}", good=one.configuration == "good")
    time.sleep(one.pause)
    with contextlib.ExitStack() as stack:
        for kind, places in one.faults:
            names = [fleet.names[place] for place in places]
            offered = f"{one.release} {one.configuration}"
            print(
                f"{time.strftime('%X')} {kind} of {names} for {one.seconds} s; {offered}",
                flush=True,
            )
            stack.enter_context(getattr(fleet, kind)(names))
        time.sleep(one.seconds)


def unrecovered(fleet):
    """Return why the cluster is not healthy on one release and one configuration, or ""."""
    run, first = fleet.cluster.run, fleet.names[0]
    try:
        for name in fleet.names:
            run(name, f"hostname; grep 'IMAGE_VERSION=.*{LAST}' /usr/lib/os-release")
        if "no machine is rebooting" not in (shown := run(first, "proactl reboot status")):
            return shown
        if "3 members, healthy" not in (shown := run(first, "proactl cluster status")):
            return shown
        shown = run(first, f"proactl group status {GROUP} --json || test $? = 4")
        status = json.loads(shown)
        finished = status["failed"] or len(status["applied"]) == SIZE
        if not finished or list(Counter(status["versions"].values()).values()) != [SIZE]:
            return shown
        check = "sudo proactl health && systemctl is-active shop && test ! -e /opt/bad"
        found = {run(name, f"{check} && cat /etc/configuration") for name in fleet.names}
    except ShellError as error:
        return str(error)
    return "" if len(found) == 1 and "good-" in min(found) else str(found)


def reboots_below_keep(events):
    runs_until, planned = {}, set()
    for when, machine, kind, _ in events:
        if kind == "planned":
            planned.add(machine)
        elif kind == "start":
            runs_until[machine] = float("inf")
            planned.discard(machine)
        elif kind == "cut":
            runs_until[machine] = min(runs_until.get(machine, 0), when + UNNOTICED_SECONDS)
        elif kind == "stop":
            runs_until[machine] = when
            running = [name for name, end in runs_until.items() if end > when]
            if machine in planned and len(running) < KEEP:
                yield f"{time.ctime(when)}: {machine} rebooted while only {running} ran"


def wrong_verdicts(events, labels):
    """Yield good versions that were rejected, and rejected ones that started again."""
    rejected = set()
    for when, machine, kind, detail in events:
        if kind == "failed" and (label := labels.get(detail, detail)) not in rejected:
            rejected.add(label)
            if label != BAD and not label.startswith("bad-"):
                yield f"{time.ctime(when)}: {label} was rejected"
        elif kind in ("start", "tried") and detail in rejected:
            yield f"{time.ctime(when)}: {machine} started {detail}, which had failed"


def print_journals(fleet):
    commands = (
        f"proactl status; proactl reboot status; proactl group status {GROUP}; systemctl --failed",
        "sudo journalctl -u proa-cluster -u proa-reboot -u proa-health -u proa-update -n 3000",
    )
    for name in fleet.names:
        with contextlib.suppress(ShellError):
            print(f"--- {name}\n{fleet.cluster.run(name, '; '.join(commands), check=False)}")
