"""The updater downloads payloads from a real server and repository, some of them manipulated."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest
from tuf.api.metadata import TargetFile
from tuf.ngclient import Updater

from proa.factory.signing import repository, targets
from proa.machine.system.errors import Code
from proa.machine.system.machine import size_words
from proa.machine.update import payload as machine_payload
from proa.machine.update import progress, stage
from proa.machine.update.state import MAX_DEATHS, Store
from proa.wire.payload.unpack import Resources
from support import payload_machine
from support.machine import make_release
from support.payload_machine import Pair
from support.updater import World, world_at

Output = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Pair:
    return payload_machine.make_pair(tmp_path_factory.mktemp("pair"))


@pytest.fixture
def world(tmp_path: Path, pair: Pair, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with world_at(tmp_path, pair.old) as world:
        yield world
    assert world.untouched("grub/grubenv", "EFI/Linux/proa-a.efi")


@pytest.fixture
def output(capsys: Output) -> Output:
    """Capture the output of commands."""
    return capsys


def ship(world: World, pair: Pair) -> None:
    """Publish both releases, the second with payloads, and offer the second."""
    world.publish(pair.old)
    files = []
    for name, payload in (("delta", pair.delta), ("full", pair.full)):
        files.append(world.path / name)
        files[-1].write_bytes(payload.data)
    world.publish(pair.new, payloads=files)
    world.offer(pair.new.version)


def count_requests(world: World, end: str) -> int:
    return sum(path.endswith(end) for _, path, _ in world.wire.requests)


def printed_sizes(pair: Pair) -> tuple[str, str]:
    """Return the sizes of the delta and of the release. Both depend on the host's libzstd."""
    written = sum(map(len, pair.new.content.values()))
    return size_words(len(pair.delta.data)), size_words(written)


def test_sizes_are_printed_with_three_digits() -> None:
    assert size_words(56_400) == "56.4 kB"
    assert size_words(246_000) == "246 kB"


def test_a_machine_can_update_with_a_delta(world: World, pair: Pair, output: Output) -> None:
    ship(world, pair)
    size, written = printed_sizes(pair)
    assert world.proactl("update", "--check") == 0
    assert f"a {size} delta from 1.0.0 ({written} to write)" in output.readouterr().out
    assert count_requests(world, ".payload") == 0
    assert world.proactl("update") == 0
    assert f"delta from 1.0.0: {size} downloaded, {written} written" in output.readouterr().err
    assert count_requests(world, "usr.erofs") == 0
    assert world.machine.boot().version == "1.1.0"


@pytest.mark.parametrize(("setting", "way"), [("full", "full image"), ("image", "raw image")])
def test_the_payload_setting_selects_the_download(
    world: World, pair: Pair, output: Output, setting: str, way: str
) -> None:
    ship(world, pair)
    world.configure(SERVER=f"{world.url}/v1/update/", GROUP="stable", PAYLOAD=setting)
    assert world.proactl("update") == 0
    out = output.readouterr().err
    assert f"{way}: " in out
    assert f"not using the delta from 1.0.0: PAYLOAD={setting} is set" in out
    assert world.machine.boot().version == "1.1.0"


def test_the_cost_of_an_update_can_be_printed_as_json(
    world: World, pair: Pair, output: Output
) -> None:
    ship(world, pair)
    assert world.proactl("update", "--check", "--json") == 0
    cost = json.loads(output.readouterr().out)["cost"]
    (delta,) = (world.repository / "targets").rglob("*from-*.payload")
    assert (cost["kind"], cost["origin"], cost["skipped"]) == ("delta", "1.0.0", [])
    assert cost["fetch"] == delta.stat().st_size
    outputs = ("usr.erofs", "usr.verity", "proa.efi")
    assert cost["write"] == sum((pair.directories[1] / name).stat().st_size for name in outputs)
    assert cost["seconds"] is None  # this machine has not downloaded anything yet
    world.configure(SERVER=f"{world.url}/v1/update/", GROUP="stable", PAYLOAD="image")
    assert world.proactl("update", "--check", "--json") == 0
    cost = json.loads(output.readouterr().out)["cost"]
    assert (cost["kind"], cost["origin"], cost["fetch"]) == ("images", "", cost["write"])
    assert [reason.partition(":")[0] for reason in cost["skipped"]] == [
        "delta from 1.0.0",
        "full image",
    ]


def test_a_delta_that_kills_the_updater_is_skipped_with_a_reason(
    world: World, pair: Pair, output: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    ship(world, pair)
    size, written = printed_sizes(pair)

    def killed(*_: object) -> NoReturn:
        raise payload_machine.Stop

    with monkeypatch.context() as patch:
        patch.setattr(machine_payload, "unpack", killed)
        for death in range(MAX_DEATHS):
            assert world.proactl("update", "--check") == 0
            out = output.readouterr().out
            assert f"a {size} delta from 1.0.0 ({written} to write)" in out, death
            with pytest.raises(payload_machine.Stop):
                world.proactl("update")
    assert world.proactl("update", "--check") == 0
    out = output.readouterr().out
    assert re.search("1.1.0 is available: a [0-9.]+ kB full image ", out)
    assert f"; not using the delta from 1.0.0: the updater was killed {MAX_DEATHS} times" in out
    assert world.proactl("update") == 0
    assert world.proactl("status") == 0
    out = output.readouterr().out
    assert re.search(f"Download  1.1.0 as a [0-9.]+ kB full image, {written} written in ", out)
    assert f"; not using the delta from 1.0.0: the updater was killed {MAX_DEATHS} times" in out
    assert world.machine.boot().version == "1.1.0"


def test_a_check_shows_why_an_earlier_run_rejected_the_delta(
    world: World, pair: Pair, output: Output
) -> None:
    """The first run rejects the delta and is interrupted during the next download."""
    ship(world, pair)
    (delta,) = (world.repository / "targets").rglob("*from-*.payload")
    data = bytearray(delta.read_bytes())
    data[-1] ^= 1
    delta.write_bytes(data)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine_payload, "open_resources", interrupt_second())
        assert world.proactl("update") == 130
    output.readouterr()
    assert world.proactl("update", "--check") == 0
    out = output.readouterr().out
    assert re.search("1.1.0 is available: a [0-9.]+ kB full image ", out)
    assert "; not using the delta from 1.0.0: " in out
    assert "is not what was signed (its sha256 differs)" in out


def interrupt_second() -> Callable[..., Resources]:
    """Return an ``open_resources`` that is interrupted when the second payload begins."""
    calls, begin = 0, machine_payload.open_resources

    def open_resources(*arguments: Any) -> Resources:
        nonlocal calls
        calls += 1
        if calls == 2:
            raise KeyboardInterrupt
        return begin(*arguments)

    return open_resources


LENGTHS: tuple[object, ...] = (-1, 0, 1, 1 << 20, 1 << 80, True, None, "12", [])
INVALID_METADATA: dict[str, object] = {
    "nothing": None,
    "a word": "proa",
    "a list": [],
    "a list inside": {"proa": []},
    "an empty object": {"proa": {}},
    "an invalid head": {"proa": {"head": 7}},
    "no length": {"proa": {"head": {"sha256": "0" * 64}}},
    **{
        f"a length of {length!r}": {
            "proa": {
                "head": {"length": length, "sha256": "0" * 64},
                "encoder": payload_machine.ENCODER,
                "source": "",
                "from": "",
                "scratch": 0,
            }
        }
        for length in LENGTHS
    },
    "huge scratch space": {
        "proa": {
            "head": {"length": 100, "sha256": "0" * 64},
            "encoder": payload_machine.ENCODER,
            "source": "",
            "from": "",
            "scratch": 1 << 90,
        }
    },
    "an encoder of a megabyte": {
        "proa": {
            "head": {"length": 100, "sha256": "0" * 64},
            "encoder": "x" * (1 << 20),
            "source": {"a": 1},
            "from": ["b"],
            "scratch": 0,
        }
    },
}


@pytest.mark.parametrize("case", INVALID_METADATA)
def test_the_raw_image_is_used_if_payload_metadata_is_invalid(
    world: World, pair: Pair, output: Output, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is signed, but in a newer format or simply wrong."""
    make = targets._payload_target

    def invalid_target(*arguments: object, **more: object) -> object:
        target = make(*arguments, **more)  # type: ignore[arg-type]
        target.unrecognized_fields = (
            {} if INVALID_METADATA[case] is None else {"custom": INVALID_METADATA[case]}
        )
        return target

    monkeypatch.setattr(targets, "_payload_target", invalid_target)
    ship(world, pair)
    assert world.proactl("update") == 0
    error = output.readouterr().err
    assert "raw image: " in error
    assert len(error) < 5000
    assert world.machine.boot().version == "1.1.0"


def test_targets_without_a_sha256_are_not_trusted(
    world: World, pair: Pair, output: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    ship(world, pair)

    def other_hash(_: object, path: str) -> TargetFile:
        return TargetFile(100, {"sha512": "0" * 128}, path)

    monkeypatch.setattr(Updater, "get_targetinfo", other_hash)
    assert world.proactl("update") == Code.METADATA_UNTRUSTED
    assert "is signed without its sha256" in output.readouterr().err


# --- Old, mixed and withdrawn metadata ----------------------------------------------------------


def metadata(world: World) -> dict[str, bytes]:
    folder = world.repository / "metadata"
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


def test_an_old_copy_of_the_repository_is_rejected(
    world: World, pair: Pair, output: Output
) -> None:
    world.publish(make_release("1.0.5"))
    world.offer("1.0.5")
    older = metadata(world)
    ship(world, pair)
    assert world.proactl("update", "--check") == 0
    # An attacker serves an old copy of the repository that has not expired.
    world.offer("1.0.5", allow_downgrade=True)
    world.wire.instead = {f"/{name}": data for name, data in older.items()}
    assert world.proactl("update") == Code.METADATA_UNTRUSTED
    assert "1.0.5" not in {path.name for path in world.machine.dev.iterdir()}
    assert world.bootable() == {"EFI/Linux/proa-a.efi"}
    world.wire.instead = {}
    world.offer("1.1.0")
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.1.0"


@pytest.mark.parametrize("role", ["timestamp", "snapshot", "targets"])
@pytest.mark.parametrize("seen", [False, True])
def test_metadata_from_two_states_of_the_repository_is_rejected(
    world: World, pair: Pair, output: Output, role: str, seen: bool
) -> None:
    """One file is from an older state of the repository, under the newer one's name."""
    world.publish(make_release("1.0.5"))
    older = metadata(world)
    ship(world, pair)
    if seen:
        assert world.proactl("update", "--check") == 0
        shutil.rmtree(world.system.state_dir / "tuf")
    newer = metadata(world)

    def last(files: dict[str, bytes]) -> str:
        if role == "timestamp":
            return "timestamp.json"
        return max(
            (name for name in files if name.endswith(f".{role}.json")),
            key=lambda name: int(name.partition(".")[0]),
        )

    world.wire.instead = {f"/{last(newer)}": older[last(older)]}
    code = world.proactl("update")
    assert code == Code.METADATA_UNTRUSTED, output.readouterr().err
    assert world.bootable() == {"EFI/Linux/proa-a.efi"}
    world.wire.instead = {}
    assert world.proactl("update") == 0


def test_a_version_that_is_withdrawn_during_the_download_is_not_installed(
    world: World, pair: Pair, output: Output
) -> None:
    ship(world, pair)
    world.wire.missing = ".payload"
    world.wire.cut_after = 0
    assert world.proactl("update") == Code.DOWNLOAD_FAILED
    world.wire.missing, world.wire.cut_after = "never", None
    # The server still offers it, but it is not signed any more.
    repository.resign(world.repository, world.path / "keys", world.now, withdraw=pair.new.version)
    assert world.proactl("update") in (0, Code.METADATA_UNTRUSTED)
    assert world.bootable() == {"EFI/Linux/proa-a.efi"}
    newer = make_release("1.2.0")
    world.ship(newer)
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.2.0"


def test_a_newer_version_replaces_an_unfinished_download(
    world: World, pair: Pair, output: Output
) -> None:
    ship(world, pair)
    world.configure(SERVER=f"{world.url}/v1/update/", GROUP="stable", PAYLOAD="image")
    world.wire.cut_after = 0
    assert world.proactl("update") == Code.DOWNLOAD_FAILED
    state = Store(world.system).load()
    assert state.download is not None and state.download.version == "1.1.0"
    world.wire.cut_after = None
    world.ship(make_release("1.2.0"))
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.2.0"


def test_rollback_fails_while_an_updater_is_running(
    world: World, pair: Pair, output: Output
) -> None:
    ship(world, pair)
    with progress.lock(world.system):
        assert world.proactl("rollback") == Code.BUSY
        message = output.readouterr().err
    assert "another updater is running (process " in message
    assert "proactl status" in message
    assert world.proactl("update") == 0


def test_rollback_fails_after_an_interrupted_update(
    world: World, pair: Pair, output: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other slot is half written, so there is no version to roll back to."""
    ship(world, pair)

    def stopped(*_: object) -> NoReturn:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(stage.Staging, "_write_small", stopped)
        assert world.proactl("update") == 130
    assert world.proactl("rollback") == Code.NOTHING_TO_GO_BACK_TO
    assert world.bootable() == {"EFI/Linux/proa-a.efi"}
    assert world.machine.boot().version == "1.0.0"
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.1.0"


# --- Mirrors ------------------------------------------------------------------------------------

PORTAL = b"<html>Please log in</html>"


def serves(folder: Path, damaged: str = "never") -> Callable[[str], tuple[int, bytes]]:
    """Return a mirror of ``folder``. It damages files whose name contains ``damaged``."""

    def behave(path: str) -> tuple[int, bytes]:
        file = folder / path.removeprefix("/repository/")
        if not file.is_file():
            return 404, b""
        data = file.read_bytes()
        return 200, data[::-1] if damaged in file.name else data

    return behave


@pytest.mark.parametrize("mirror", ["portal", "gone", "stale", "wrong manifest", "wrong payloads"])
def test_a_bad_mirror_is_skipped(world: World, pair: Pair, output: Output, mirror: str) -> None:
    world.publish(make_release("1.0.5"))
    stale = world.path / "stale"
    shutil.copytree(world.repository, stale)
    ship(world, pair)
    behave = {
        "portal": lambda path: (200, PORTAL),
        "gone": lambda path: (404, b""),
        "stale": serves(stale),
        "wrong manifest": serves(world.repository, "manifest"),
        "wrong payloads": serves(world.repository, ".payload"),
    }
    world.wire.mirrors["bad"] = behave[mirror]
    assert world.proactl("update") == 0, output.readouterr().err
    error = output.readouterr().err
    assert "delta from 1.0.0: " in error
    assert ("trying the next mirror" in error) == (mirror != "wrong payloads")
    assert any(path.startswith("/bad/") for _, path, _ in world.wire.requests)
    assert world.machine.boot().version == "1.1.0"


def test_a_wrong_signature_is_reported_even_if_a_mirror_is_down(
    world: World, pair: Pair, output: Output
) -> None:
    ship(world, pair)
    world.wire.mirrors["bad"] = lambda path: (503, b"")
    world.wire.instead = {"/timestamp.json": PORTAL}
    assert world.proactl("update") == Code.METADATA_UNTRUSTED
    world.wire.mirrors["bad"] = lambda path: (200, PORTAL)
    world.wire.instead = {}
    world.wire.missing = "/timestamp.json"
    assert world.proactl("update") == Code.METADATA_UNTRUSTED
    assert world.bootable() == {"EFI/Linux/proa-a.efi"}
