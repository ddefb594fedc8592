"""New machines get XFS, old ones keep ext4, and none starts a release that cannot mount its own."""

from __future__ import annotations

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import metal
from proa.lab.tours import actions, tour
from proa.machine.system.errors import Code
from proa.testbed import site, up
from proa.testbed.machines import machine
from support import released

pytestmark = pytest.mark.machine

LAST_WITHOUT_XFS = "74ae7d82"
OLD, NEW = released.VERSION, "1.0.0"
KIND = "findmnt --noheadings --output FSTYPE /"
INSTALL = "sudo proa-install /dev/vda --yes"


@pytest.fixture(scope="module")
def published():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        home = stage.site.home
        releases.make_keys(stage.site)
        old = released.release(released.OldSite(home, stage.site.cache, LAST_WITHOUT_XFS))
        actions.build(stage, NEW)
        stage.site.release(OLD).symlink_to(old)
        for version in (OLD, NEW):
            stage.site.proa("publish", stage.site.release(version), "--no-payloads")
        stage.site.proa("channel", "set", up.CHANNEL, NEW)
        port = stage.server_port = site.server_port()
        stage.server = stage.site.serve(port=port, log=home / "server.log", die_with_parent=True)
        yield stage


@pytest.fixture
def stage(published):
    settings = up.update_conf(published.server_port, REBOOT_STRATEGY="off")
    directory, cache = published.site.home / "metal", published.site.cache
    published.machine = metal.create(directory, cache, disks=1, update_conf=settings)
    yield published
    if published.shell:
        published.shell.close()
    published.machine.remove()
    published.machine = published.shell = None


def write_image(stage, version, size):
    disk = stage.machine.directory / machine.qemu.disk_file("disk1")
    machine.convert(stage.machine.emulator, stage.site.release(version) / "disk.raw", disk)
    machine.qemu_img(stage.machine.emulator, "resize", "-q", str(disk), size)


def boot(stage, version, *, in_memory=False):
    """Cut the power, and start again."""
    if stage.shell:
        stage.shell.close()
    stage.shell = stage.machine.boot(memory=stage.site.release(version) if in_memory else None)
    stage.run(actions.STOP_TIMER)
    if not in_memory:
        actions.wait_for_commit(stage, version, "")


def failure(stage, command):
    """Return the output and the exit status of a command."""
    output, _, status = stage.run(f"{command} 2>&1; echo $?", timeout=600).rpartition("\n")
    return output, int(status)


def test_a_new_machine_has_reflinks_and_rejects_releases_without_xfs(stage):
    write_image(stage, NEW, "100G")
    boot(stage, NEW)
    assert stage.run(KIND) == "xfs"
    assert int(stage.run("findmnt --noheadings --bytes --output SIZE /")) > 94 << 30
    assert {"agcount=4,", "reflink=1", "rmapbt=0"} <= {*stage.run("sudo xfs_info /").split()}
    assert stage.run("sudo docker info --format '{{.Driver}}'", timeout=300) == "overlay2"
    script = """cd /var/lib/docker/volumes
        head -c 9M /dev/urandom > data; cp --reflink=always data copy; sync data copy .
        fallocate -l 16M /var/swap; chmod 600 /var/swap; mkswap /var/swap; swapon /var/swap"""
    stage.shell.run("sudo sh -e", stdin=script.encode())

    boot(stage, NEW)
    stage.run("sudo sh -c 'cd /var/lib/docker/volumes && test -s data && cmp data copy'")
    assert stage.run("systemctl --failed --no-legend") == ""

    stage.site.proa("channel", "set", up.CHANNEL, OLD, "--allow-downgrade")
    try:
        output, status = failure(stage, "sudo proactl update --allow-downgrade")
    finally:
        stage.site.proa("channel", "set", up.CHANNEL, NEW)
    assert status == Code.SLOT_FAILED and f"{OLD} cannot mount" in output, output

    boot(stage, NEW, in_memory=True)
    output, status = failure(stage, f"{INSTALL} --keep ROOT --version {OLD}")
    assert status == Code.USAGE and f"{OLD} cannot mount" in output, output
    stage.run(f"{INSTALL} --keep ROOT --version {NEW}", timeout=1200)
    boot(stage, NEW)
    stage.run("sudo test -s /var/lib/docker/volumes/copy")


def test_an_old_machine_keeps_ext4_through_an_update_and_a_rollback(stage):
    write_image(stage, OLD, "8G")
    boot(stage, OLD)
    actions.run_update(stage)
    actions.reboot_into(stage, NEW)
    assert stage.run(KIND) == "ext4"
    assert "xfs" not in stage.run("cat /proc/filesystems")
    stage.run("sudo proactl rollback")
    actions.reboot_into(stage, OLD)


@pytest.mark.parametrize(("installer", "version"), [(NEW, OLD), (OLD, NEW)])
def test_an_old_installer_or_an_old_release_gives_ext4(stage, installer, version):
    boot(stage, installer, in_memory=True)
    stage.run(f"{INSTALL} --version {version}", timeout=1200)
    boot(stage, version)
    assert stage.run(KIND) == "ext4"
