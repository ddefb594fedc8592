"""Run commands with a release's kernel and /usr in QEMU, but without systemd.

This takes seconds instead of minutes. It is for tests that need a machine's hardware, such as
SMBIOS strings, disks and network cards, but not the whole system. A script replaces init: it mounts
the release's /usr in a root file system in memory and runs the commands there. A fake systemctl
logs its arguments, and runs only the scripts of cloud-config.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa import paths
from proa.testbed.machines import accelerator, qemu
from proa.testbed.machines.emulator import Emulator
from support.cpio import newc
from support.priority import prefer

# These lines separate the output of a command from kernel messages.
_BEGIN, _END = "=== begin ", "=== end "

_INIT = r"""#!/busybox sh
# The initrd contains no programs: busybox mounts /usr, which has all others.
export PATH=/usr/sbin:/usr/bin
/busybox mount -t proc proc /proc; /busybox mount -t sysfs sysfs /sys
/busybox mount -t devtmpfs dev /dev
read -r _ required < /modules/load
for m in $required virtio_blk; do /busybox insmod /modules/$m; done
/busybox mount -t erofs -o ro /dev/vda /usr || exec /busybox sleep 1
for m in virtio_net virtio_scsi ata_piix ahci sr_mod qemu_fw_cfg; do modprobe -q $m; done
mkdir /m; mount -t tmpfs tmpfs /m; cd /m
mkdir usr proc sys dev run etc var root home tmp oem
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
cp -a /usr/share/proa/etc/. etc; cp /commands /fake-systemctl run
for d in usr proc sys dev; do mount --bind /$d $d; done
# exec keeps this PID 1: otherwise udev would see that it runs in a chroot, and do nothing.
exec chroot . /bin/sh /run/commands
"""

_COMMANDS = r"""
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LC_ALL=C.UTF-8
exec < /dev/null
chmod 755 /run/fake-systemctl
mount --bind /run/fake-systemctl /usr/bin/systemctl
for m in iso9660 vfat nls_cp437 nls_ascii nls_utf8; do modprobe -q $m; done
systemd-sysusers > /dev/null 2>&1
/usr/lib/systemd/systemd-udevd --daemon > /dev/null 2>&1
export PAGER=cat SYSTEMD_PAGER=cat
udevadm trigger; udevadm settle
ip link set lo up
ip link set eth0 up && ip addr add 10.0.2.15/24 dev eth0 && ip route add default via 10.0.2.2
answer() { echo "=== begin $1"; shift; "$@" 2>&1; printf '\n=== end %s\n' $?; }
"""

_SYSTEMCTL = """#!/bin/sh
echo "$*" >> /run/systemctl.log
case "$*" in
"start -- proa-script@"*)  # a script of cloud-config; no other unit is started
    name=${3#proa-script@}
    export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin  # as in systemd's units
    export $(cat /run/proa/scripts.env)
    exec /run/proa/scripts/${name%.service} ;;
esac
"""


@dataclass(frozen=True)
class Answer:
    """The output and the exit status of a command."""

    text: str
    status: int


def run(
    release: Path,
    work: Path,
    commands: Mapping[str, str],
    *,
    options: Sequence[str] = (),
    namespace: str = "",
    cmdline: str = "",
    timeout: float = 300,
) -> dict[str, Answer]:
    """Boot ``release``, run the shell ``commands`` and return their output by name.

    ``options`` are additional options for QEMU. With ``namespace``, it runs in that network
    namespace, where tests can use the address 169.254.169.254.
    """
    script = _COMMANDS + "".join(
        f"answer {name} sh -c {_quote(c)}\n" for name, c in commands.items()
    )
    script += "echo o > /proc/sysrq-trigger\nsleep 60\n"
    emulator = Emulator.from_cache(paths.cache_dir(), print)
    files = {
        "init-tiny": _INIT.encode(),
        "commands": script.encode(),
        "fake-systemctl": _SYSTEMCTL.encode(),
        "busybox": (emulator.sdk / "usr/bin/busybox").read_bytes(),
    }
    extra = newc(files, 0o100755)
    initrd = work / "initrd"
    release_initrd = (release / "initrd").read_bytes()
    initrd.write_bytes(release_initrd + b"\0" * (-len(release_initrd) % 4) + extra)
    fastest = accelerator.choose(emulator, release / "vmlinuz", paths.cache_dir())
    command = emulator.system(
        *("-machine", "q35,hpet=off", *qemu.accelerator_options(fastest)),
        *("-smp", "1", "-m", "512", "-nodefaults", "-no-user-config", "-display", "none"),
        *("-kernel", str(release / "vmlinuz"), "-initrd", str(initrd)),
        "-append",
        "console=ttyS0 quiet panic=-1 rdinit=/init-tiny no_timer_check cryptomgr.notests"
        f" {cmdline}",
        *("-drive", f"if=none,id=usr,file={release / 'usr.erofs'},format=raw,readonly=on"),
        *("-device", "virtio-blk-pci,drive=usr"),
        *("-netdev", "user,id=net", "-device", "virtio-net-pci,netdev=net,romfile="),
        *("-device", "virtio-rng-pci", "-serial", "stdio", "-no-reboot"),
        *options,
    )
    if namespace:
        command = ["ip", "netns", "exec", namespace, *command]
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as emulated:
        prefer(emulated.pid)
        try:
            console, errors = emulated.communicate(timeout=timeout)
        finally:
            emulated.kill()
    output = console.decode(errors="replace").replace("\r", "")
    (work / "serial.log").write_text(output)
    answers = dict(_answers(output))
    missing = set(commands) - set(answers)
    assert not missing, f"no output of {missing}: {output[-2000:]} {errors.decode()[-500:]}"
    return answers


def _quote(text: str) -> str:
    return "'" + text.replace("'", "'\\''") + "'"


def _answers(output: str) -> list[tuple[str, Answer]]:
    answers = []
    name, lines = "", list[str]()
    for line in output.split("\n"):
        if line.startswith(_BEGIN):
            name, lines = line.removeprefix(_BEGIN), []
        elif line.startswith(_END) and name:
            answers.append(
                (name, Answer("\n".join(lines).strip("\n"), int(line.removeprefix(_END))))
            )
            name = ""
        else:
            lines.append(line)
    return answers
