"""What the answers of systemd say about the units of the workload."""

import pytest

from proa.wire import health
from proa.wire.findings import Role, State
from support.observed import JOB, NOW, Host

WEB = "unit web.service"
DEAD = {"ActiveState": "inactive", "SubState": "dead"}
WAITING = {"ActiveState": "activating", "SubState": "auto-restart"}


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    host.unit("web.service")
    return host


@pytest.mark.parametrize(
    ("properties", "failures", "state"),
    [
        ({}, 0, State.RUNNING),
        ({"ActiveState": "activating", "SubState": "start"}, 0, State.STARTING),
        ({"ActiveState": "failed", "SubState": "failed"}, 1, State.FAILED),
        ({**WAITING, "Result": "exit-code"}, 1, State.BROKEN),
        ({**WAITING, "NRestarts": 5}, 0, State.FINISHED),
        ({"NRestarts": 5, "started": NOW - 1}, 0, State.FINISHED),
        ({"NRestarts": 3, "started": NOW - 30}, 3, State.BROKEN),
        ({"NRestarts": 3, "started": NOW - 61}, 3, State.RUNNING),
        (DEAD, 0, State.FINISHED),
        ({**DEAD, "started": 0}, 0, State.STOPPED),
    ],
)
def test_the_state_of_a_service(host, properties, failures, state):
    host.unit("web.service", **properties)
    for _ in range(failures):
        host.log("web.service", 100, UNIT_RESULT="exit-code")
    assert host.condition()[WEB].state is state


@pytest.mark.parametrize("is_unloaded", [False, True])
@pytest.mark.parametrize(("logged_by", "counts"), [("1", False), ("4242", True)])
def test_a_stop_that_systemd_has_logged_is_the_owners(host, is_unloaded, logged_by, counts):
    before = host.condition()
    host.unit("web.service", ActiveState="failed", SubState="failed")
    if is_unloaded:
        del host.units["web.service"]
    host.log("web.service", 100, JOB_TYPE="stop", _PID=logged_by)
    assert (WEB in health.judge(before, host.condition()).worse) is counts


def test_a_crash_after_a_restart_by_the_owner_counts(host):
    before = host.condition()
    host.log("web.service", 100, JOB_TYPE="stop")
    host.unit("web.service", started=101, ActiveState="failed", SubState="failed")
    assert list(health.judge(before, host.condition()).worse) == [WEB]


def test_etcd_without_a_quorum_counts_only_against_a_new_version(host):
    host.unit("etcd.service")
    with_quorum = host.condition()
    host.unit("etcd.service", ActiveState="activating", SubState="start")
    without = host.condition()
    assert list(health.judge(with_quorum, without).worse) == ["unit etcd.service"]
    assert health.judge(None, without).worse == {}


def test_a_unit_that_a_job_starts_is_found_again_under_another_name(host):
    transient = {"Transient": "yes", "UnitFileState": "transient", "WantedBy": ""}
    host.unit("start.service", started=20, ready=25, **JOB)
    host.unit("run-p71-i71.service", started=22, **transient)
    before = host.condition()
    del host.units["run-p71-i71.service"]
    assert list(health.judge(before, host.condition()).worse) == ["unit run-p71-i71.service"]
    host.unit("run-p95-i95.service", started=22, **transient)
    assert health.judge(before, host.condition()).worse == {}


def test_a_unit_that_was_started_by_hand_need_not_return(host):
    host.unit("run-p71-i71.service", started=200, Transient="yes", UnitFileState="transient")
    assert host.condition()["unit run-p71-i71.service"].role is Role.TEMPORARY


def test_a_failed_probe_of_podman_is_no_part_of_the_workload(host):
    name = f"{64 * 'a'}-3cba4245132b1e3f"
    failed = {"ActiveState": "failed", "SubState": "failed"}
    host.unit(f"{name}.service", Transient="yes", TriggeredBy=f"{name}.timer", **failed)
    assert health.problems(host.condition()) == {}


@pytest.mark.parametrize(
    "command", ["systemctl list-units", "systemctl show --timestamp", "systemctl is-active"]
)
def test_a_systemctl_that_fails_is_a_problem_and_no_empty_workload(host, command):
    host.failing = (command,)
    (problem,) = health.problems(host.condition()).values()
    assert problem.startswith("cannot list the units and containers: ")
    assert problem.endswith("it did not finish within 60 s")


def test_without_the_journal_the_units_are_still_compared(host):
    host.failing = ("journalctl",)
    condition = host.condition()
    assert list(health.problems(condition)) == ["journal"]
    assert condition[WEB].is_up
