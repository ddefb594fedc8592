"""What the answers of Docker say about the containers of the workload."""

import pytest

from proa.machine.apps import model
from proa.machine.health import observe, output
from proa.wire import health
from proa.wire.findings import State
from proa.wire.health import Change
from support.observed import JOB, NOW, Host, id_of

WEB = "container web"


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def worse(before, host, change=Change.RELEASE):
    return list(health.judge(before, host.condition(), change=change).worse)


@pytest.mark.parametrize(
    ("container", "last_exit", "state"),
    [
        ({}, None, State.RUNNING),
        ({"Health": {"Status": "healthy", "Log": []}}, None, State.HEALTHY),
        ({"Health": {"Status": "unhealthy", "Log": []}}, None, State.UNHEALTHY),
        ({"Status": "exited", "ExitCode": 1}, "1", State.BROKEN),
        ({"Status": "exited"}, "0", State.FINISHED),
        ({"Status": "exited", "started": -100}, None, State.STOPPED),
        ({"Status": "created", "Error": "port is already allocated"}, None, State.BROKEN),
        ({"Status": "restarting", "ExitCode": 1, "restarts": 15}, None, State.BROKEN),
        ({"Status": "restarting", "restarts": 10}, None, State.FINISHED),
        ({"started": NOW - 1, "restarts": 10}, "0", State.FINISHED),
        ({"started": NOW - 1, "restarts": 10}, "1", State.BROKEN),
        ({"started": NOW - 1, "restarts": 10}, None, State.UNKNOWN),
        ({"started": NOW - 61, "restarts": 10}, "1", State.RUNNING),
    ],
)
def test_the_state_of_a_container(host, container, last_exit, state):
    host.container("web", **container)
    if last_exit:
        host.event("web", "die", NOW - 70, exitCode=last_exit, execDuration="3")
    assert host.condition()[WEB].state is state


@pytest.mark.parametrize(("flag", "expected"), [("true", []), ("false", [WEB])])
def test_docker_stop_is_no_crash(host, flag, expected):
    host.container("web", policy="on-failure")
    before = host.condition()
    host.container("web", policy="on-failure", Status="exited", ExitCode=137)
    settings = f"/var/lib/docker/containers/{id_of('web')}/config.v2.json"
    host.write(settings, f'{{"HasBeenManuallyStopped":{flag}}}')
    assert worse(before, host) == expected


def test_docker_rm_does_not_become_a_crash_when_docker_forgets_the_command(host):
    host.container("web")
    before = host.condition()
    watch = observe.Watch(before, 600, change=Change.RELEASE, returned=False)
    host.containers.clear()
    host.event("web", "kill", NOW - 31, signal="9")
    host.event("web", "die", NOW - 30, exitCode="137", execDuration="100")
    for _ in range(3):
        assert not health.judge(before, watch.follow(host.condition())).worse
        host.events[:1] = []


@pytest.mark.parametrize(
    ("container", "expected"),
    [
        ({}, []),
        ({"Status": "removing", "ExitCode": 137}, []),
        ({"Status": "restarting", "ExitCode": 1, "restarts": 15}, [WEB]),
        ({"Status": "exited", "started": -100}, [WEB]),
        ({"policy": "no"}, [WEB]),
    ],
    ids=["running", "being removed", "broken", "not started", "perhaps with --rm"],
)
def test_a_container_is_removed_and_docker_forgets_that_before_the_next_look(
    host, container, expected
):
    host.unit("start.service", started=20, ready=25, **JOB)
    host.container("web", policy=container.get("policy", "always"), started=22, ports=[(80, 80)])
    before = host.condition()
    watch = observe.Watch(before, 600, change=Change.RELEASE, returned=False)
    host.container("web", **{"started": 22, **container})
    watch.follow(host.condition())
    host.containers.clear()
    for _ in range(3):
        assert list(health.judge(before, watch.follow(host.condition())).worse) == expected


def test_a_container_that_is_renamed_during_a_trial_still_counts(host):
    host.container("web")
    before = host.condition()
    watch = observe.Watch(before, 600, change=Change.RELEASE, returned=False)
    watch.follow(before)
    host.container("web", Status="exited", ExitCode=1)["Name"] = "/shop"
    assert list(health.judge(before, watch.follow(host.condition())).worse) == [WEB]


@pytest.mark.parametrize("problem", ["restart", "no answer"])
def test_a_container_that_docker_has_lost_was_not_removed_by_the_owner(host, problem):
    host.container("web")
    before = host.condition()
    watch = observe.Watch(before, 600, change=Change.RELEASE, returned=False)
    watch.follow(before)
    host.containers.clear()
    if problem == "restart":
        host.units["docker.service"]["InvocationID"] = "another"
    else:
        host.failing = ("docker",)
    for _ in range(3):
        assert WEB in health.judge(before, watch.follow(host.condition())).worse
        host.failing = ()


@pytest.mark.parametrize(
    ("is_stopped", "other", "expected"),
    [(True, {"Status": "exited", "ExitCode": 1}, []), (False, {}, [WEB])],
    ids=["stopped beside a broken one", "crashed beside a running one"],
)
def test_a_container_that_docker_has_forgotten_is_not_mistaken_for_another(
    host, is_stopped, other, expected
):
    host.unit("start.service", started=20, ready=25, **JOB)
    host.container("web", policy="no", started=22)
    before = host.condition()
    watch = observe.Watch(before, 600, change=Change.RELEASE, returned=False)
    host.containers.clear()
    host.container("generated_name", policy="no", started=23, **other)
    if is_stopped:
        host.event("web", "kill", 121, signal="15")
    host.event("web", "die", 122, exitCode="143", execDuration="100")
    for _ in range(3):
        assert list(health.judge(before, watch.follow(host.condition())).worse) == expected
        host.events.clear()


@pytest.mark.parametrize(("is_attached", "expected"), [(True, []), (False, [WEB])])
def test_the_end_of_a_container_in_the_foreground_is_left_to_its_unit(host, is_attached, expected):
    host.container("web", policy="no")
    baseline = host.condition()
    container = host.container("web", policy="no", Status="exited", ExitCode=1)
    container["HostConfig"]["AutoRemove"] = True
    container["Config"]["AttachStdout"] = is_attached
    assert worse(baseline, host, Change.TIME) == expected


def test_a_health_check_with_a_long_interval_is_run_at_once(host):
    container = host.container("web", Health={"Status": "starting", "FailingStreak": 0, "Log": []})
    test = ["CMD-SHELL", "wget -qO- http://127.0.0.1/"]
    container["Config"]["Healthcheck"] = {"Test": test, "Interval": 3600000000000}
    assert host.condition()[WEB].state is State.HEALTHY
    host.failing = (f"docker exec {id_of('web')} /bin/sh -c wget",)
    assert host.condition()[WEB].state is State.STARTING


@pytest.mark.parametrize("remembers_start", [False, True])
@pytest.mark.parametrize(
    ("job_started", "is_restarted", "expected"),
    [(20, False, [WEB]), (61, False, [WEB]), (200, True, [])],
    ids=["during the boot", "after the boot", "by the owner"],
)
def test_the_crash_of_a_container_with_rm_counts_unless_the_owner_has_replaced_it(
    host, remembers_start, job_started, is_restarted, expected
):
    host.unit("start.service", started=20, ready=25, **JOB)
    host.container("web", policy="no", started=22)
    before = host.condition()
    host.containers.clear()
    host.unit("start.service", started=job_started, ready=job_started + 5, **JOB)
    if is_restarted:
        host.log("start.service", job_started - 1, JOB_TYPE="stop")
    if remembers_start:
        host.event("web", "start", job_started + 2, id_of("new"))
    host.event("web", "die", job_started + 12, id_of("new"), exitCode="1", execDuration="10")
    assert worse(before, host) == expected


def test_a_container_that_the_owner_had_started_before_the_commit_must_keep_running(host):
    host.log("start.service", 199, JOB_TYPE="stop")
    host.unit("start.service", started=200, ready=205, **JOB)
    host.container("web", policy="no", started=202)
    baseline = host.condition()
    host.containers.clear()
    host.event("web", "die", 402, exitCode="1", execDuration="200")
    assert worse(baseline, host, Change.TIME) == [WEB]


@pytest.mark.parametrize("command", ["docker containers/json", f"docker containers/{id_of('web')}"])
def test_a_docker_that_does_not_answer_is_a_problem(host, command):
    host.container("web")
    host.failing = (command,)
    assert health.problems(host.condition()) == {
        "Docker": "Docker: Docker does not answer: timed out"
    }


def test_without_events_the_containers_are_still_compared(host):
    host.container("web")
    before = host.condition()
    host.failing = ("docker events",)
    assert list(health.problems(host.condition())) == ["events of Docker"]
    assert worse(before, host) == []


def test_the_output_of_a_deployed_application_is_in_no_sentence_and_no_log(host):
    probe = {"ExitCode": 1, "Output": "cannot log in with hunter2"}
    container = host.container("web", Health={"Status": "unhealthy", "Log": [probe]})
    assert "hunter2" in health.sentences(host.condition())[WEB]
    container["Config"]["Labels"] = {model.LABEL: "hash"}
    condition = host.condition()
    assert health.sentences(condition)[WEB] == "container web does not pass its health check"
    assert output.last_lines(host.system, [WEB], {}, condition) == ""
