"""The tour of a physical server: it loses both of its mirrored, encrypted disks in turn."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence

from proa.lab import releases
from proa.lab.machines import metal
from proa.lab.machines.metal import Metal
from proa.lab.tours.actions import build, reboot_into, run_update, wait_for_commit
from proa.lab.tours.tour import Step, StepFailed, Tour, expect
from proa.testbed import site, up
from proa.testbed.machines import accelerator
from proa.testbed.machines.emulator import Emulator

NAME = "metal-1"
VERSIONS = ("1.0.0", "1.1.0", "1.3.0")
DISK_SIZE = "6400M"  # little more than the minimum, so that a rebuild is short
RECOVERY_KEY = "recovery-key"  # a file of the tour's site

_FILE = "/home/core/letter"
_TEXT = "Written before any disk was lost."
_REBUILD_TIMEOUT = 1800


def publish(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    evidence = []
    for version in VERSIONS:
        evidence += build(tour, version)
        up.publish(tour.site, version, channel=up.CHANNEL if version == VERSIONS[0] else None)
    tour.server_port = site.server_port()
    log = tour.site.home / "server.log"
    tour.server = tour.site.serve(port=tour.server_port, log=log, die_with_parent=True)
    return evidence


def install(tour: Tour) -> list[str]:
    release = tour.site.release(VERSIONS[0])
    emulator = Emulator.from_cache(tour.site.cache, tour.report)
    tour.machine = metal.create(
        tour.site.machines / NAME,
        tour.site.cache,
        size=DISK_SIZE,
        tpm=True,
        accelerator=accelerator.choose(emulator, release / "vmlinuz", tour.site.cache),
        key=tour.site.ssh_key,
        update_conf=up.update_conf(tour.server_port, REBOOT_STRATEGY="off"),
    )
    tour.shell = tour.machine.shell(tour.site.ssh_key)
    tour.machine.power_on(memory=release)
    up.wait_for_boot(*tour.current(), tour.report)
    tour.report("running proa-install")
    command = "sudo proa-install /dev/vda --mirror /dev/vdb --encrypt --yes"
    output = tour.run(command, timeout=1800)
    match = re.search(r"(?m)^recovery key: (\S+)$", output)
    if not match:
        raise StepFailed(f"proa-install printed no recovery key:\n{output}")
    (tour.site.home / RECOVERY_KEY).write_text(match[1])
    return [f"$ {command}", *_indented(output.replace(match[1], f"{match[1][:8]}…"))]


def first_boot(tour: Tour) -> list[str]:
    boot(tour, VERSIONS[0], "disk1", "disk2")
    tour.run(f"echo {_TEXT} > {_FILE}; sync")
    wait_for_mirror(tour)
    return ["the TPM unlocked the disks", *_status(tour, degraded=False), check_file(tour)]


def update(tour: Tour) -> list[str]:
    return [*_update(tour, VERSIONS[1]), *_status(tour, degraded=False)]


def lose_disk(tour: Tour) -> list[str]:
    tour.run("sync")
    boot(tour, VERSIONS[1], "disk2")
    return [*_status(tour, degraded=True), check_file(tour)]


def update_again(tour: Tour) -> list[str]:
    return [*_update(tour, VERSIONS[2]), *_status(tour, degraded=True)]


def replace_disk(tour: Tour) -> list[str]:
    command = f"sudo proactl disk add {plug_new_disk(tour)}"
    tour.report("running proactl disk add")
    output = tour.run(command, timeout=1800)
    wait_for_mirror(tour)
    return [f"$ {command}", *_indented(output), *_status(tour, degraded=False)]


def boot_from_new_disk(tour: Tour) -> list[str]:
    tour.run("sync")
    boot(tour, VERSIONS[2], "disk3")
    return [*_status(tour, degraded=True), check_file(tour)]


def server(tour: Tour) -> Metal:
    """Return the tour's machine."""
    if not isinstance(tour.machine, Metal):
        raise StepFailed("no machine runs: an earlier step has failed")
    return tour.machine


def boot(tour: Tour, version: str, *disks: str) -> None:
    """Cut the power, start with ``disks``, and wait until ``version`` is healthy."""
    tour.current()[1].close()
    server(tour).power_on(*disks)
    up.wait_for_boot(*tour.current(), tour.report)
    wait_for_commit(tour, version, "")


def plug_new_disk(tour: Tour) -> str:
    """Put the empty ``disk3`` into the running machine, and return its device."""
    path = server(tour).plug(server(tour).new_disk("disk3", DISK_SIZE))
    return tour.run(f"udevadm wait --timeout=120 {path} && readlink -f {path}")


def wait_for_mirror(tour: Tour) -> None:
    """Wait until both disks have the same content."""
    end = time.monotonic() + _REBUILD_TIMEOUT
    while problem := tour.status()["disks"]["problem"]:
        expect(time.monotonic() < end, f"after {_REBUILD_TIMEOUT} s: {problem}")
        tour.report(problem)
        time.sleep(5)


def check_file(tour: Tour) -> str:
    """Check that the file from the first boot is still there, and return the evidence."""
    text = tour.run(f"cat {_FILE}")
    expect(text == _TEXT, f"{_FILE} has changed: {text!r}")
    return f"$ cat {_FILE} → {text}"


def _update(tour: Tour, version: str) -> list[str]:
    tour.site.proa("channel", "set", up.CHANNEL, version)
    journal = run_update(tour)
    reboot_into(tour, version)
    return [*journal, f"it rebooted into {version} without the recovery key"]


def _status(tour: Tour, *, degraded: bool) -> list[str]:
    """Check the state of the disks, and return what ``proactl status`` shows."""
    disks = tour.status()["disks"]
    expect(disks["mirrored"] and disks["encrypted"], f"not mirrored and encrypted: {disks}")
    expect(bool(disks["problem"]) == degraded, f"the mirror has the wrong state: {disks}")
    return ["$ sudo proactl status", *_indented(tour.run("sudo proactl status"))]


def _indented(output: str) -> list[str]:
    return [f"  {line}" for line in output.splitlines()]


STEPS: Sequence[Step] = (
    Step("publish", "Build and publish three releases", publish),
    Step("install", "Install Proa on two encrypted, mirrored disks", install),
    Step("boot", "Boot from the disks, and write a file", first_boot),
    Step("update", "Update both disks", update),
    Step("lose", "Remove the first disk, and boot", lose_disk),
    Step("update-again", "Update with one disk", update_again),
    Step("replace", "Add a new disk while the machine runs", replace_disk),
    Step("new-disk", "Remove the second disk, and boot from the new one alone", boot_from_new_disk),
)
