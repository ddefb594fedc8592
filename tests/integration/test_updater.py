"""Test the updater with a real server, a real signed repository, and a machine made of files.

Each error has its own exit code and a message that says what to do. No error changes the running
slot.
"""

from __future__ import annotations

import errno
import json
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from proa.factory.signing import builder, keys, repository
from proa.machine.commands import status, update_engine_client
from proa.machine.system import downloads, http
from proa.machine.system.errors import Code
from proa.machine.system.machine import Completed, run_command
from proa.machine.update import progress
from proa.machine.update.state import Store
from proa.server import context
from proa.server.updates import machines, rollouts
from proa.wire import manifest, omaha
from proa.wire.event import Event
from support import thief
from support.machine import FragileFiles, Nature, make_release, make_verified_release
from support.read_errors import unreadable
from support.updater import World, world_at

pytestmark = pytest.mark.skipif(
    shutil.which("veritysetup") is None, reason="needs veritysetup (Debian: cryptsetup-bin)"
)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with world_at(tmp_path) as world:
        yield world


Output = pytest.CaptureFixture[str]


def check_fails(world: World, code: Code, output: Output, *fragments: str) -> str:
    """Run an update that must fail with this code and message, and must change nothing."""
    output.readouterr()
    assert world.proactl("update") == code
    message = output.readouterr().err
    for fragment in fragments:
        assert fragment in message
    assert "Traceback" not in message
    assert world.untouched()
    assert world.bootable() == {"EFI/Linux/proa-a.efi"}
    return message


def test_an_update_with_real_signatures_and_dm_verity_succeeds(
    world: World, tmp_path: Path, output: Output
) -> None:
    world.machine.verity = lambda command: run_command(command, 60)
    world.ship(make_verified_release("1.1.0", tmp_path / "made"))
    assert world.proactl("update", "--check") == 0
    assert "1.1.0 is available" in output.readouterr().out
    assert world.untouched()
    world.machine.log_in("anna")
    assert world.proactl("update", "--scheduled") == 0
    out = output.readouterr()
    assert "1.1.0 is staged; it starts in 2 min" in out.out
    assert "written" in out.err
    assert world.untouched("grub/grubenv")
    assert world.proactl("status", "--json") == 0
    status = json.loads(output.readouterr().out)
    assert status["staged"]["version"] == "1.1.0"
    assert "it starts in 2 min" in status["reboot"]
    assert world.proactl("update") == 0
    assert "1.1.0 is already staged" in output.readouterr().out
    assert world.machine.reboot_pending
    assert world.machine.boot().version == "1.1.0"
    assert world.proactl("status") == 0
    assert "1.1.0 in slot b, on trial until" in output.readouterr().out
    assert world.proactl("health", "--boot") == 0
    assert world.proactl("status") == 0
    assert "1.1.0 in slot b, committed" in output.readouterr().out
    assert world.proactl("update") == 0
    assert not Store(world.system).load().events
    (report,) = world.listed()
    assert (report.version, report.last_failure) == ("1.1.0", None)


def test_a_machine_with_xfs_rejects_releases_that_cannot_mount_it(
    world: World, output: Output
) -> None:
    mounts = world.system.path("/proc/self/mounts")
    mounts.parent.mkdir(parents=True, exist_ok=True)
    mounts.write_text("/dev/vda8 / xfs rw 0 0\n/dev/vdb /data ext4 rw 0 0\n")
    world.ship(make_release("1.1.0"))
    assert world.proactl("update", "--check") == Code.SLOT_FAILED
    check_fails(world, Code.SLOT_FAILED, output, "1.1.0 cannot mount", "XFS")
    world.ship(replace(make_release("1.2.0"), root_filesystems=("ext4", "xfs")))
    assert world.proactl("update") == 0
    assert "1.2.0 is staged" in output.readouterr().out


def test_a_system_in_memory_reports_updates_but_installs_none(world: World, output: Output) -> None:
    (world.machine.root / "run/proa").mkdir(parents=True, exist_ok=True)
    (world.machine.root / "run/proa/memory").mkdir()
    world.ship(make_release("1.1.0"))
    assert world.proactl("update", "--scheduled") == 0
    assert "1.1.0 is available; boot it from the network" in output.readouterr().out
    assert world.untouched()
    assert world.proactl("status") == 0
    assert "1.0.0 in memory" in output.readouterr().out
    assert world.proactl("rollback") == Code.SLOT_FAILED
    assert "this system runs in memory" in output.readouterr().err


def test_a_failed_version_is_reported_and_not_installed_again(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0", "unhealthy"))
    assert world.proactl("update") == 0
    for _ in range(3):
        assert world.machine.boot().version == "1.1.0"
        assert world.proactl("health", "--boot") == 1
    assert world.machine.boot().version == "1.0.0"
    assert world.proactl("health", "--boot") == 0
    output.readouterr()
    assert world.proactl("update") == Code.FAILED_BEFORE
    assert "1.1.0 is not installed again: it failed on this machine: unit web.service failed" in (
        output.readouterr().err
    )
    (report,) = world.listed()
    assert report.last_failure is not None
    assert report.last_failure.version == "1.1.0"
    assert "web.service failed" in report.last_failure.reason
    assert world.proactl("status") == 0
    assert "Failed    1.1.0" in output.readouterr().out
    world.ship(make_release("1.2.0"))
    assert world.proactl("update") == 0
    world.offer("1.1.0")
    assert world.proactl("update", "--force") == 0


# --- Errors -------------------------------------------------------------------------------------


def test_an_unreachable_server_is_reported(world: World, output: Output) -> None:
    world.configure(SERVER="http://127.0.0.1:1/v1/update/")
    check_fails(
        world, Code.SERVER_UNREACHABLE, output, "127.0.0.1:1", "Connection refused", "update.conf"
    )
    assert world.proactl("status") == 0
    assert "Connection refused" in output.readouterr().out


def test_an_invalid_server_response_is_reported(world: World, output: Output) -> None:
    world.configure(SERVER=f"{world.url}/healthz")
    check_fails(world, Code.BAD_ANSWER, output, "/healthz")


def test_an_unknown_group_is_reported(world: World, output: Output) -> None:
    world.configure(SERVER=f"{world.url}/v1/update/", GROUP="staging-typo")
    check_fails(
        world, Code.BAD_ANSWER, output, "no group 'staging-typo'", "GROUP in /etc/proa/update.conf"
    )
    (report,) = world.listed()
    assert report.status_text == "unknown group"


def test_disabled_updates_contact_no_server(world: World, output: Output) -> None:
    world.configure(SERVER="disabled")
    check_fails(world, Code.SWITCHED_OFF, output, "SERVER=disabled", "/etc/proa/update.conf")
    assert world.wire.requests == []


def test_a_clock_that_is_not_set_prevents_updates(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    world.machine.now = 1000.0
    check_fails(world, Code.CLOCK_NOT_SET, output, "1970-01-01", "timedatectl")
    assert world.proactl("status") == 0
    assert "(code 19)" in output.readouterr().out
    assert "its clock is wrong" in world.listed()[0].status_text


def test_the_status_shows_the_proxy_and_settings_that_do_not_work(world: World) -> None:
    windows = "Sonntag 04:00 +1h; Sun\u00a004:00 +1h; 25:00 +1h"
    world.configure(SERVER="http://me:secret@localhost/", REBOOT_WINDOWS=windows, GRUOP="web")
    proxies = "http_proxy=me:secret@localhost:3128\nhttps_proxy=socks5://me:secret@localhost\n"
    world.system.path("/etc/proa/proxy.conf").write_text(proxies)

    def run(command, timeout):
        return (run_command if command[0] == "systemd-analyze" else world.system.run)(
            command, timeout
        )

    text = status.as_text(status.gather(replace(world.system, run=run)))
    assert re.findall('"(.*)" never opens', text) == ["Sonntag 04:00", "25:00"]
    assert "Proxy     http://localhost:3128" in text
    assert "https_proxy is a SOCKS proxy" in text
    assert "did you mean GROUP?" in text
    assert "secret" not in text


@pytest.mark.parametrize("header", ["X-Forwarded-Proto: https", 'Forwarded: for=a;Proto="https"'])
def test_a_server_behind_a_tls_proxy_offers_https(world: World, header: str) -> None:
    world.ship(make_release("1.1.0"))
    app = omaha.AppRequest(
        omaha.DEFAULT_APP_ID, "1.0.0", "stable", "boot", "a" * 32, update_check=True
    )
    body = omaha.dump_request(omaha.Request(apps=(app,)))
    with http.request("POST", f"{world.url}/v1/update/", dict([header.split(": ")]), body) as reply:
        assert b'codebase="https://127.0.0.1:' in reply.read(10000)


def test_a_machine_finds_the_repository_behind_a_silent_tls_proxy(world: World, monkeypatch):
    def through_proxy(method, url, *arguments, **named):
        assert url.startswith("https://")
        return http.request(method, url.replace("https", "http", 1), *arguments, **named)

    monkeypatch.setattr(downloads, "request", through_proxy)
    world.ship(make_release("1.1.0"))
    world.configure(SERVER=f"{world.url.replace('http', 'https')}/v1/update/")
    assert world.proactl("update") == 0
    assert Store(world.system).load().candidate.version == "1.1.0"


def test_an_update_that_nebraska_postpones_is_no_error(world: World, output, monkeypatch):
    world.ship(make_release("1.1.0"))
    assert world.proactl("update") == 0
    answer = (
        f'<response protocol="3.0" server="nebraska"><app appid="{omaha.DEFAULT_APP_ID}" '
        'status="error-maxConcurrentUpdatesLimitReached"><updatecheck status="error-internal"/>'
        "</app></response>"
    )
    monkeypatch.setattr(downloads, "post", lambda *_, **__: answer.encode())
    store = Store(world.system)
    store.change(lambda state: state.with_events(Event(3, 1)))
    assert world.proactl("update") == 0
    assert "too many machines are updating" in output.readouterr().out
    assert (store.load().events, store.load().candidate.version) == ((), "1.1.0")


def test_an_older_version_needs_allow_downgrade(world: World, output: Output) -> None:
    world.publish(make_release("0.9.0"))
    world.offer("0.9.0", allow_downgrade=True)
    check_fails(world, Code.OLDER_VERSION, output, "0.9.0", "older", "--allow-downgrade")
    assert world.proactl("update", "--allow-downgrade") == 0
    assert world.machine.boot().version == "0.9.0"


def test_a_release_for_another_architecture_is_rejected(world: World, output: Output) -> None:
    # The server offers it only to machines that claim to have this architecture.
    world.wire.rewrite = (b'board="amd64-usr"', b'board="arm64-usr"')
    world.ship(make_release("1.1.0", architecture="arm64"))
    check_fails(world, Code.WRONG_ARCHITECTURE, output, "arm64", "amd64")


def test_updates_keep_the_generic_kernel(world: World, output: Output) -> None:
    """The cloud kernel lacks the drivers of physical machines."""
    world.system.path("/usr/share/proa/variant").write_text("amd64-generic\n")
    # The server offers it only to machines that claim to have this variant.
    world.wire.rewrite = (b'"amd64-generic"', b'"amd64-cloud"  ')
    world.ship(replace(make_release("1.1.0"), kernel="6.12.0-1-cloud-amd64"))
    check_fails(world, Code.WRONG_ARCHITECTURE, output, "cloud kernel", "generic")


def test_expired_metadata_is_rejected(world: World, output: Output) -> None:
    world.publish(make_release("1.1.0"), age=timedelta(days=2))
    world.offer("1.1.0")
    check_fails(world, Code.METADATA_EXPIRED, output, "timestamp", "expired", "proa repo refresh")


@pytest.mark.parametrize("name", ["timestamp.json", "1.snapshot.json", "1.targets.json"])
def test_missing_metadata_is_reported(world: World, output: Output, name: str) -> None:
    world.ship(make_release("1.1.0"))
    world.wire.missing = f"/{name}"
    check_fails(world, Code.METADATA_UNTRUSTED, output, "metadata is missing", "404", name)


def test_metadata_with_unknown_keys_is_rejected(world: World, output: Output) -> None:
    keys.init(world.path / "stranger", world.now)
    world.publish(make_release("1.1.0"), keys_dir=world.path / "stranger")
    world.offer("1.1.0")
    check_fails(
        world, Code.METADATA_UNTRUSTED, output, "not signed by the keys that this machine trusts"
    )
    (report,) = world.listed()
    assert report.last_failure is not None
    assert "not signed" in report.last_failure.reason


@pytest.mark.parametrize("name", manifest.PAYLOAD_FILES)
def test_a_file_with_a_flipped_byte_is_rejected(world: World, output: Output, name: str) -> None:
    world.ship(make_release("1.1.0"))
    path = world.target("1.1.0", name)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    check_fails(world, Code.PAYLOAD_MISMATCH, output, name, "not what was signed")
    assert world.machine.boot().version == "1.0.0"
    # After the repair, it is installed.
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.1.0"


def test_a_broken_connection_is_resumed(world: World, output: Output) -> None:
    release = make_release("1.1.0")
    world.ship(release)
    world.wire.cut_after = 100_000
    assert world.proactl("update") == 0
    size = len(release.content[manifest.USR])
    ranges = [r for _, path, r in world.wire.requests if path.endswith(manifest.USR)]
    assert ranges == [None, *(f"bytes={start}-" for start in range(100_000, size, 100_000))]
    assert world.machine.boot().version == "1.1.0"


def test_the_next_run_continues_an_interrupted_download(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    world.wire.cut_after = 0
    message = check_fails(world, Code.DOWNLOAD_FAILED, output, "the next check continues it")
    assert "the download was interrupted at 0 of 0 MiB" in message
    state = Store(world.system).load()
    assert state.download is not None
    # An earlier run has downloaded the first part.
    usr = make_release("1.1.0").content[manifest.USR]
    with (world.machine.dev / "vda5").open("r+b") as partition:
        partition.write(usr[:200_000])
    sha256 = make_release("1.1.0").manifest.files[manifest.USR].sha256
    Store(world.system).update(download=replace(state.download, durable={sha256: 200_000}))
    world.wire.cut_after = None
    world.wire.requests.clear()
    assert world.proactl("update") == 0
    assert "bytes=200000-" in [r for _, _, r in world.wire.requests]
    assert world.machine.boot().version == "1.1.0"


def test_a_wrong_part_from_an_earlier_run_is_downloaded_again(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    world.wire.cut_after = 0
    check_fails(world, Code.DOWNLOAD_FAILED, output)
    state = Store(world.system).load()
    assert state.download is not None
    sha256 = make_release("1.1.0").manifest.files[manifest.USR].sha256
    Store(world.system).update(download=replace(state.download, durable={sha256: 5000}))
    world.wire.cut_after = None
    assert world.proactl("update") == 0
    assert "starting over" in output.readouterr().err
    assert world.machine.boot().version == "1.1.0"


@pytest.mark.parametrize("room", [0, 300, 10_000])
def test_a_full_disk_is_reported(world: World, output: Output, room: int) -> None:
    """There is no space for the state, for the metadata, or only for the payload."""
    world.ship(make_release("1.1.0"))

    class Full(FragileFiles):
        def pwrite(self, fd: int, data: bytes, offset: int) -> None:
            if len(data) > room:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().pwrite(fd, data, offset)

    world.system = replace(world.system, files=Full())
    check_fails(world, Code.NO_ROOM, output, "no space left", "the running system is not affected")


def test_a_full_boot_partition_is_reported(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    world.machine.free = 50_000
    check_fails(world, Code.NO_ROOM, output, "/boot", "MiB free")


def test_a_release_larger_than_the_partition_is_rejected(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0", size=3 << 20))
    check_fails(world, Code.NO_ROOM, output, "vda5", "the partitions are too small")


def test_a_slot_that_reads_back_differently_is_not_used(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    read_back = world.machine.verity

    def broken(command: object) -> object:
        with (world.machine.dev / "vda5").open("r+b") as partition:
            partition.write(b"rot")
        return read_back(command)  # type: ignore[arg-type]

    world.machine.verity = broken  # type: ignore[assignment]
    check_fails(world, Code.SLOT_FAILED, output, "does not verify", "journalctl -k")
    world.machine.verity = read_back
    assert world.proactl("update") == 0


def test_a_boot_image_that_reads_back_differently_is_not_used(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    check = world.machine.verity

    def rotten(command: object) -> object:
        with (world.machine.root / "boot/proa/incoming.efi.part").open("r+b") as image:
            image.seek(5000)
            image.write(b"rot")
        return check(command)  # type: ignore[arg-type]

    world.machine.verity = rotten  # type: ignore[assignment]
    check_fails(
        world, Code.SLOT_FAILED, output, "does not contain what was written to it", "journalctl"
    )
    world.machine.verity = check
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.1.0"


def test_a_slot_in_use_is_not_written(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    holder = world.machine.root / "sys/devices/pci/block/vda/vda5/holders/dm-7"
    holder.touch()
    before = world.machine.slot_bytes("b")
    check_fails(world, Code.SLOT_FAILED, output, "in use")
    assert world.machine.slot_bytes("b") == before


def test_only_one_updater_can_run_at_a_time(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    with progress.lock(world.system):
        check_fails(world, Code.BUSY, output, "another updater is running (process ")
        assert world.proactl("rollback") == Code.BUSY


def test_no_update_is_installed_during_a_trial(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    assert world.proactl("update") == 0
    world.machine.boot()
    world.ship(make_release("1.2.0"))
    usr = world.machine.slot_bytes("a")
    assert world.proactl("update") == Code.ON_TRIAL
    assert world.machine.slot_bytes("a") == usr


def test_a_newer_version_replaces_a_staged_one(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    assert world.proactl("update") == 0
    world.ship(make_release("1.2.0"))
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.2.0"


def test_a_machine_follows_a_key_rotation(world: World, output: Output) -> None:
    world.ship(make_release("1.1.0"))
    assert world.proactl("update") == 0
    world.machine.boot()
    assert world.proactl("health", "--boot") == 0
    for role in ("root", "targets", "timestamp"):
        keys.rotate(world.path / "keys", role, world.now)
    world.ship(make_release("1.2.0"))
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.2.0"


def test_errors_can_be_printed_as_json(world: World, output: Output) -> None:
    world.configure(SERVER="disabled")
    assert world.proactl("update", "--json") == Code.SWITCHED_OFF
    document = json.loads(output.readouterr().out)
    assert document["code"] == 22
    assert "SERVER=disabled" in document["error"]


def test_a_version_that_was_rolled_back_is_not_installed_again(
    world: World, output: Output
) -> None:
    assert world.proactl("rollback") == Code.NOTHING_TO_GO_BACK_TO
    world.ship(make_release("1.1.0"))
    assert world.proactl("update") == 0
    world.machine.boot()
    assert world.proactl("health", "--boot") == 0
    assert world.proactl("rollback", "--reboot") == 0
    assert world.machine.restarting
    assert world.machine.boot().version == "1.0.0"
    assert world.proactl("health", "--boot") == 0
    output.readouterr()
    assert world.proactl("update") == Code.FAILED_BEFORE
    assert "rolled back by the owner to 1.0.0" in output.readouterr().err
    assert world.proactl("status") == 0
    assert "On hold   1.1.0" in output.readouterr().out
    world.ship(make_release("1.0.0"))
    assert world.proactl("update", "--force") == 0
    assert "the update server does not offer 1.1.0 now" in output.readouterr().out


def test_force_names_the_rollout_that_a_rollback_has_stopped(world: World, output: Output) -> None:
    world.ship(make_release("1.0.0"))
    world.publish(make_release("1.1.0"))
    assert world.proactl("update") == 0
    with context.opened(world.database, world.repository) as fleet:
        machines.approve_all(fleet)
        rollouts.start_rollout(fleet, "stable", "1.1.0")
    for command in ("update", "rollback"):
        assert world.proactl(command) == 0
        world.machine.boot()
        assert world.proactl("health", "--boot") == 0
        world.proactl("update")
    output.readouterr()
    assert world.proactl("update", "--force") == 0
    shown = output.readouterr().out
    assert "the rollout of 1.1.0 is stopped" in shown and "proa rollout continue stable" in shown

    with context.opened(world.database, world.repository) as fleet:
        rollouts.continue_rollout(fleet, "stable")
    assert world.proactl("update", "--force") == 0
    assert "1.1.0 is staged" in output.readouterr().out


@pytest.mark.parametrize(
    ("http_status", "code", "text"),
    [
        *((one, Code.SERVER_UNREACHABLE, "server is not available") for one in (502, 503, 504)),
        (500, Code.BAD_ANSWER, "server failed"),
        (404, Code.BAD_ANSWER, "server rejected the request"),
    ],
)
def test_a_server_that_is_down_behind_its_proxy_has_rejected_nothing(
    world: World, output: Output, http_status: int, code: Code, text: str
) -> None:
    world.wire.mirrors["v1"] = lambda path: (http_status, b"<html>nginx</html>")
    check_fails(world, code, output, text, str(http_status))


@pytest.mark.parametrize("name", ["root.json", "anchor.sha256", "timestamp.json"])
def test_metadata_that_cannot_be_read_is_not_forgotten(world, output, name) -> None:
    world.ship(make_release("1.1.0"))
    assert world.proactl("update", "--check") == 0
    with unreadable(world.system.state_dir / "tuf" / name):
        check_fails(world, Code.SLOT_FAILED, output, f"{name}: Input/output error")


@pytest.mark.parametrize("nature", ["dies", "unhealthy"])
def test_a_check_right_after_a_rollback_does_not_install_the_failed_version(
    world: World, output: Output, nature: Nature
) -> None:
    """The timer may start the updater before the health check has finished."""
    world.ship(make_release("1.1.0", nature))
    assert world.proactl("update") == 0
    while world.machine.boot().version != "1.0.0":
        world.proactl("health", "--boot")
    output.readouterr()
    assert world.proactl("update") == Code.FAILED_BEFORE
    assert "1.1.0 was rolled back to 1.0.0" in output.readouterr().err
    assert world.proactl("health", "--boot") == 0
    assert world.proactl("update") == Code.FAILED_BEFORE
    (report,) = world.listed()
    assert report.last_failure is not None
    assert report.last_failure.version == "1.1.0"
    assert Store(world.system).load().failed.keys() == {"1.1.0"}


def test_update_engine_client_shows_and_starts_updates(world: World, output: Output) -> None:
    def client(*arguments: str) -> int:
        return update_engine_client.main(arguments, world.system)

    assert client("-status") == 0
    assert output.readouterr().out == (
        "LAST_CHECKED_TIME=0\nPROGRESS=0.000000\nCURRENT_OP=UPDATE_STATUS_IDLE\n"
        "NEW_VERSION=0.0.0\nNEW_SIZE=0\n"
    )
    release = make_release("1.1.0")
    world.ship(release)
    _on_start(world, lambda: world.proactl("update", "--scheduled"))
    assert client("-update") == 0
    output.readouterr()
    assert client("--status") == 0
    size = sum(len(data) for data in release.content.values())
    assert output.readouterr().out == (
        f"LAST_CHECKED_TIME={int(world.machine.now)}\nPROGRESS=0.000000\n"
        f"CURRENT_OP=UPDATE_STATUS_UPDATED_NEED_REBOOT\nNEW_VERSION=1.1.0\nNEW_SIZE={size}\n"
    )
    assert client("-reset_status") == 0
    assert world.bootable() == {"EFI/Linux/proa-a.efi"}
    output.readouterr()
    assert client("-status") == 0
    assert "UPDATE_STATUS_IDLE" in output.readouterr().out


def _on_start(world: World, action: Callable[[], int]) -> None:
    """Run the updater when `systemctl start` is called."""
    run = world.machine.run

    def start(command: object, timeout: float) -> object:
        if list(command)[-1] == "proa-update.service":  # type: ignore[call-overload]
            world.machine.now += 1
            action()
            return Completed(0, "")
        return run(command, timeout)  # type: ignore[arg-type]

    world.system = replace(world.system, run=start)  # type: ignore[arg-type]


@pytest.fixture
def output(capsys: pytest.CaptureFixture[str]) -> pytest.CaptureFixture[str]:
    """Capture the output of commands."""
    return capsys


def test_a_release_of_a_revoked_build_machine_is_rejected(world: World, capsys: Output) -> None:
    owner, stolen = world.path / "keys", world.path / "stolen"
    world.publish(make_release("1.0.1"))
    builder.create(owner, stolen, world.now, unattended=True)
    builder.revoke(owner, world.now)
    repository.resign(world.repository, owner, world.now)
    release = make_release("1.1.0").write(world.path / "planted")
    thief.plant(world.repository, stolen, owner / "online", release)
    world.offer("1.1.0")
    check_fails(world, Code.METADATA_UNTRUSTED, capsys, "not signed by the keys")
