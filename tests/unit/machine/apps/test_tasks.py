"""What a task tells the owner while the machine is not ready for it."""

import pytest

from proa.machine.system.machine import Completed, System
from proa.wire.apps import Action, Task
from support.apps.tasks import Submitted

START_DOCKER = ["systemctl", "start", "docker.service"]


def serve_without_docker(root, action):
    """Return the outcome and the progress of a task on a machine where Docker does not start."""

    def run(command, timeout):
        return Completed(1, "Job failed") if list(command) == START_DOCKER else Completed(0, "")

    with Submitted(System(root=root, run=run), Task(action=action, name="shop")) as task:
        return task.outcome(), task.messages


@pytest.mark.parametrize("action", [Action.PLAN, Action.DEPLOY, Action.RESTORE])
def test_the_first_application_shows_that_docker_starts_and_where_to_look(tmp_path, action):
    outcome, progress = serve_without_docker(tmp_path, action)
    assert progress == ["starting Docker"]
    assert outcome.reason == "Docker does not start"
    assert "journalctl -u docker" in outcome.hint


def test_a_question_about_an_application_does_not_start_docker(tmp_path):
    outcome, progress = serve_without_docker(tmp_path, Action.INSPECT)
    assert (outcome.reason, progress) == ("", [])
