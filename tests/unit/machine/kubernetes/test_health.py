"""A release that breaks the node or its pods gets a bad verdict. A drain does not."""

import pytest

from proa.machine.kubernetes import health
from proa.machine.system.kubernetes import NODE
from proa.wire.health import Verdict, judge

BOOTED = 1_800_000_000
OLD = "2027-01-01T00:00:00Z"
NEW = "2027-01-15T08:01:00Z"
RUNNING = {"running": {"startedAt": OLD}}
CRASHING = {"waiting": {"reason": "CrashLoopBackOff"}}


def ready(is_ready):
    return [{"type": "Ready", "status": str(is_ready), "message": "no network plugin"}]


def pod(name, state=RUNNING, *, owner="ReplicaSet", created=OLD, revision="1", restart="Always"):
    return {
        "metadata": {
            "namespace": "shop",
            "name": name,
            "uid": name,
            "creationTimestamp": created,
            "ownerReferences": [{"kind": owner, "name": "logs"}],
            "labels": {"controller-revision-hash": revision} if owner == "DaemonSet" else {},
        },
        "spec": {"restartPolicy": restart},
        "status": {
            "conditions": ready(state == RUNNING),
            "containerStatuses": [{"containerID": "containerd://c1", "state": state}],
        },
    }


def ended(document, phase="Failed"):
    containers = [{"state": {"terminated": {"exitCode": 137}}}]
    return {**document, "status": {"phase": phase, "containerStatuses": containers}}


def condition(*pods, is_ready=True, is_current=True, running=("c1",)):
    node = {"status": {"conditions": ready(is_ready)}}
    findings = {NODE: health.of_node(node, is_current=is_current)}
    for document in pods:
        if finding := health.of_pod(document, running, now=BOOTED + 100, booted=BOOTED):
            findings[health.part_of(document)] = finding
    return findings


WEB = pod("web")
LOGS = pod("logs-a", owner="DaemonSet")
BEFORE = condition(WEB, LOGS, pod("broken", CRASHING))


@pytest.mark.parametrize(
    ("after", "worse"),
    [
        (condition(WEB, LOGS, is_ready=False), [NODE]),
        (condition(WEB, LOGS, is_current=False), [NODE]),
        ({}, [NODE]),
        (condition(pod("web", CRASHING), LOGS), ["pod shop/web"]),
        (condition(pod("logs-a", CRASHING, owner="DaemonSet")), ["DaemonSet shop/logs"]),
        (
            condition(pod("logs-b", CRASHING, owner="DaemonSet", created=NEW)),
            ["DaemonSet shop/logs"],
        ),
        (condition(LOGS, running=()), ["DaemonSet shop/logs"]),
        (condition(WEB, ended(LOGS)), ["DaemonSet shop/logs"]),
    ],
    ids=["not ready", "old status", "no node", "pod", "daemon", "new daemon", "old pod", "ended"],
)
def test_what_counts_against_a_release(after, worse):
    judgement = judge(BEFORE, after)
    assert judgement.verdict is Verdict.BAD
    assert list(judgement.worse) == worse


@pytest.mark.parametrize(
    "after",
    [
        condition(LOGS),
        condition(WEB, LOGS, pod("broken", CRASHING)),
        condition(WEB, LOGS, pod("new", CRASHING, created=NEW)),
        condition(WEB, pod("logs-b", CRASHING, owner="DaemonSet", created=NEW, revision="2")),
        condition(WEB, LOGS, pod("job", CRASHING, restart="OnFailure")),
        condition(ended(WEB), LOGS),
        condition(ended(WEB, "Succeeded"), LOGS),
    ],
    ids=["drained", "already broken", "new pod", "owner's change", "job", "evicted", "shut down"],
)
def test_what_does_not(after):
    assert judge(BEFORE, after).verdict is Verdict.GOOD
