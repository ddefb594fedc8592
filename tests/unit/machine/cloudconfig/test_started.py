"""Which jobs of systemd belong to a document."""

from proa.machine.cloudconfig import started
from proa.machine.cloudconfig.changes import CommandUnit
from proa.machine.cloudconfig.machine import Machine


def watch(root, *listings):
    """Return the unfinished units for each list of jobs after the first one."""
    remaining = iter(listings)

    def ask(command, _):
        if command[1] == "show":
            return 0, f"TriggeredBy={'backup.timer' * (command[-1] == 'backup')}\n"
        return 0, "".join(f"{job} start running\n" for job in next(remaining))

    jobs = started.Jobs(Machine(root, print, print, ask=ask), [CommandUnit("shop", "restart")])
    return [jobs.unfinished() for _ in listings[1:]]


def test_new_jobs_count_unless_a_timer_has_started_them(tmp_path):
    before = ["1 old", "2 shop"]
    assert watch(tmp_path, before, [*before, "3 backup", "4 db"], ["1 old"]) == [["db", "shop"], []]


def test_a_unit_that_keeps_restarting_is_not_awaited(tmp_path):
    assert watch(tmp_path, [], *([f"{n} shop"] for n in range(5))) == [["shop"]] * 3 + [[]] * 2
