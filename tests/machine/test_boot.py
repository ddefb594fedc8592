"""A machine on emulated hardware boots, verifies /usr, and is healthy."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import tour
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.machine


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as new_tour:
        yield new_tour


@steps.of_updates("build-1.0.0", "boot-1.0.0", "read-only-usr", "idle")
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)


# A container that is created but not started is the process `runc init`.
PROGRAM_OF_INIT = """
set -e
cd "$(mktemp -d)"
mkdir rootfs
cp /usr/sbin/runc writable
runc spec
jq '.process += {terminal: false, args: ["/usr/bin/true"]} |
    .mounts += [{source: "/usr", destination: "/usr", options: ["rbind", "ro"]}]' config.json >new
mv new config.json
for program in runc ./writable; do
    $program create test </dev/null >/dev/null 2>&1
    readlink /proc/"$(runc state test | jq .pid)"/exe
    runc delete --force test
done
"""


def test_runc_copies_itself_only_if_its_program_is_writable(stage: Tour) -> None:
    output = stage.run(f"sudo TMPDIR=/var/tmp sh -c {shlex.quote(PROGRAM_OF_INIT)}")
    read_only, writable = output.splitlines()
    assert read_only == "/usr/sbin/runc"
    assert writable.startswith("/memfd:runc_cloned")


ATTACH_DISK_WITH_ESP = """
set -e
truncate --size 8M /var/tmp/disk
echo 'type=U, name=ESP' | sfdisk --quiet --label gpt /var/tmp/disk
disk=$(losetup --find --show --partscan /var/tmp/disk)
udevadm settle  # the partition may vanish for a moment while udev handles the new disk
udevadm trigger --settle "${disk}p1"
udevadm info --query property --property ID_PART_ENTRY_NAME --value "${disk}p1"
readlink --canonicalize /dev/disk/by-partlabel/ESP
"""


def test_the_esp_of_another_disk_is_not_mounted_on_boot(stage: Tour) -> None:
    output = stage.run(f"sudo sh -c {shlex.quote(ATTACH_DISK_WITH_ESP)}")
    assert output.splitlines() == ["ESP", "/dev/vda1"]
    assert stage.run("sudo sh -c 'cd /boot && findmnt -nt vfat -o SOURCE /boot'") == "/dev/vda1"
