"""Version 0.2.0 makes the record, and this checkout judges a good release by it.

The machine carries the rows of the table of verdicts that need no extension.
"""

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.testbed import up
from support import released
from support.table import EXTENSIONS, Table
from support.workloads import WAYS

pytestmark = pytest.mark.machine

ROWS = tuple(row for row, way in WAYS.items() if not way.needs_extension)
COLUMNS = ("broken", "slow", "stopped", "replaced")

# The trial lasts until the owner has finished. Its record has no ports, so this is a check.
GATE = r"""
printf '#!/bin/sh\nls /run/gate\n' | install -D /dev/stdin /etc/proa/health.d/gate
touch /run/gate
echo HEALTH_TIMEOUT=600 >>/etc/proa/update.conf
"""


@pytest.fixture(scope="module")
def table():
    commit = released.WITHOUT_APPLICATIONS[-1]
    released.sources(commit)
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        site = stage.site
        releases.make_keys(site)
        releases.provide(site, "1.1.0", print, actions.recipe("1.1.0"), EXTENSIONS)
        old = released.release(released.OldSite(site.home, site.cache, commit))
        site.release(released.VERSION).symlink_to(old)
        up.publish(site, "1.1.0", deltas=0)
        table = Table(stage, ROWS, COLUMNS)
        table.boot(released.VERSION)
        # The old version needs three restarts to see that a program is broken.
        restarts = "systemctl show --value --property=NRestarts service-broken"
        table.wait_until(lambda: int(stage.run(restarts)) > 3, "fourth restart")
        yield table


@pytest.fixture(autouse=True)
def _log(table):
    yield
    table.print_log()


def test_a_good_release_is_committed_while_the_owner_stops_and_replaces_things(table):
    table.root(GATE)
    old_boot = table.update()
    table.wait_for("stopped", "replaced")
    table.work(stop="stopped", replace="replaced")
    assert table.stage.status()["condition"] == "on trial"
    table.root("touch /run/gate\n")
    status = actions.wait_for_commit(table.stage, "1.1.0", old_boot)
    assert status["verdict"]["verdict"] == "good"
    table.wait_for("slow")
    assert table.answering("stopped") == ()


def test_nothing_is_worse_after_the_commit(table):
    table.root("systemctl start backup || true; touch /run/jobs /srv/t/jobs\n")
    table.root("systemctl restart runner; sleep 15\n")
    assert table.worse_than(table.baseline()) == {}
