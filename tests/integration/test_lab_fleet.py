"""Run ``proa lab fleet`` against ``proa serve``."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator

import pytest

from proa.cli import main
from proa.lab.services import simulation
from proa.lab.services.simulated_machine import Behaviour
from proa.lab.services.simulation import Fleet
from proa.testbed import process, site
from proa.testbed.site import Site
from proa.wire.errors import UserError
from support.releases import make_release


@pytest.fixture(scope="module")
def served(tmp_path_factory) -> Iterator[tuple[Site, str]]:
    home = tmp_path_factory.mktemp("fleet")
    here, port = Site(home, home / "cache"), site.server_port()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"PROA_HOME": home, "PROA_SERVER": "local", "PROA_DB": ""}.items():
            patch.setenv(name, str(value))
        proa("keys", "init")
        proa("publish", make_release(home / "release", "1.1.0"), "--no-payloads")
        proa("channel", "set", "beta", "1.1.0")
        options = ("--check-interval", "5s")
        server = here.serve(*options, port=port, log=home / "server.log", die_with_parent=True)
        yield here, f"http://127.0.0.1:{port}"
        process.stop(server)


def proa(*arguments: object) -> None:
    args = main.parse(list(map(str, arguments)))
    assert args.module.run(args) == 0


@pytest.fixture
def ask(capsys) -> Callable:
    def run(*arguments: object):
        capsys.readouterr()
        proa(*arguments, "--json")
        return json.loads(capsys.readouterr().out)

    return run


def wait_until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.1)


def test_the_command_enrols_and_updates_machines_until_it_is_stopped(served, ask):
    here, url = served
    options = ("--machines=50", "--group=beta", "--failure-rate=20%", "--install-time=1s", "--json")
    log = here.home / "fleet.log"
    started = here.start("lab", "fleet", "--server", url, *options, log=log)
    with process.stopped_on_error(started):
        wait_until(lambda: sum(bool(m["verdict"]) for m in ask("machines", "--group=beta")) == 50)
    process.stop(started, grace=30)
    summary = json.loads(log.read_text()[log.read_text().index("{") :])
    failed = ask("machines", "--group=beta", "--status=rolled-back", "--trust=signed")
    assert 0 < len(failed) < 25
    assert summary["rolled_back"] == {"1.1.0": len(failed)}
    assert summary["versions"] == {"1.0.0": len(failed), "1.1.0": 50 - len(failed)}
    assert (summary["enrolled"], summary["errors"]) == (50, 0)
    assert not any(token["valid"] for token in ask("token", "list"))


def test_a_fleet_that_starts_again_has_the_same_machines_and_keys(served, ask):
    token = ask("token", "create", "again", "--scope=enrol", "--uses=20")["token"]
    for _ in range(2):
        with Fleet(served[1], 20, Behaviour(group="alpha"), token) as running:
            wait_until(lambda: running.summary().enrolled == 20)
        assert running.summary().errors == 0
    assert len(ask("machines", "--group=alpha")) == 20


def test_unsigned_machines_wait_for_an_approval(served, ask):
    here, url = served
    options, log = ("--machines=5", "--group=stable", "--unsigned", "--json"), here.home / "old.log"
    started = here.start("lab", "fleet", "--server", url, *options, log=log)
    with process.stopped_on_error(started):
        wait_until(lambda: len(ask("machines", "--group=stable")) == 5)
    process.stop(started, grace=30)
    assert json.loads(log.read_text()[log.read_text().index("{") :])["enrolled"] == 0
    assert {machine["trust"] for machine in ask("machines", "--group=stable")} == {"pending"}


def test_the_command_ends_after_the_given_time(served, ask):
    options = ("--machines=1", "--group=alpha", "--unsigned", "--for=1s")
    assert ask("lab", "fleet", "--server", served[1], *options)["errors"] == 0


def test_an_unknown_group_ends_the_command(served):
    with pytest.raises(UserError, match="no group or channel 'typo'"):
        proa("lab", "fleet", "--server", served[1], "--group=typo", "--machines=1", "--for=30s")


@pytest.mark.parametrize(
    "url", ["http://updates.invalid", "http://127.0.0.1@updates.invalid", "https://[::1]", ":80"]
)
def test_only_http_on_the_loopback_interface_is_a_valid_address(url):
    with pytest.raises(UserError, match="only to this host"):
        simulation.address(url)
