"""`proa install` replaces Debian on software RAID 1 with Proa on mirrored, encrypted disks."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.machines import debian, metal
from proa.lab.tours import takeover, tour
from proa.lab.tours.tour import Tour
from support import raid

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


@pytest.fixture
def rented() -> Iterator[Tour]:
    """A running server with a TPM, and with Debian on two mirrored disks."""
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        site = stage.site
        takeover.publish(stage)
        image = debian.ensure(site.cache, print, packages=["mdadm"])
        directory = site.machines / takeover.NAME
        server = metal.create(directory, site.cache, tpm=True, key=site.ssh_key)
        raid.mirror(image / "disk.raw", server)
        takeover.write_provider_disk(directory, site.ssh_key.with_suffix(".pub").read_text())
        stage.machine, stage.shell = server, server.shell(site.ssh_key, "root")
        server.power_on()
        try:
            wait_for_debian(stage)
            yield stage
        finally:
            print("console:", *tour.serial_tail(stage), sep="\n")


def wait_for_debian(stage: Tour) -> None:
    takeover.wait_for_debian(stage)
    assert stage.run("findmnt --noheadings --output SOURCE /").startswith("/dev/md")
    assert stage.run("cat /proc/mdstat").count("[UU]") == 2


def test_a_rehearsal_leaves_the_arrays_and_saves_no_key(rented: Tour) -> None:
    output = "\n".join(takeover.rehearse(rented, "--encrypt"))
    print(output)
    assert "on both disks, with RAID 1, like the old system" in output
    wait_for_debian(rented)
    assert not (rented.site.home / "recovery-keys").exists()


def test_proa_is_mirrored_and_the_saved_key_unlocks_it(rented: Tour) -> None:
    output = "\n".join(takeover.replace(rented, "--encrypt"))
    print(output)
    disks = rented.status()["disks"]
    assert (disks["mirrored"], disks["encrypted"], len(disks["members"])) == (True, True, 2)
    assert rented.run("cat /proc/mdstat").count("raid1 vd") == 1
    (file,) = (rented.site.home / "recovery-keys").iterdir()
    key = file.read_text().strip()
    assert str(file) in output
    assert key not in output + rented.current()[0].serial_since()
    check = "sudo cryptsetup open --test-passphrase --disable-external-tokens -d - /dev/md/root"
    rented.current()[1].run(check, stdin=key.encode(), timeout=300)
