"""What a task tells the owner while the machine is not ready for it."""

import io

import pytest

from proa.machine.apps import main
from proa.machine.apps.errors import Reporter
from proa.machine.system.machine import Completed, System
from proa.wire import apps
from proa.wire.apps import Action, Task

START_DOCKER = ["systemctl", "start", "docker.service"]


def serve_without_docker(root, action):
    """Return the outcome and the progress of a task on a machine where Docker does not start."""

    def run(command, timeout):
        return Completed(1, "Job failed") if list(command) == START_DOCKER else Completed(0, "")

    progress = []
    reporter = Reporter(progress=progress.append, note=progress.append)
    stream = io.BytesIO(apps.dump_task(Task(action=action, name="shop")))
    return main.serve(System(root=root, run=run), stream, reporter), progress


@pytest.mark.parametrize("action", [Action.PLAN, Action.DEPLOY, Action.RESTORE])
def test_the_first_application_shows_that_docker_starts_and_where_to_look(tmp_path, action):
    outcome, progress = serve_without_docker(tmp_path, action)
    assert progress == ["starting Docker"]
    assert outcome.reason == "Docker does not start"
    assert "journalctl -u docker" in outcome.hint


def test_a_question_about_an_application_does_not_start_docker(tmp_path):
    outcome, progress = serve_without_docker(tmp_path, Action.INSPECT)
    assert (outcome.reason, progress) == ("", [])
