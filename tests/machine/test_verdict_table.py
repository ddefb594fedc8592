"""The table of verdicts: each way to run a program, in each situation of an update.

One machine in systemd-nspawn carries all cells of some rows. It first tries a release that breaks
two instances in each row, and then one that breaks nothing while its owner keeps working.
"""

import json

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.testbed import up
from proa.wire import findings, health
from proa.wire.findings import Kind
from support.table import EXTENSIONS, Table

pytestmark = pytest.mark.machine

BATCHES = {
    "containers": ("always", "onfailure", "versioned", "script", "unnamed"),
    "units": ("attached", "declared", "service", "transient", "user"),
    "extensions": ("compose", "podman", "quadlet", "rootless"),
}
SIDE_BY_SIDE = [
    pytest.param(batch, marks=pytest.mark.xdist_group(f"verdicts-{batch}")) for batch in BATCHES
]


@pytest.fixture(scope="module", params=SIDE_BY_SIDE)
def table(request):
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        for version in ("1.0.0", "1.1.0"):
            releases.provide(stage.site, version, print, actions.recipe(version), EXTENSIONS)
            up.publish(stage.site, version, deltas=0)
        table = Table(stage, BATCHES[request.param])
        table.boot("1.0.0")
        table.wait_until(lambda: has_settled(table), "settled workload")
        yield table


def has_settled(table):
    """Return whether no instance is starting, or between two of its first crashes."""
    condition = table.condition()
    ports = {finding.parent for part, finding in condition.items() if Kind.of(part).is_port}
    return not any(
        finding.is_up and "broken" in part and finding.age is not None and part not in ports
        for part, finding in condition.items()
    )


@pytest.fixture(autouse=True)
def _log(table):
    yield
    table.print_log()


def test_a_breaking_release_is_blamed_for_what_dies_or_does_not_listen_and_for_nothing_else(table):
    table.update()
    state = table.wait_until(lambda: (s := table.state())["after"] and s, "failed trial")
    before = findings.load(state["before"])
    after = findings.load(state["after"])
    judged = health.judge(before, after)
    print(json.dumps({"worse": judged.worse, "already": judged.already}, indent=1))
    broken = {(row, column) for row in table.rows for column in ("dies", "deaf")}
    assert table.cells(judged.worse, before) == broken


def test_the_rollback_brings_everything_back_and_the_log_begins_with_the_cause(table):
    assert "1.1.0" in actions.wait_for_commit(table.stage, "1.0.0", "")["failed"]
    table.wait_for("dies", "deaf", "slow", "stopped", "replaced")
    table.stage.run("while systemctl is-active --quiet proa-reboot; do sleep 0.5; done")
    assert table.stage.server_record()["verdict"]["verdict"] == "bad"
    log = table.stage.site.proa("machines", "--log", "web-1")
    assert "-dies has no database" in log.partition("End of the boot's log")[0]


def test_a_good_release_is_committed_while_the_owner_stops_and_replaces_things(table):
    for row in table.rows:
        table.behave(row, "dies", "works")
        table.behave(row, "deaf", "works")
    # The trial lasts until the owner has finished.
    gate = "until [ -e /srv/t/gate ]; do sleep 1; done; exec /srv/t/busybox httpd -f -p 7010"
    table.root(f"touch /srv/t/gate; name=gate; unit \"ExecStart=sh -c '{gate}'\"; restart\n")
    table.root("sleep 2; rm /srv/t/gate; echo HEALTH_TIMEOUT=600 >>/etc/proa/update.conf\n")
    table.wait_until(lambda: has_settled(table), "settled workload")
    old = table.update("--force")
    table.wait_for("stopped", "replaced")
    table.work(stop="stopped", replace="replaced")
    table.root("docker run --name typo hello /bin/sh -c 'exit 1' || true; systemd-run false\n")
    assert table.stage.status()["condition"] == "on trial"
    table.root("touch /srv/t/gate\n")
    status = actions.wait_for_commit(table.stage, "1.1.0", old)
    assert status["verdict"]["verdict"] == "good"
    for column in ("dies", "deaf", "slow"):
        assert table.answering(column) == table.rows
    assert table.answering("stopped") == ()


def test_after_the_commit_only_what_fails_by_itself_counts(table):
    baseline = table.baseline()
    table.work(stop="slow", replace="deaf")
    table.root("systemctl start backup || true; touch /run/jobs /srv/t/jobs\n")
    table.root("systemctl restart runner; sleep 15\n")
    assert table.worse_than(baseline) == {}

    for row in table.rows:
        table.behave(row, "dies", "dies .")
    # As a crash would: without a command to an engine or to systemd.
    table.root("kill -KILL $(grep -la 'app.[a-z]*-dies' /proc/*/cmdline | cut -d/ -f3) || true\n")
    # systemd forgets a unit with --collect when it fails, as if the owner had removed it.
    crashed = {(row, "dies") for row in table.rows if row != "transient"}
    found = set()

    def all_are_found():
        worse = table.worse_than(baseline)
        found.update(table.cells(worse, baseline))
        print("not found yet:", crashed - found)
        assert found <= crashed, worse
        return found == crashed

    table.wait_until(all_are_found, "finding for each crash")
