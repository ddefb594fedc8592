"""A machine and a server of a released commit update to this checkout, roll back, and update again.

The tests of a commit share the machine, and each needs those before it.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import urllib.request
import uuid
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions, tour
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.tour import Tour
from proa.testbed import process, up
from proa.testbed.machines import machine
from proa.testbed.site import Site
from support import owner, released
from support.released import OldSite

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

OLD, NEW = released.VERSION, "1.0.0"
COMMITS = [
    *(pytest.param(commit, marks=pytest.mark.slow) for commit in released.COMMITS[:-1]),
    released.COMMITS[-1],
]

# Their JSON fields are compared, if the release has the command.
QUERIES = (
    *("proactl status", "proactl slots", "proactl health", "proactl containers"),
    *("proactl config status", "proactl config validate web.yaml", "proactl config diff web.yaml"),
    *("proactl extension list", "proactl cluster status", "proactl reboot status"),
    *("proactl group status db", "proactl group history db"),
    *(
        "proa machines",
        "proa channel list",
        "proa group list",
        "proa group set shop --channel alpha",
    ),
    *("proa keys list", "proa repo list", "proa repo refresh", "proa cluster list", "proa reboots"),
    *("proactl apps", "proactl apps history notes", "proactl apps backup notes --list"),
    *("proa apps", "proa apps history notes"),
)


def fields(value, path):
    """Yield the paths of all fields in a JSON value. Keys that are data become ``*``."""
    if isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            inner = f"{path}.{key if re.fullmatch('[a-z][a-z0-9_]*', key) else '*'}"
            yield inner
            yield from fields(item, inner)


@dataclass
class Installation:
    """A machine and its update server. ``printed`` has the JSON fields of each version."""

    stage: Tour
    old: OldSite
    version: str = OLD
    expected: dict = field(default_factory=dict)
    printed: dict = field(default_factory=lambda: {OLD: set(), NEW: set()})

    @property
    def site(self):
        return self.old if self.version == OLD else self.stage.site

    def had(self, command):
        return " ".join(command.split()[:3]) in released.recorded(self.old.commit, "commands", list)

    def serve(self, site):
        stage = self.stage
        if stage.server:
            process.stop(stage.server)
        log = site.home / "server.log"
        stage.server = site.serve(port=stage.server_port, log=log, die_with_parent=True)

    def ask(self, command, *more):
        """Run a command of the running version with --json, and note its fields."""
        program, *words = *command.split(), *more, "--json"
        if program == "proa":
            output = self.site.proa(*words)
        else:
            output = self.stage.run(f"sudo {shlex.join([program, *words])} 2>/dev/null || true")
        value = json.loads(output)
        assert not (isinstance(value, dict) and value.get("error")), value
        self.printed[self.version].update(fields(value, f"{command}: "))
        return value

    def ask_all(self):
        for command in filter(self.had, QUERIES):
            self.ask(command)
        with urllib.request.urlopen(f"http://127.0.0.1:{self.stage.server_port}/healthz") as answer:
            self.printed[self.version].update(fields(json.load(answer), "GET /healthz: "))

    def reboot_into(self, version):
        """Reboot, and return what the owner sees."""
        actions.reboot_into(self.stage, version)
        self.version = version
        self.stage.run(actions.STOP_TIMER)
        probes = owner.PROBES + (owner.APPLICATION_PROBES if self.had("proa deploy") else ())
        return {command: self.stage.run(command) for command in probes}


@pytest.fixture(scope="module", params=COMMITS)
def web(request):
    released.sources(request.param)
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        old = OldSite(stage.site.home, stage.site.cache, request.param)
        web = Installation(stage, old)
        releases.make_keys(stage.site)
        image = released.release(old)
        web.ask("proa publish", image, "--no-payloads")
        web.ask("proa channel set", "alpha", OLD)
        stage.server_port = machine.free_port()
        web.serve(old)
        install(web, image)
        web.expected = web.reboot_into(OLD)
        yield web


def install(web: Installation, image: Path):
    """Start a machine, and fill it as an owner would."""
    stage = web.stage
    url = f"http://10.0.2.2:{stage.server_port}"
    config = owner.CONFIG.replace("SERVER", url)
    if web.had("proa cluster"):
        config += web.old.proa("cluster", "new", "--size", "1", "--url", url).partition("proa:\n")[
            2
        ]
    stage.cluster = cluster.create(stage.site, image)
    stage.cluster.add("web", config)
    stage.cluster.start("web")
    stage.machine, stage.shell = stage.cluster.machines["web"], stage.cluster.shells["web"]
    up.wait_for_boot(*stage.current(), print)
    wait_for(stage.cluster, "web", "ran", "cat /srv/runs")
    stage.run(r"printf '#cloud-config\nhostname: db\nunknown: 1\n' >web.yaml")
    if web.had("proa cluster"):
        wait_for(stage.cluster, "web", "1 member, healthy")
        stage.run("sudo proactl group push db web.yaml")
    # The first release finds its slot by a link of udev, which systemd-nspawn does not run.
    root_hash = json.loads((image / "manifest.json").read_text())["usr"]["root_hash"]
    link = f"L /dev/disk/by-partuuid/{uuid.UUID(root_hash[:32])} - - - - /dev/vda3"
    stage.run(f"echo {link} | sudo tee /etc/tmpfiles.d/lab.conf")
    script = owner.EARLY_SETUP.get(web.old.commit, "") + owner.SETUP
    stage.shell.run(
        f"sudo sh -ec {shlex.quote(script)}", stdin=actions.container_image(stage), timeout=300
    )
    if web.had("proa deploy"):
        compose = web.old.home / "notes/compose.yaml"
        compose.parent.mkdir()
        compose.write_text(owner.APPLICATION)
        web.old.proa("deploy", compose, "web", "--backup", "/srv/restic")
        stage.run(owner.APPLICATION_SETUP)


def test_everything_runs_after_the_update(web, release):
    site = web.stage.site
    web.ask("proactl update")  # the old server records the machine
    web.ask_all()
    web.serve(site)
    web.version = NEW
    assert [one["version"] for one in web.ask("proa machines")] == [OLD]
    assert "shop" in site.proa("group", "list")
    web.ask("proa publish", release, "--no-payloads")
    web.ask("proa channel set", "alpha", OLD)
    site.proa("machines", "approve", "--all")
    started = site.proa("rollout", "start", "alpha", NEW)
    assert ("depends on unsigned reports" in started) is not web.had("proa token create")
    web.version = OLD
    web.ask("proactl update --check")
    web.ask("proactl update")
    web.ask("proactl status")
    assert web.reboot_into(NEW) == web.expected
    web.ask("proactl update")
    (rollout,) = json.loads(site.proa("rollout", "--json"))
    assert (rollout["state"], rollout["waves"][0]["committed"]) == ("running", 1)
    web.ask_all()


def test_everything_runs_after_a_rollback(web):
    assert web.version == NEW
    web.ask("proactl rollback")
    web.ask("proactl status")
    assert web.reboot_into(OLD) == web.expected


def test_the_old_server_opens_what_the_new_one_has_written(web):
    """A release with another schema gets the copy of its database (docs/guides/server.md)."""
    process.stop(web.stage.server)
    for copy in web.old.home.glob("server.db.schema-?"):
        copy.replace(web.old.home / "server.db")
    web.serve(web.old)
    assert len(web.ask("proa machines")) == 1
    assert "shop" in web.old.proa("group", "list")
    web.old.proa("channel", "set", "alpha", NEW)
    assert NEW in web.old.proa("repo", "list")
    web.old.proa("repo", "resign")


def test_everything_runs_after_the_second_update(web):
    assert web.version == OLD
    web.serve(web.stage.site)
    web.ask("proactl update", "--force")
    assert web.reboot_into(NEW) == web.expected


def test_the_new_version_can_install_another_one(web):
    assert web.version == NEW
    web.site.proa("channel", "set", "alpha", OLD, "--allow-downgrade")
    web.ask("proactl update --check", "--allow-downgrade")
    web.ask("proactl update", "--allow-downgrade")
    assert web.ask("proactl status")["staged"]


def test_json_fields_are_still_there(web):
    def old_fields():
        web.reboot_into(OLD)  # the old version has not rolled back yet
        web.ask("proactl rollback", "--force")
        return web.printed[OLD]

    promised = released.recorded(web.old.commit, "json", old_fields)
    assert sorted(promised - web.printed[NEW]) == []


@pytest.mark.parametrize("commit", released.COMMITS)
def test_old_and_new_code_use_the_same_keys(commit, tmp_path):
    """The machines above trust keys from the cache, which this checkout has made."""
    old, new = OldSite(tmp_path, paths.cache_dir(), commit), Site(tmp_path, paths.cache_dir())
    old.proa("keys", "init")
    new.proa("keys", "rotate", "targets")
    old.proa("keys", "renew")
