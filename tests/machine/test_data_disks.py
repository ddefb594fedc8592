"""Data disks with RAID, LUKS and XFS, on machines in QEMU with extra disks and a TPM."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import metal
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.testbed import site, up
from proa.testbed.machines import configdrive, machine, qemu
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import ShellError, make_key

pytestmark = pytest.mark.machine

KEY = "correct-horse-battery-staple"

BUTANE = """\
variant: fcos
version: 1.5.0
storage:
  disks:
    - device: /dev/disk/by-id/virtio-disk2
      wipe_table: true
      partitions: [{label: raid.1.1, number: 1, size_mib: 600, start_mib: 0}, {label: spare}]
    - device: /dev/disk/by-id/virtio-disk3
      wipe_table: true
      partitions: [{label: raid.1.2, number: 1, size_mib: 600}]
  raid:
    - name: data
      level: raid1
      devices: [/dev/disk/by-partlabel/raid.1.1, /dev/disk/by-partlabel/raid.1.2]
  luks:
    - {name: docker, device: /dev/md/data, wipe_volume: true, discard: true}
    - {name: tpm-example, device: /dev/disk/by-id/virtio-disk4, clevis: {tpm2: true}}
  filesystems:
    - device: /dev/mapper/docker
      path: /var/lib/docker
      format: xfs
      label: DOCKER
      wipe_filesystem: true
      with_mount_unit: true
    - device: /dev/disk/by-id/dm-name-tpm-example
      path: /srv/data
      format: ext4
      with_mount_unit: true
  files:
    - path: /etc/proa/update.conf
      overwrite: true
      contents: {inline: SETTINGS}
"""


@pytest.fixture(scope="module")
def published() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        stage.server_port = site.server_port()
        publish(stage, "1.0.0")
        log = stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        yield stage


def publish(stage: Tour, version: str) -> None:
    actions.build(stage, version)
    up.publish(stage.site, version, deltas=0)


@contextlib.contextmanager
def server(stage: Tour, name: str, document: str) -> Iterator[metal.Metal]:
    """Start a machine with the system on disk1, three empty disks and this document."""
    directory = stage.site.machines / name
    guest = metal.create(directory, stage.site.cache, disks=4, size="1G", tpm=True, memory_mib=512)
    disk = directory / qemu.disk_file("disk1")
    machine.convert(guest.emulator, stage.site.release("1.0.0") / "disk.raw", disk)
    machine.qemu_img(guest.emulator, "resize", "-q", str(disk), machine.DISK_SIZE)
    drive, keys = directory / qemu.CONFIG_DRIVE, [make_key(guest.key)]
    configdrive.write(drive, name=name, ssh_keys=keys, user_data=document)
    try:
        stage.machine, stage.shell = guest, guest.boot(firmware=Firmware.BIOS)
        yield guest
    except BaseException:
        print(*tour.serial_tail(stage, 80), sep="\n")
        with contextlib.suppress(ShellError):
            print(stage.run("lsblk -f; sudo journalctl -n 250 -o short-monotonic", 30, check=False))
            print(stage.run("sudo find /run/containerd -name log.json -exec cat {} +", check=False))
        raise
    finally:
        tour.switch_off(stage)
        guest.remove()


def restart(stage: Tour, guest: metal.Metal, *disks: str) -> None:
    """Cut the power, and start again with these disks."""
    stage.run("sync")
    stage.current()[1].close()
    stage.shell = guest.boot(*disks)


def mounted(stage: Tour, path: str) -> list[str]:
    return stage.run(f"findmnt -nr -o SOURCE,FSTYPE --mountpoint {path}").split()


def test_docker_on_xfs_on_luks_on_raid_survives_updates_and_the_loss_of_a_disk(
    published: Tour,
) -> None:
    stage = published
    settings = up.update_conf(stage.server_port, REBOOT_STRATEGY="off")
    with server(stage, "stack", BUTANE.replace("SETTINGS", json.dumps(settings))) as guest:
        actions.wait_for_commit(stage, "1.0.0", "")
        assert mounted(stage, "/var/lib/docker") == ["/dev/mapper/docker", "xfs"]
        assert mounted(stage, "/srv/data") == ["/dev/mapper/tpm-example", "ext4"]
        assert stage.run("sudo sh -c 'stat -c %n:%a /etc/luks/*'") == "/etc/luks/docker:600"
        remote = stage.current()[1]
        remote.run("sudo docker import - hello", stdin=actions.container_image(stage), timeout=600)
        run = "sudo docker run -d --restart=always --stop-signal=KILL -v named:/named"
        stage.run(f"{run} -v /srv/data:/data --name hello hello /bin/busybox sleep 1d", 600)
        inside = "sudo docker exec -i hello /bin/busybox"
        write = f"{inside} tee -a /own /named/file /data/file"
        stage.run(f"echo before | {write}")
        started = "sudo docker inspect -f '{{.State.StartedAt}}' hello"
        before = (machine.boot_id(remote), stage.run(started))

        publish(stage, "1.1.0")
        actions.run_update(stage)
        actions.allow_quiet_updates(remote)
        stage.run("sudo systemctl start --no-block proa-reboot")
        actions.wait_for_commit(stage, "1.1.0", "")
        assert (machine.boot_id(remote), stage.run(started)) == before
        assert mounted(stage, "/var/lib/docker") == ["/dev/mapper/docker", "xfs"]
        assert stage.run("systemctl --failed --no-legend") == ""
        stage.run(f"echo after | {write}")
        assert stage.run("cat /srv/data/file").split() == ["before", "after"]
        stage.run("sudo docker restart hello")

        restart(stage, guest, "disk1", "disk3", "disk4")
        actions.wait_for_commit(stage, "1.1.0", "")
        assert stage.run(f"{inside} cat /own /named/file /data/file").split() == 3 * [
            "before",
            "after",
        ]
        assert "the array data is degraded" in stage.status()["warnings"][0]
        stage.run("proactl config status")


# What another system has left: an array of another host with a volume, and a file system.
LEFT = f"""\
set -e; cd /dev/disk/by-id
mdadm --create /dev/md/old --run --homehost=other --level=1 --raid-devices=2 --assume-clean \
  $PWD/virtio-disk2 $PWD/virtio-disk3
udevadm wait /dev/md/*old; array=$(realpath /dev/md/*old)
printf {KEY} | cryptsetup luksFormat --pbkdf=pbkdf2 --pbkdf-force-iterations=1000 $array -
printf {KEY} | cryptsetup open --key-file=- $array left
mkfs.xfs -q /dev/mapper/left
mount /dev/mapper/left /mnt; echo kept > /mnt/file; umount /mnt
udevadm settle; cryptsetup close left
mkfs.ext4 -q virtio-disk4
"""
REUSE = """\
#cloud-config
proa:
  storage:
    raid:
      - name: old
        level: mirror
        devices: [/dev/disk/by-id/virtio-disk2, /dev/disk/by-id/virtio-disk3]
    luks:
      - {name: old, device: /dev/md/old, key: KEY}
fs_setup:
  - {device: /dev/mapper/old, filesystem: xfs}
mounts:
  - [/dev/mapper/old, /srv/old]
"""
REPLACE = """\
#cloud-config
proa:
  storage:
    disks:
      - {device: /dev/disk/by-id/virtio-disk5, partitions: [{label: one}]}
      - {device: DEVICE, overwrite: OVERWRITE, partitions: [{label: two, size_mib: SIZE}]}
    raid:
      - {name: new, level: raid0, devices: [/dev/disk/by-partlabel/one, /dev/disk/by-partlabel/two]}
    luks:
      - {name: new, device: /dev/md/new, key: KEY, tpm2: true, overwrite: true}
fs_setup:
  - {device: /dev/mapper/new, filesystem: xfs, label: LABEL, overwrite: true}
mounts:
  - [/dev/mapper/old, /srv/old]
  - [/dev/mapper/new, /srv/new]
"""


def apply(stage: Tour, document: str, **words: str) -> str:
    """Apply a document by hand, and return the output."""
    disk4 = metal.path_of("disk4")
    usual = {"KEY": KEY, "DEVICE": disk4, "OVERWRITE": "true", "SIZE": "400", "LABEL": "new"}
    for word, text in (usual | words).items():
        document = document.replace(word, text)
    stage.current()[1].run("cat > /tmp/disks.yaml", stdin=document.encode())
    output = stage.run("sudo proactl config apply /tmp/disks.yaml 2>&1", check=False)
    print(output)
    assert KEY not in output
    return output


def test_existing_data_is_reused_and_erased_only_on_request(published: Tour) -> None:
    stage = published
    with server(stage, "reuse", "#cloud-config\n") as guest:
        stage.current()[1].run("sudo sh", stdin=LEFT.encode(), timeout=300)
        guest.new_disk("disk5", "1G")
        restart(stage, guest, *guest.attached, "disk5")

        assert "the key does not unlock" in apply(stage, REUSE, KEY="wrong")
        assert "reused the array old; reused the volume old; reused xfs" in apply(stage, REUSE)
        assert stage.run("cat /srv/old/file") == "kept"

        for words, problem in (
            ({"OVERWRITE": "false"}, "has ext4"),
            ({"DEVICE": metal.path_of("disk1")}, "the disk that Proa runs from"),
            ({"SIZE": "2000"}, "does not fit"),
        ):
            assert problem in apply(stage, REPLACE.partition("mounts:")[0], **words)
            assert stage.run(f"sudo wipefs {metal.path_of('disk5')}") == ""
        assert "created the array new" in apply(stage, REPLACE)
        stage.run("echo kept | sudo tee /srv/new/file; sudo umount /srv/new")
        other_name = stage.run(f"realpath {metal.path_of('disk4')}")
        assert "does not erase it" in apply(stage, REPLACE, DEVICE=other_name, LABEL="other")

        restart(stage, guest)
        stage.run("sudo systemctl start srv-old.mount srv-new.mount")
        assert stage.run("cat /srv/old/file /srv/new/file").split() == ["kept", "kept"]
        found = stage.run("sudo grep -rlsF -f /etc/luks/old /etc /run /var/lib/proa", check=False)
        assert found == "/etc/luks/old"
        assert KEY not in stage.run("sudo journalctl")
