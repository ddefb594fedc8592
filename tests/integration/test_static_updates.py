"""A machine follows a directory or a plain web server."""

import functools
import http.server
import json
import threading
from datetime import UTC, datetime, timedelta

import pytest

from proa.cli.main import main
from proa.factory.signing import builder, keys
from proa.machine.system.errors import Code
from proa.machine.update import probe
from proa.machine.update.state import Store
from proa.wire import manifest, offers
from support.machine import make_release
from support.updater import world_at


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("PROA_HOME", str(tmp_path / "USB disk"))
    with world_at(tmp_path / "USB disk") as world:
        world.publish(make_release("1.1.0"))
        world.configure(SERVER=world.repository.as_uri())
        yield world


def proa(command, *more):
    assert main([*command.split(), *map(str, more)]) == 0


def staged(world):
    candidate = Store(world.system).load().candidate
    return candidate and candidate.version


def test_a_machine_installs_only_what_is_offered_to_its_channel(world, capsys):
    proa("repo offer beta 1.1.0")
    assert world.proactl("update") == Code.BAD_ANSWER
    assert "proa repo offer" in capsys.readouterr().err
    proa("repo offer stable 1.1.0")
    world.publish(make_release("1.2.0"))
    assert world.proactl("update") == 0
    assert staged(world) == "1.1.0"
    assert not world.wire.requests


def test_a_plain_web_server_is_enough(world):
    proa("repo offer stable 1.1.0")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=world.path.parent)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as web:
        threading.Thread(target=web.serve_forever, args=(0.01,), daemon=True).start()
        world.configure(SERVER=f"static+http://127.0.0.1:{web.server_port}/USB%20disk/repository")
        status = world.proactl("update")
        web.shutdown()
    assert (status, staged(world)) == (0, "1.1.0")


def test_until_its_turn_a_machine_gets_the_previous_offer_which_is_not_pruned(world):
    proa("repo offer stable 1.1.0")
    world.publish(make_release("1.2.0"))
    proa("repo offer stable 1.2.0 --over 9999d")
    proa("repo prune --keep 1")
    assert (world.proactl("update"), staged(world)) == (0, "1.1.0")


def test_turns_are_spread_evenly():
    start = datetime(2027, 1, 1, tzinfo=UTC)
    offer = offers.SignedOffer("1.1.0", start, start + timedelta(days=4))
    days = [(offer.turn_of(f"{number:032x}") - start).days for number in range(1000)]
    assert all(200 < days.count(day) < 300 for day in range(4))


def test_a_withdrawal_unstages_the_version(world):
    proa("repo offer stable 1.1.0")
    assert world.proactl("update") == 0
    proa("repo withdraw 1.1.0")
    assert (world.proactl("update"), staged(world)) == (0, None)


def test_changed_and_expired_files_are_rejected(world):
    proa("repo offer beta 1.1.0")
    targets = world.repository / "metadata/2.targets.json"
    signed = targets.read_text()
    targets.write_text(signed.replace('  "beta"', '"stable"'))
    assert world.proactl("update") == Code.METADATA_UNTRUSTED
    targets.write_text(signed)
    proa("repo offer stable 1.1.0 --expires-timestamp 0s")
    assert world.proactl("update") == Code.METADATA_EXPIRED
    proa("repo refresh")
    world.target("1.1.0", manifest.USR).write_bytes(b"short")
    assert world.proactl("update") == Code.PAYLOAD_MISMATCH
    assert world.untouched() and not staged(world)


def test_removing_the_disk_does_not_count_against_the_update(world):
    proa("repo offer stable 1.1.0")
    assert world.proactl("update") == 0
    world.repository.rename(world.path / "away")
    assert (world.proactl("update"), staged(world)) == (Code.DOWNLOAD_FAILED, "1.1.0")

    def answer():
        world.system.path("/run/proa/probe").touch()
        assert probe.answer(world.system)
        return world.system.text("/run/proa/probe.json")

    assert "cannot update" not in answer()
    other_root = keys.init(world.path / "other", datetime.now(UTC))
    world.system.path("/usr/share/proa/root.json").write_bytes(other_root.read_bytes())
    assert "not signed by the keys" in answer()


def test_the_owner_can_name_a_repository_and_a_version_once(world):
    world.configure(SERVER=f"{world.url}/v1/update/")
    assert world.proactl("update", "--to", "1.1.0") == Code.USAGE
    assert world.proactl("update", "--from", str(world.repository), "--to", "1.1.0") == 0
    assert (world.proactl("update"), staged(world)) == (0, "1.1.0")  # the server offers nothing


def test_a_machine_leaves_a_withdrawn_version_only_with_a_permission(world):
    for version in ("0.9.0", "1.0.0"):
        world.publish(make_release(version))
    proa("repo offer stable 1.0.0")
    proa("repo withdraw 1.0.0")
    assert (world.proactl("update"), staged(world)) == (0, None)
    proa("repo allow-back 1.0.0")
    assert (world.proactl("update"), staged(world)) == (0, "0.9.0")


def test_revoking_a_stolen_key_undoes_its_offers(world, capsys):
    world.publish(make_release("1.2.0"))
    stolen = world.path / "stolen"
    builder.create(world.path / "keys", stolen, datetime.now(UTC), unattended=True)
    (stolen / "online").symlink_to(world.path / "keys/online")
    proa("repo offer stable 1.1.0")
    proa("repo offer stable 1.2.0 --keys", stolen)
    proa("keys revoke-builder --undo")
    assert "offered 1.2.0 to stable" in capsys.readouterr().out
    proa("repo list --json")
    (offer,) = json.loads(capsys.readouterr().out)["offers"]["stable"]
    assert offer["version"] == "1.1.0"
