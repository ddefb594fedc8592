"""What a fleet's directory sends, and what it keeps to itself."""

import argparse
import json
import sys
from datetime import UTC, datetime, timedelta

import pytest

from proa import paths
from proa.cli.common import fleet_deploy, machine_options
from proa.cli.main import main
from proa.deploy import project
from proa.factory import build, code, recipe, system
from proa.fleet import apps, directory
from proa.fleet.directory import FleetServer
from proa.fleet.first_machine import inputs, new_server, signing
from proa.release.keys import Keys
from proa.wire.errors import UserError


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.setenv("PROA_HOME", str(tmp_path / "home"))
    assert main(["init", str(tmp_path / "my-fleet")]) == 0
    monkeypatch.chdir(tmp_path / "my-fleet")
    fleet = directory.load_or_start()
    fleet.machines = {"web-1": "192.0.2.10", "web-2": "192.0.2.11"}
    fleet.server = FleetServer("web-1", "192.0.2.10", "", 1)
    fleet.save()
    return fleet


def shop(fleet, machines, service="{image: shop}"):
    file = fleet.directory / "compose.yaml"
    file.write_text(f"name: shop\nservices:\n  web: {service}\n")
    apps.record(fleet, project.load([file]), machines, {"domain": ["shop.example.org"]})
    return apps.load(fleet, "shop")


def test_each_fleet_has_its_own_keys_and_login(fleet, monkeypatch):
    (fleet.directory / "shop").mkdir()
    monkeypatch.chdir("shop")
    assert paths.fleet_data_dir() == fleet.private
    monkeypatch.chdir(fleet.directory.parent)
    assert paths.fleet_data_dir() == paths.data_dir()


def test_the_first_machine_gets_no_offline_key(fleet):
    signing.create(fleet, Keys(fleet.keys))
    assert [name for name in signing.for_autopilot(fleet) if ".pem" in name] == ["builder.pem"]
    assert not [name for name in signing.for_builds(fleet) if ".pem" in name]
    fleet.signing = signing.MANUAL
    signing.create(fleet, Keys(fleet.keys))
    assert "builder.pem" not in signing.for_autopilot(fleet)


def test_the_owner_is_reminded_three_months_before_the_keys_expire(fleet):
    signing.create(fleet, Keys(fleet.keys))
    now = datetime.now(UTC)
    assert not signing.reminder(fleet, now + timedelta(days=270))
    assert "proa keys renew --publish" in signing.reminder(fleet, now + timedelta(days=280))


def test_only_the_files_that_builds_need_are_sent(fleet):
    (fleet.directory / "proa.backup").touch()
    (fleet.directory / "recipe.toml").rename("base.toml")
    (fleet.directory / "recipe.toml").write_text('[os]\nextends = "base.toml"\n')
    (fleet.directory / "server.env").write_bytes(b"\xef\xbb\xbfA=b `c`\r\n")
    sent = inputs.collect(fleet.directory).directories
    assert sent["fleet"].keys() == {"autopilot.toml", "recipe.toml", "base.toml"}
    assert sent["settings"] == {"environment": b"A='b `c`'\n"}
    assert not any(name.startswith("src/proa/lab/") for name in sent["source"])
    assert {f"src/proa/{file.relative_to(paths.PACKAGE)}" for file in code.of_server()} <= {
        *sent["source"]
    }


def test_only_a_recipe_with_the_key_has_the_server(fleet):
    plan = recipe.load(fleet.directory / "recipe.toml")
    assert "python3-fastapi" in {*plan.packages} - {*recipe.load(recipe.DEFAULT).packages}
    assert build.own_inputs(plan)["system files"] != system.fingerprint()
    (fleet.directory / "recipe.toml").write_text('[os]\nextends = "proa"\n')
    with pytest.raises(UserError, match="does not include the update server"):
        inputs.collect(fleet.directory)


def test_a_replacement_uses_no_version_that_a_machine_may_have(fleet, tmp_path):
    collected = inputs.collect(fleet.directory)
    assert new_server.next_version(tmp_path, collected, []) == "1.0.0"
    assert new_server.next_version(tmp_path, collected, ["1.10.7", "1.9.0"]) == "1.11.0"


def test_an_application_goes_to_the_first_machine_and_then_where_it_is(fleet):
    def chosen(*names):
        args = argparse.Namespace(ssh=None, group=None, label=[])
        return [address.destination for address in machine_options.choose(args, names, "shop")]

    assert chosen() == ["core@192.0.2.10"]
    shop(fleet, ["web-2"])
    assert chosen() == chosen("web-2", "root@192.0.2.11") == ["core@192.0.2.11"]


def test_a_changed_secret_is_a_change_but_stays_out_of_git(fleet):
    assert not apps.has_changed(fleet, shop(fleet, ["web-1"]))
    before = paths.fleet_file().read_text()
    (fleet.directory / ".env").write_text("PASSWORD=new\n")
    assert apps.has_changed(fleet, apps.load(fleet, "shop"))
    shop(fleet, ["web-1"])
    assert paths.fleet_file().read_text() == before


def test_the_autopilot_gets_no_copy_that_could_do_harm(fleet):
    assert not apps.why_untested(fleet, shop(fleet, ["web-1"]))
    assert "other hosts" in apps.why_untested(fleet, shop(fleet, ["web-1"], "{network_mode: host}"))
    assert "secrets" in apps.why_untested(fleet, shop(fleet, ["web-2"]))


@pytest.mark.parametrize(
    "change", [{"machines": {"web-1": "-oProxyCommand=x"}}, {"machines": {}}, {"id": "../x"}]
)
def test_a_damaged_file_gets_a_clear_error(fleet, change, capsys):
    file = paths.fleet_file()
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    assert main(["deploy"]) == 1
    assert "damaged" in capsys.readouterr().err


def test_an_application_is_not_sent_without_the_variables_of_last_time(fleet, monkeypatch, capsys):
    monkeypatch.setenv("TAG", "2")
    shop(fleet, ["web-1"], "{image: 'shop:$TAG'}")
    assert list(fleet_deploy._projects(fleet))
    monkeypatch.delenv("TAG")
    assert not list(fleet_deploy._projects(fleet))
    assert "does not set TAG" in capsys.readouterr().err


def test_an_installation_waits_for_that_of_a_first_machine(fleet):
    with (
        directory.installing(print, replaces_first=True),
        pytest.raises(SystemExit, match="Waiting"),
    ):
        directory.installing(sys.exit, replaces_first=False).__enter__()
