"""The extensions for NFS, iSCSI, LVM, WireGuard and SMART work at the first boot and the next."""

import shutil

import pytest
import yaml

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.testbed import site, up
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST, Firmware
from support import nfs

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(not shutil.which(nfs.PROGRAM), reason="nfs-ganesha is not installed"),
]

EXTENSIONS = ["iscsi", "lvm", "nfs", "smartmontools", "wireguard"]
SHARE = f"{HOST_SEEN_FROM_GUEST}:/share"
IQN = "iqn.2026-12.invalid.example:disk"
# An iSCSI target in the guest's kernel, with one disk in a file.
TARGET = f"""\
#!/bin/sh -e
modprobe -a target_core_file iscsi_target_mod
mountpoint -q /sys/kernel/config || mount -t configfs configfs /sys/kernel/config
disk=/sys/kernel/config/target/core/fileio_0/disk group=/sys/kernel/config/target/iscsi/{IQN}/tpgt_1
mkdir -p $disk $group/lun/lun_0 $group/np/127.0.0.1:3260
echo fd_dev_name=/var/target.img,fd_dev_size=67108864 >$disk/control
echo 1 >$disk/enable
ln -s $disk $group/lun/lun_0/disk
cd $group
echo 0 | tee attrib/authentication attrib/demo_mode_write_protect
echo 1 | tee attrib/generate_node_acls enable
"""
TARGET_UNIT = """\
[Unit]
DefaultDependencies=no
After=local-fs.target
Before=open-iscsi.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/opt/target
[Install]
WantedBy=multi-user.target
"""
REMOTE_DISK = f"/dev/disk/by-path/ip-127.0.0.1:3260-iscsi-{IQN}-lun-0"
SET_UP = f"""\
iscsiadm --mode discovery --type sendtargets --portal 127.0.0.1
iscsiadm --mode node --op update --name node.startup --value automatic
iscsiadm --mode node --login
udevadm wait {REMOTE_DISK}
vgcreate remote {REMOTE_DISK}
vgcreate --yes local /dev/disk/by-partlabel/OEM
for group in local remote; do
    lvcreate --yes --size 8M --name data $group
    mkfs.ext4 -q /dev/$group/data
done
mkdir /mnt/local /mnt/remote
echo /dev/local/data /mnt/local ext4 nofail >>/etc/fstab
echo /dev/remote/data /mnt/remote ext4 nofail,_netdev >>/etc/fstab
"""


def document(key, server_port, nfs_port):
    mount = f"What={SHARE}\nWhere=/mnt/unit\nType=nfs\nOptions=vers=4,port={nfs_port}"
    user = "[Unit]\nRequiresMountsFor=/mnt/unit\n[Service]\nExecStart=touch /mnt/unit/greeting"
    files = {
        "/etc/proa/update.conf": up.update_conf(server_port, REBOOT_STRATEGY="reboot"),
        "/opt/target": TARGET,
        "/etc/wireguard/wg0.conf": f"[Interface]\nPrivateKey={'A' * 42}E=\nAddress=192.0.2.1/32\n",
        "/etc/systemd/system/smartmontools.service.d/vm.conf": "[Unit]\nConditionVirtualization=",
    }
    units = {"mnt-unit.mount": f"[Mount]\n{mount}", "greet.service": user}
    content = {
        "ssh_authorized_keys": [key],
        "packages": ["open-iscsi", "lvm2", "smartmontools", "wireguard"],
        "mounts": [[SHARE, "/mnt/line", "nfs4", f"port={nfs_port}"]],
        "write_files": [
            {"path": path, "content": text, "permissions": "0755" if "opt" in path else "0644"}
            for path, text in files.items()
        ],
        "coreos": {
            "units": [
                {"name": "target.service", "content": TARGET_UNIT, "enable": True},
                {"name": "wg-quick@wg0.service", "enable": True, "command": "start"},
                *({"name": n, "content": text, "command": "start"} for n, text in units.items()),
            ]
        },
        "runcmd": ["set -e", "systemctl start target", SET_UP],
        # The second boot. It must wait for the commands above.
        "proa": {"kernel_arguments": {"should_exist": ["nosmt"]}},
    }
    return "#cloud-config\n" + yaml.safe_dump(content)


@pytest.fixture(scope="module")
def stage():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        release = releases.provide(stage.site, "1.0.0", print, actions.recipe("1.0.0"), EXTENSIONS)
        up.publish(stage.site, "1.0.0", deltas=0)
        stage.server_port = site.server_port()
        log = stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        nfs_port = stage.services.enter_context(nfs.serving(stage.site.home))

        emulator = Emulator.from_cache(stage.site.cache, print)
        engine = accelerator.choose(emulator, release / "vmlinuz", stage.site.cache)
        ports = (machine.free_port(), machine.free_port(), stage.server_port)
        key = shell.make_key(stage.site.ssh_key)
        stage.machine = machine.create(
            stage.site.machines / "web-1",
            machine.Record("web-1", "1.0.0", Firmware.UEFI, engine, actions.MEMORY_MIB, *ports),
            emulator,
            disk=release / "disk.raw",
            ssh_keys=[key],
            user_data=document(key, stage.server_port, nfs_port),
        )
        stage.shell = stage.machine.shell(stage.site.ssh_key)
        stage.machine.start(emulator, die_with_parent=True)
        try:
            first = up.wait_for_boot(stage.machine, stage.shell, lambda line: None)
            up.wait_for_health_check(*stage.current(), not_boot=first)
            yield stage
        finally:
            print(stage.machine.serial_since()[-8000:])


@pytest.mark.parametrize("boot", [-1, 0])
def test_nfs_is_mounted_at_the_first_attempt(stage, boot):
    log = stage.run(f"sudo journalctl --boot={boot} _PID=1")
    assert "Mounted mnt-line.mount" in log
    assert "Mounted mnt-unit.mount" in log
    assert "Failed to" not in log
    assert "ordering cycle" not in log
    assert stage.run("sudo ls /mnt/line") == "greeting"
    assert "No matching action" not in stage.run("sudo journalctl -t request-key")


def test_the_services_for_nfs_3_start_on_demand_with_their_users(stage):
    assert ":111 " not in stage.run("ss --listening --numeric --tcp")
    stage.run("sudo start-statd")
    assert stage.run("ps -o user= -C rpc.statd,rpcbind | sort").split() == ["_rpc", "statd"]


def test_logical_volumes_on_a_local_and_an_iscsi_disk_are_mounted_after_a_reboot(stage):
    for group in ("local", "remote"):
        stage.run(f"timeout 60 sh -c 'until mountpoint /mnt/{group}; do sleep 1; done'")


def test_the_initiator_name_follows_the_machine_id(stage):
    name = stage.run("cat /sys/class/iscsi_session/*/initiatorname")
    assert stage.run("cat /etc/iscsi/initiatorname.iscsi") == f"InitiatorName={name}"
    other = "systemd-id128 new >/run/id; mount --bind /run/id /etc/machine-id"
    changed = f"{other}; /usr/lib/proa/iscsi-name; cat /etc/iscsi/initiatorname.iscsi"
    assert name not in stage.run(f"sudo unshare --mount sh -ec '{changed}'")


def test_an_enabled_tunnel_starts_at_each_boot(stage):
    assert "Finished" in stage.run("sudo journalctl --boot=-1 -u wg-quick@wg0")
    assert stage.run("sudo wg show interfaces") == "wg0"


def test_smartd_does_not_fail_without_disks_to_watch(stage):
    assert "smartctl 7" in stage.run("sudo smartctl --version")
    assert stage.run("systemctl show -P Result -P ConditionResult smartd").split() == [
        "success",
        "yes",
    ]


def test_the_kernel_arguments_of_the_first_boot_are_committed(stage):
    status = stage.status()
    assert status["kernel_arguments"]["committed"] == ["nosmt"]
    assert status["health"]["reasons"] == []
    print(stage.run("sudo journalctl --priority=warning"))
