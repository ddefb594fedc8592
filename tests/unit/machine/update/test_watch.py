"""After the commit, only what has become worse without the owner's doing is reported."""

from pathlib import Path

import pytest

from proa.machine.update import watch
from proa.wire.findings import Finding, Role, State
from support.machine import Machine, make_release

UP = Finding(State.HEALTHY, role=Role.PERMANENT)
GOOD = {
    **dict.fromkeys(("container web", "service shop", "check shop", "updater"), UP),
    "unit backup.service": Finding(State.FAILED, "unit backup.service failed"),
}


@pytest.mark.parametrize(
    ("part", "state", "problem", "counts"),
    [
        ("container web", State.BROKEN, "container web keeps restarting", True),
        ("check shop", State.BROKEN, "/etc/proa/health.d/shop: down", True),
        ("unit ssh.service", State.FAILED, "unit ssh.service failed", True),
        ("unit backup.service", State.FAILED, "unit backup.service failed", False),
        ("container web", State.STOPPED, "container web does not run", False),
        ("container web", State.STARTING, "container web is still starting", False),
        ("container new", State.BROKEN, "container new keeps restarting", False),
        ("service shop", State.BROKEN, "service shop does not run", False),
        ("unit ssh.service", State.FAILED, "ssh.service is enabled, but inactive", False),
    ],
)
def test_only_what_is_worse_counts(part: str, state: State, problem: str, counts: bool) -> None:
    now = {part: Finding(state, problem, Role.PERMANENT)}
    assert watch.worse(GOOD, now) == ({part: problem} if counts else {})


def test_a_problem_must_last_a_few_seconds(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    machine.failed_units = "web.service loaded failed failed Web\n"
    assert watch.sentence(machine.system(), GOOD) == "unit web.service failed"
    machine._sleep = lambda seconds: setattr(machine, "failed_units", "")
    assert watch.sentence(machine.system(), GOOD) == ""
