"""The tour of updates: a machine updates itself, rejects bad releases and rolls back."""

from __future__ import annotations

import contextlib
import io
import json
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from proa.lab.services import poller
from proa.lab.tours.actions import (
    MEMORY_MIB,
    PAGE,
    STOP_TIMER,
    boot_first,
    boot_new,
    build,
    build_first,
    build_second,
    container,
    page_url,
    reboot_into,
    run_update,
    wait_for_page,
)
from proa.lab.tours.tour import (
    Step,
    Tour,
    expect,
    switch_off,
)
from proa.testbed import up
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import Shell

IDLE_MEMORY_MIB = 160

# Exit codes of `proactl update` (docs/reference/proactl.md).
NOT_OURS = 13
PAYLOAD_DIFFERS = 14
ON_HOLD = 20

# Waits for the end of the boot. Prints the uptime in seconds, the memory, and the Python processes
# on one line, or "none".
_AT_REST = (
    "systemctl is-system-running --wait >/dev/null; cut -d. -f1 /proc/uptime; free -m; "
    "pythons=$(sudo find /proc -maxdepth 2 -name exe -lname '*/python3*' 2>/dev/null); "
    "echo ${pythons:-none}"
)


def read_only_usr(tour: Tour) -> list[str]:
    manifest = json.loads((tour.site.release("1.0.0") / "manifest.json").read_text())
    root_hash = manifest["usr"]["root_hash"]
    mount = tour.run("findmnt -no SOURCE,FSTYPE,OPTIONS /usr")
    refusal = tour.run("sudo touch /usr/bin/mine", check=False)
    expect("erofs" in mount and "ro" in mount, f"/usr is not a read-only erofs: {mount}")
    expect("Read-only file system" in refusal, f"/usr/bin could be written: {refusal}")
    evidence = [f"/usr: {mount}", f"$ sudo touch /usr/bin/mine → {refusal}"]
    if tour.emulated:
        verity = tour.run("sudo veritysetup status usr")
        expect("status:      verified" in verity, f"/usr is not verified:\n{verity}")
        expect(root_hash in verity, f"/usr is not the release that was built:\n{verity}")
        evidence.append(f"verity: verified, root hash {root_hash[:16]}… as in manifest.json")
    return evidence


def idle(tour: Tour) -> list[str]:
    tour.report("waiting until the machine is at rest")
    guest, remote = tour.current()

    def at_rest(shell: Shell) -> list[str] | None:
        # One command, since the updater's timer may start it between two.
        uptime, *free, pythons = shell.run(_AT_REST, timeout=300).splitlines()
        return free if int(uptime) >= 60 and pythons == "none" else None

    free = guest.wait_until(
        remote, at_rest, what="an idle system without Python processes", timeout=600
    )
    # On a busy host, the automatic logins on the consoles can time out.
    tour.run("sudo systemctl reset-failed 'session-*.scope'")
    state = tour.run("systemctl is-system-running", check=False)
    failed = tour.run("systemctl --failed --no-legend --plain")
    expect(state == "running" and not failed, f"the system is {state}; failed: {failed}")
    evidence = [
        f"$ systemctl is-system-running → {state}; systemctl --failed → none",
        "no Python process stays in memory",
        *tour.run("systemd-analyze", check=False).splitlines(),
    ]
    if tour.emulated:  # otherwise, `free` shows the host's memory
        used = int(free[1].split()[2])
        expect(used <= IDLE_MEMORY_MIB, f"{used} MiB are used, more than {IDLE_MEMORY_MIB}")
        evidence.append(f"memory used at rest: {used} MiB of {MEMORY_MIB}")
    return evidence


def update_to_second(tour: Tour) -> list[str]:
    timers = tour.run("systemctl list-timers --no-pager --no-legend proa-update.timer")
    program = tour.run("systemctl show -P ExecStart proa-update.service")
    started = time.monotonic()
    with poller.Poller(page_url(tour), PAGE) as page:
        tour.site.proa("channel", "set", "alpha", "1.1.0")
        journal = run_update(tour)
        answers = page.summary()
        seconds = time.monotonic() - started
    status = tour.run("sudo proactl status")
    saved = _saved(tour, "1.1.0")
    expect(answers.missed == 0, f"the container did not answer during the update: {answers}")
    expect("1.1.0, staged" in status, f"1.1.0 is not staged:\n{status}")
    committed = reboot_into(tour, "1.1.0")
    greeting = tour.run("cat /usr/share/proa/greeting")
    expect(greeting == "Greetings from 1.1.0", f"/usr/share/proa/greeting contains {greeting!r}")
    wait_for_page(tour)
    record = tour.server_record()
    return [
        f"timer: {timers}",
        f"runs: {_argv(program)}",
        *journal,
        f"installed in {seconds:.0f} s; meanwhile, the container: {answers}",
        saved,
        "before the reboot:",
        *_indent(status),
        "after the reboot:",
        f"  {committed['version']} in slot {committed['slot']}, {committed['condition']}",
        f"$ cat /usr/share/proa/greeting → {greeting}",
        f"the container answers again; the update server shows: {_describe(record)}",
    ]


def bad_health(tour: Tour) -> list[str]:
    evidence = build(tour, "1.2.0")
    up.publish(tour.site, "1.2.0", deltas=0)  # the image is downloaded faster than a delta is made
    mark = tour.current()[0].serial_size()
    rollback = _fail_and_roll_back(tour, "1.2.0")
    reason = tour.server_record()["last_failure"]["reason"]
    expect("port 80" in reason, f"the update server does not show why 1.2.0 failed: {reason}")
    boots = tour.run("sudo journalctl --list-boots --no-pager | wc -l", check=False)
    printed = tour.current()[0].serial_since(mark).count("port 80 does not answer")
    return [
        *evidence,
        "its health check prints 'port 80 does not answer' and fails",
        f"the console shows this {printed} times; the journal has {boots} boots",
        *rollback,
    ]


def cannot_boot(tour: Tour) -> list[str]:
    evidence = build(tour, "1.2.1")
    up.publish(tour.site, "1.2.1", deltas=0)
    mark = tour.current()[0].serial_size()
    rollback = _fail_and_roll_back(tour, "1.2.1")
    failures = tour.current()[0].serial_since(mark).count(machine.FAILED_BOOT)
    expect(failures == 3, f"it failed to boot {failures} times instead of 3 times")
    log = []
    if tour.emulated:  # systemd-nspawn has no kernel that could panic
        log = tour.site.proa("machines", "--log", "web-1").splitlines()
        cause = next((line for line in log if "Exec format error" in line), "")
        expect(cause != "", f"the server does not have the log of the panic: {log[-20:]}")
        log = ["$ proa machines --log web-1", f"  … {cause}"]
    return [
        *evidence,
        "its /usr/lib/systemd/systemd is not a program",
        f"{failures} boots failed, then the other slot was started",
        *rollback,
        *log,
    ]


def flipped_byte(tour: Tour) -> list[str]:
    evidence = build(tour, "1.3.0")
    # From 1.1.0 on; the machine with BIOS updates from 1.0.0.
    up.publish(tour.site, "1.3.0", channel=None, deltas=2 if tour.emulated else 1)
    # All files that this machine could use: after a damaged delta, it downloads the full image.
    published = tour.site.repository / "targets" / "1.3.0"
    damaged = [*published.glob("*.payload"), *published.glob("*.usr.erofs")]
    with contextlib.ExitStack() as stack:
        for path in damaged:
            stack.enter_context(_one_byte_flipped(path))
        stack.enter_context(_offered(tour, "1.3.0"))
        rejection = _reject(tour, PAYLOAD_DIFFERS)
    names = ", ".join(path.name.partition(".")[2] for path in damaged)
    return [*evidence, f"one byte changed in each of {names}", *rejection]


def strangers_key(tour: Tour) -> list[str]:
    tour.stranger.proa("keys", "init")
    release = tour.site.release("1.3.0")
    tour.stranger.proa("publish", release, "--repo", tour.stranger.repository, "--no-payloads")
    with (
        _offered(tour, "1.3.0"),
        _in_place_of(tour.site.repository, tour.stranger.repository),
    ):
        rejection = _reject(tour, NOT_OURS)
    return ["the same files; all metadata is signed with other keys", *rejection]


def install_genuine(tour: Tour) -> list[str]:
    tour.site.proa("channel", "set", "alpha", "1.3.0")
    journal = run_update(tour)
    committed = reboot_into(tour, "1.3.0")
    return [
        "the repository has the original files again",
        *journal,
        _saved(tour, "1.3.0"),
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
    ]


def roll_back(tour: Tour) -> list[str]:
    before = tour.status()
    (previous,) = (slot["version"] for slot in before["slots"] if not slot["running"])
    tour.run(STOP_TIMER, timeout=600)  # `proactl rollback` fails while an update runs
    output = tour.run("sudo proactl rollback")
    committed = reboot_into(tour, previous)
    journal = run_update(tour, expected=ON_HOLD)
    expect(tour.status()["staged"] is None, f"it installed {before['version']} again")
    wait_for_page(tour)
    return [
        f"$ sudo proactl rollback → {output}",
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
        f"the channel still offers {before['version']}, but the machine does not install it again:",
        *journal,
    ]


def boot_bios(tour: Tour) -> list[str]:
    switch_off(tour)
    evidence = boot_new(tour, "web-2", Firmware.BIOS)
    tour.run(STOP_TIMER, timeout=600)  # the next step installs the update
    status = tour.status()
    expect(status["boot"] == "bios", f"it booted with {status['boot']}")
    return ["the same disk image of 1.0.0, with BIOS instead of UEFI", *evidence]


def update_bios(tour: Tour) -> list[str]:
    journal = run_update(tour)
    committed = reboot_into(tour, "1.3.0")
    grub = tour.run("sudo cat /boot/grub/grubenv | tr -d '#'", check=False)
    failed = tour.run("systemctl --failed --no-legend --plain")
    expect(not failed, f"failed units: {failed}")
    return [
        *journal,
        _saved(tour, "1.3.0"),
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
        "GRUB's environment: " + "; ".join(line for line in grub.splitlines() if line.strip()),
    ]


STEPS: Sequence[Step] = (
    Step("build-1.0.0", "Build release 1.0.0 and publish it", build_first),
    Step("boot-1.0.0", "Start a machine", boot_first),
    Step("read-only-usr", "The system is read-only", read_only_usr),
    Step("idle", "Nothing has failed, and no agent stays in memory", idle),
    Step("container", "Run a container", container),
    Step("build-1.1.0", "Build release 1.1.0 and publish it", build_second),
    Step("update-1.1.0", "Update to 1.1.0 while the container keeps answering", update_to_second),
    Step("bad-health-1.2.0", "1.2.0 fails its health check: roll back", bad_health),
    Step("cannot-boot-1.2.1", "1.2.1 does not boot: roll back", cannot_boot),
    Step("flipped-byte", "1.3.0 with one changed byte: reject it", flipped_byte),
    Step("strangers-key", "1.3.0 signed with other keys: reject it", strangers_key),
    Step("update-1.3.0", "The genuine 1.3.0: install it", install_genuine),
    Step("rollback", "Roll back by command", roll_back),
)

# Only with emulated hardware: the first machine boots with UEFI.
BIOS_STEPS: Sequence[Step] = (
    Step("boot-bios", "Start the same disk image with BIOS", boot_bios),
    Step("update-bios", "Update this machine, too", update_bios),
)


def _fail_and_roll_back(tour: Tour, version: str) -> list[str]:
    """Update to ``version``, which fails; wait until 1.1.0 runs again and the server shows why."""
    journal = run_update(tour)
    status = reboot_into(tour, "1.1.0")
    expect(version in status["failed"], f"the machine does not list {version} as failed")
    # The next check does not install the version again.
    again = run_update(tour, expected=ON_HOLD)
    failure = tour.server_record()["last_failure"]
    expect(
        failure is not None and failure["version"] == version,
        f"the update server does not show that {version} failed: {failure}",
    )
    wait_for_page(tour)
    tour.site.proa("channel", "set", "alpha", "1.1.0")
    tour.site.proa("repo", "withdraw", version)
    return [
        *journal,
        f"after three tries, {status['version']} runs again in slot {status['slot']}; "
        f"{version} failed: {status['failed'][version]['reason']}",
        "the next check:",
        *again,
        f"the update server shows: {failure['version']} failed: {failure['reason']}",
        f"$ proa repo withdraw {version}",
    ]


def _saved(tour: Tour, version: str) -> str:
    """Describe what the delta saved; fail if the last update used none."""
    last = tour.status()["transfer"]
    expect(last["version"] == version, f"the last update was to {last['version']}")
    expect("delta" in last["way"], f"{version} was installed from {last['way']}")
    saved = 1 - last["fetched"] / last["written"]
    return (
        f"{last['way']}: downloaded {last['fetched']:,} bytes instead of {last['written']:,}, "
        f"{saved:.3%} less"
    )


def _reject(tour: Tour, code: int) -> list[str]:
    """Run an update that must exit with ``code`` and leave the bootable versions as they are."""
    before = tour.status()
    entries = _bootable(tour)
    journal = run_update(tour, expected=code)
    tour.run("sudo systemctl reset-failed proa-update.service", check=False)
    after = tour.status()
    expect(after["staged"] is None, f"it staged {after['staged']}")
    expect(after["version"] == before["version"], f"it now runs {after['version']}")
    now = _bootable(tour)
    expect(set(now) <= set(entries), f"there are new boot entries: {now}, before: {entries}")
    return [
        *journal,
        f"exit status {code}; still {after['version']} in slot {after['slot']}, "
        f"{after['condition']}; boot entries: {', '.join(now)}",
    ]


def _bootable(tour: Tour) -> list[str]:
    """Return the boot entries that are committed or have tries left."""
    names = tour.run("sudo ls /boot/EFI/Linux").split()
    return [name for name in names if "+0" not in name]


@contextlib.contextmanager
def _offered(tour: Tour, version: str) -> Iterator[None]:
    """Offer ``version`` for a while: the machine's timer may start an update at any time."""
    tour.site.proa("channel", "set", "alpha", version)
    try:
        yield
    finally:
        tour.site.proa("channel", "set", "alpha", "1.1.0")


@contextlib.contextmanager
def _one_byte_flipped(path: Path) -> Iterator[None]:
    def flip() -> None:
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            (byte,) = file.read(1)
            file.seek(-1, io.SEEK_CUR)
            file.write(bytes([byte ^ 1]))

    flip()
    try:
        yield
    finally:
        flip()


@contextlib.contextmanager
def _in_place_of(own: Path, other: Path) -> Iterator[None]:
    """Move the directory ``other`` to the place of ``own`` for a while."""
    aside = own.with_name(own.name + ".own")
    own.rename(aside)
    other.rename(own)
    try:
        yield
    finally:
        own.rename(other)
        aside.rename(own)


def _argv(exec_start: str) -> str:
    """Return the command in the output of ``systemctl show -P ExecStart``."""
    _, _, rest = exec_start.partition("argv[]=")
    return rest.partition(" ;")[0] or exec_start


def _describe(record: dict[str, Any]) -> str:
    return f"{record['alias']}, {record['version']}, {record['status_text']}"


def _indent(text: str) -> list[str]:
    return [f"  {line}" for line in text.splitlines()]
