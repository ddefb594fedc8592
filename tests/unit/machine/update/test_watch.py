"""After the commit, only what has become worse without the owner's doing is reported."""

from pathlib import Path

import pytest

from proa.machine.update import watch
from proa.wire.findings import Cause, Finding, Role, State
from support.machine import Machine, make_release

UP = Finding(State.HEALTHY, role=Role.PERMANENT)
GOOD = {
    **dict.fromkeys(("container web", "service shop", "check shop", "updater"), UP),
    "unit backup.service": Finding(State.FAILED, cause=Cause.FAILED),
}


@pytest.mark.parametrize(
    ("part", "state", "role", "counts"),
    [
        ("container web", State.BROKEN, Role.PERMANENT, True),
        ("check shop", State.BROKEN, Role.SYSTEM, True),
        ("unit ssh.service", State.FAILED, Role.SYSTEM, True),
        ("unit backup.service", State.FAILED, Role.SYSTEM, False),
        ("container web", State.STOPPED, Role.PERMANENT, False),
        ("container web", State.STARTING, Role.PERMANENT, False),
        ("container new", State.BROKEN, Role.PERMANENT, False),
        ("check new", State.BROKEN, Role.SYSTEM, False),
    ],
)
def test_only_what_is_worse_counts(part: str, state: State, role: Role, counts: bool) -> None:
    now = {part: Finding(state, "it is down", role)}
    assert watch.worse(GOOD, now) == ({part: "it is down"} if counts else {})


def test_a_problem_must_last_a_few_seconds(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    machine.failed_units = "web.service loaded failed failed Web\n"
    assert watch.sentence(machine.system(), GOOD) == "unit web.service failed"
    machine._sleep = lambda seconds: setattr(machine, "failed_units", "")
    assert watch.sentence(machine.system(), GOOD) == ""
