"""`proa serve` loses nothing that it has acknowledged, and recovers from faults by itself."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from proa.cli.main import main
from proa.client.http import Client
from proa.server.store import machines
from proa.server.updates import autopilot, inventory
from proa.testbed.machines import root_disk
from support import nodes, wires
from support import postgres as postgresql
from support.nodes import ROLLED_BACK, UPDATED, Node, eventually
from support.postgres import Postgres

slow = pytest.mark.slow
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="mounts a file system")
UNUSED = "no token is needed"
KINDS = ["sqlite", pytest.param("postgresql", marks=slow)]


class Load:
    """Machines that report a failure, and an operator who creates groups."""

    def __init__(self, node: Node) -> None:
        self._node, self._numbers = node, itertools.count()
        self.verdicts, self.groups = [], []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Enter the block when many requests have been acknowledged, and more are under way."""
        done, before = threading.Event(), (len(self.verdicts), len(self.groups))

        def repeat(send) -> None:
            while not done.is_set():
                with contextlib.suppress(httpx.TransportError):
                    send(f"n{next(self._numbers)}")

        with ThreadPoolExecutor(8) as pool:
            futures = [pool.submit(repeat, send) for send in [self._report] * 7 + [self._command]]
            try:
                eventually(lambda: len(self.verdicts) > before[0] + 60)
                eventually(lambda: len(self.groups) > before[1] + 3)
                yield
            finally:
                done.set()
        for future in futures:
            future.result()

    def _report(self, name: str) -> None:
        if self._node.check(name, events=(ROLLED_BACK,)).status_code == 200:
            self.verdicts.append(name)

    def _command(self, name: str) -> None:
        if self._node.request("PUT", f"/groups/{name}", json={"channel": "beta"}).is_success:
            self.groups.append(name)

    def assert_nothing_is_lost(self) -> None:
        with self._node.opened() as fleet, fleet.store.read() as db:
            rows = inventory.describe(db, fleet, list(machines.get(db, self.verdicts).values()))
        assert {one.id for one in rows if one.last_failure} == set(self.verdicts)
        assert {one["name"] for one in self._node.ok("GET", "/groups")} >= set(self.groups)
        log = self._node.ok("GET", "/activity", limit=1000)
        assert {entry["subject"] for entry in log} >= set(self.groups)
        nodes.assert_counts_are_right(self._node)


@pytest.fixture
def directory() -> Iterator[Path]:
    """Return a directory that the user postgres can enter."""
    with tempfile.TemporaryDirectory(prefix="proa-faults-", dir="/dev/shm") as name:
        Path(name).chmod(0o755)
        Path(name, "disk").mkdir()
        yield Path(name)


@contextlib.contextmanager
def mounted(place: Path, *arguments) -> Iterator[Path]:
    subprocess.run(["mount", *arguments, place], check=True)
    try:
        yield place
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


@contextlib.contextmanager
def database_on(disk: Path, kind: str) -> Iterator[tuple[Path | str, Postgres | None]]:
    """Yield an empty database with its files on a disk, and its server if it has one."""
    if kind == "sqlite":
        yield disk / "server.db", None
        return
    postgres = Postgres(disk)
    try:
        postgres.start()
        yield postgres.new_database(), postgres
    finally:
        postgres.stop()


def metrics(node: Node) -> str:
    headers = {"Authorization": f"Bearer {node.token}"}
    return node.http.get(f"{node.url}/metrics", headers=headers).raise_for_status().text


def health(node: Node) -> int:
    return node.http.get(f"{node.url}/healthz").status_code


@pytest.mark.parametrize("kills", [1, pytest.param(10, marks=slow)], ids=["once", "often"])
def test_kill_9_under_load_loses_no_verdict_and_no_command(database, small_repository, kills):
    with nodes.running(database, small_repository) as node:
        load = Load(node)
        for _ in range(kills):
            with load.running():
                node.kill()
            node.start()
        load.assert_nothing_is_lost()


@needs_root
@pytest.mark.parametrize("kind", KINDS)
def test_a_power_cut_loses_no_verdict_and_no_command(kind, directory, small_repository):
    """The file of a loop device has only what its file system has written out."""
    image, snapshot, disk = (directory / name for name in ("image", "snapshot", "disk"))
    subprocess.run(["/sbin/mkfs.ext4", "-q", image, "200M"], check=True, capture_output=True)
    with (
        mounted(disk, "-o", "loop,commit=600", image),
        database_on(disk, kind) as (database, postgres),
        nodes.running(database, small_repository) as node,
    ):
        subprocess.run(["sync", "--file-system", disk], check=True)
        load = Load(node)
        with load.running():
            # The disk stops before anything is waited for: a `sync` elsewhere would flush it.
            (disk / "unsynced").write_text("lost")
            node.process.kill()
            root_disk.lose_unwritten_data(disk, image)
            node.kill()
            if postgres:
                postgres.stop()
        subprocess.run(["cp", "--sparse=always", image, snapshot], check=True)
        with mounted(disk, "-o", "loop", snapshot), contextlib.ExitStack() as stack:
            assert not (disk / "unsynced").exists() or not (disk / "unsynced").read_text()
            if postgres:
                stack.callback(postgres.stop)
                postgres.start()
            node.start()
            load.assert_nothing_is_lost()


@needs_root
@pytest.mark.parametrize("kind", KINDS)
def test_a_full_disk_gives_503_until_there_is_space_again(kind, directory, small_repository):
    size = "4m" if kind == "sqlite" else "120m"
    with (
        mounted(directory / "disk", "-t", "tmpfs", "-o", f"size={size}", "tmpfs") as disk,
        database_on(disk, kind) as (database, _),
        nodes.running(database, small_repository) as node,
    ):
        load = Load(node)
        with load.running():
            pass
        with pytest.raises(OSError, match="No space"), (disk / "filler").open("wb", 0) as filler:
            while True:
                filler.write(bytes(4096))
        # The files of the database have some room left, and PostgreSQL reuses that.
        names, failures = map("full{}".format, range(5000)), 0
        while failures < 30:
            status = node.check(name := next(names), events=(ROLLED_BACK,)).status_code
            assert status in (200, 503)
            load.verdicts += [name] if status == 200 else []
            failures += status == 503
        assert node.log.count("the server database") <= 10
        assert node.http.get(f"{node.url}/repository/metadata/timestamp.json").is_success
        assert node.ok("GET", "/machines", limit=1)["total"] == len(load.verdicts)
        if kind == "sqlite":
            eventually(lambda: health(node) == 503)
            assert node.request("PUT", "/groups/web", json={"channel": "beta"}).status_code == 503
            assert "proa_database_up 0" in metrics(node)
        (disk / "filler").unlink()
        assert (node.check(name).status_code, health(node)) == (200, 200)
        load.assert_nothing_is_lost()
        assert "cannot write the server database" in node.log and "Traceback" not in node.log


def test_the_server_outlasts_a_restart_of_postgresql(request, small_repository):
    with (
        nodes.new_database(request, "postgresql") as database,
        nodes.running(database, small_repository) as node,
    ):
        postgres, load = request.getfixturevalue("postgres"), Load(node)
        assert "proa_database_up 1" in metrics(node)
        try:
            with load.running():
                postgres.stop()
            for _ in range(20):
                answers = (node.check("m1"), node.request("GET", "/machines"))
                assert [*(one.status_code for one in answers), health(node)] == [503] * 3
            for answer in (*answers, node.http.get(f"{node.url}/healthz")):
                assert str(postgres.port) not in answer.text
            assert "proa_database_up 0" in metrics(node)
            assert node.http.get(f"{node.url}/metrics").status_code == 401
        finally:
            postgres.stop()
            postgres.start()
        assert (node.check("m1").status_code, health(node)) == (200, 200)
        load.assert_nothing_is_lost()
        assert node.log.count("the server database") <= 20, "fewer than requests"
        assert "secret" not in node.log and "Traceback" not in node.log


@slow
def test_a_node_follows_a_failover_of_postgresql(small_repository):
    with contextlib.ExitStack() as stack:
        old = stack.enter_context(postgresql.running())
        database = old.new_database()
        stack.enter_context(nodes.running(database, small_repository)).check("before")
        new = stack.enter_context(postgresql.running(primary=old))
        # One node has a name that follows the primary, and one has both hosts.
        name = stack.enter_context(contextlib.closing(wires.Cable(old.port)))
        by_name = database.replace(f":{old.port}/", f":{name.port}/")
        by_list = database.replace(f":{old.port}/", f":{old.port},127.0.0.1:{new.port}/")
        named = stack.enter_context(nodes.running(by_name, small_repository, token=UNUSED))
        listed = stack.enter_context(nodes.running(by_list, small_repository, token=UNUSED))
        assert (health(named), health(listed)) == (200, 200)
        old.stop()
        old.demote()
        old.start()
        assert (health(named), health(listed)) == (503, 503)
        new.promote()
        assert (named.check("a").status_code, listed.check("b").status_code) == (503, 200)
        name.target = new.port
        assert named.check("a").status_code == 200
        assert named.http.get(f"{named.url}/healthz").json()["machines"] == 3
        assert "secret" not in named.log + listed.log


def update(node: Node, name: str) -> None:
    """Report that a machine has committed 1.1.0, and then that it is still healthy."""
    for events in ((UPDATED,), ()):
        assert node.check(name, version="1.1.0", events=events).status_code == 200


# What a node sends to PostgreSQL. Until it gets Sync, PostgreSQL regards a session as active.
COMMIT, SYNC = b"Q\0\0\0\x0bCOMMIT", b"S\0\0\0\4"


@pytest.mark.parametrize(
    "mark",
    [pytest.param(COMMIT, marks=slow), SYNC],
    ids=["before the commit", "in a statement"],
)
def test_a_node_that_is_cut_off_in_a_transaction_does_not_block_the_other(
    request, small_repository, mark
):
    with contextlib.ExitStack() as stack:
        database = stack.enter_context(nodes.new_database(request, "postgresql"))
        port, pool = (
            request.getfixturevalue("postgres").port,
            stack.enter_context(ThreadPoolExecutor()),
        )
        cable = stack.enter_context(contextlib.closing(wires.Cable(port)))
        other = stack.enter_context(nodes.running(database, small_repository))
        far = database.replace(f":{port}/", f":{cable.port}/")
        cut = stack.enter_context(nodes.running(far, small_repository, token=other.token))
        other.start_rollout([f"m{number}" for number in range(9)])
        update(other, "m0")
        eventually(lambda: cut.ok("GET", "/rollouts")[0]["wave"] == 2)
        # The node is cut off while it opens the next wave.
        cable.cut_before(mark, after=b"wave 3 of 3 is open")
        lost = pool.submit(cut.request, "POST", "/rollouts/alpha/continue", json={"force": True})
        assert cable.is_cut.wait(30)
        started = time.monotonic()
        for name in ("m1", "m2"):
            update(other, name)
        assert time.monotonic() - started < 25
        eventually(lambda: other.ok("GET", "/rollouts")[0]["wave"] == 3)
        cable.repair()
        assert lost.result().status_code == 503
        eventually(lambda: health(cut) == 200)
        (rollout,) = cut.ok("GET", "/rollouts")
        assert [wave["state"] for wave in rollout["waves"]] == ["passed", "passed", "open"]
        log = [entry["text"] for entry in cut.ok("GET", "/activity")]
        assert [sum(f"wave {n} of 3 is open" in text for text in log) for n in (1, 2, 3)] == [1] * 3
        nodes.assert_counts_are_right(other)


@pytest.fixture
def webhook() -> Iterator[wires.Webhook]:
    with wires.serving(wires.Webhook()) as server:
        yield server


def texts(webhook: wires.Webhook, kind: str) -> list[str]:
    """Return the texts of the messages that say that a problem of one kind has begun."""
    return [
        message["text"]
        for message in webhook.messages
        if (message["kind"], message["state"]) == (kind, "firing")
    ]


def stops(webhook: wires.Webhook) -> list[str]:
    return texts(webhook, "rollout-stopped")


@pytest.mark.parametrize("kind", KINDS)
def test_the_webhook_gets_an_alert_once_even_if_it_was_down(
    request, kind, small_repository, webhook
):
    with (
        nodes.new_database(request, kind) as database,
        nodes.running(database, small_repository, "--webhook", webhook.url) as node,
    ):
        webhook.status = 0
        node.start_rollout(["m1", "m2"])
        node.check("m1", events=(ROLLED_BACK,))
        eventually(lambda: "cannot reach the webhook" in node.log)
        webhook.status = 200
        eventually(lambda: stops(webhook))
        node.ok("POST", "/rollouts/alpha/continue")
        node.ok("POST", "/rollouts/alpha/stop")
        eventually(lambda: len(stops(webhook)) >= 2)
        time.sleep(1.5)
        first, second = stops(webhook)
        assert "1.1.0 failed on 1 of 1 machine that tried it" in first
        assert "alice has stopped it" in second
        assert webhook.SECRET not in node.log


def test_a_held_fix_reaches_the_webhook_and_proa_status(
    in_memory, small_repository, webhook, monkeypatch, capsys
):
    held = autopilot.HeldPackage("runc", "1", "2", "web does not start", True, ("CVE-2027-1",))
    with nodes.running(in_memory / "db", small_repository, "--webhook", webhook.url) as node:
        token = node.new_token("autopilot", "ship")
        with contextlib.closing(Client(node.url, token)) as client:
            for _ in range(2):
                assert client.call(autopilot.report_run, "beta", True, "", [held]).held == (held,)
        eventually(lambda: texts(webhook, "security-fix-held"))
        monkeypatch.setenv("PROA_SERVER", node.url)
        monkeypatch.setenv("PROA_TOKEN", token)
        assert main(["status", "--fleet"]) == 4
        assert [main(["autopilot", "forget", "beta"]) for _ in range(2)] == [0, 7]
    fix = "holds back the security fix runc 2 (CVE-2027-1)"
    assert f"The autopilot of beta {fix}: web does not start." in capsys.readouterr().out
    assert texts(webhook, "security-fix-held") == [
        f"Proa: The autopilot of beta {fix}: web does not start.\nNext: `proa autopilot`"
    ]


@slow
def test_an_alert_outlasts_an_error_of_the_webhook_and_kill_9(database, small_repository, webhook):
    with nodes.running(database, small_repository, "--webhook", webhook.url) as node:
        webhook.status = 500
        node.start_rollout(["m1", "m2"])
        node.ok("POST", "/rollouts/alpha/stop")
        eventually(lambda: "status 500" in node.log)
        node.kill()
        webhook.status = 200
        node.start()
        eventually(lambda: stops(webhook))
        assert webhook.SECRET not in node.log


@slow
def test_only_one_of_two_nodes_sends_an_alert(request, small_repository, webhook):
    options = (small_repository, "--webhook", webhook.url)
    with (
        nodes.new_database(request, "postgresql") as database,
        nodes.running(database, *options) as node,
        nodes.running(database, *options, token=node.token),
    ):
        webhook.seconds = 2.5
        node.start_rollout(["m1", "m2"])
        node.ok("POST", "/rollouts/alpha/stop")
        eventually(lambda: stops(webhook))
        time.sleep(5)
        assert len(stops(webhook)) == 1
