"""Servers with plain Debian, as a provider rents them out, and an owner's laptop without apt."""

import contextlib
import dataclasses
import json
import shlex
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from proa.factory import build
from proa.factory.debian import tree
from proa.factory.image import assemble
from proa.lab import hosting, process, up
from proa.lab.machines import (
    accelerator,
    cluster,
    configdrive,
    debian,
    machine,
    nspawn,
    qemu,
    shell,
)
from proa.lab.services.mirror import Mirror

_CACHE = "var/lib/proa-builder/cache"
# $0 is the directory, $1 the name, $2 the address, and the rest connects the network.
_CONTAINER = """
cd "$0"; name=$1 address=$2; shift 2
touch net; unshare --net="$PWD/net" true; "$@"
mount --bind root root
exec nsenter --net=net sh -ec '
cd root
mount -t proc proc proc; mount -t sysfs -o ro sysfs sys; mount -t tmpfs tmpfs dev
for node in null zero full random urandom tty fd stdin stdout stderr; do cp -a /dev/$node dev; done
pivot_root . mnt; cd /; umount -l /mnt
hostname $0; ssh-keygen -A; mkdir -p /run/sshd /run/systemd; echo lxc > /run/systemd/container
ip link set lo up; ip link set eth0 up; ip address add $1/24 dev eth0
ip route add default via 10.0.2.2
/usr/sbin/sshd -De' $name $address
"""
_PLUG_IN = """
import sys
from pathlib import Path
from proa.lab.machines import emulator, network
network.plug_in(emulator.Emulator(Path(sys.argv[1])), sys.argv[2], Path("net").absolute())
"""


class Provider:
    def __init__(self, site, stack):
        self.site = site
        self.addresses = {}
        self.machines = cluster.create(site, Path())
        self.key = shell.make_key(site.ssh_key)
        self._stack = stack
        self._processes = {}
        stack.callback(self.machines.stop)
        self.mirror = stack.enter_context(Mirror(site.home / "mirror", site.cache))
        self.hosting = stack.enter_context(hosting.running(self.machines, print))
        self.laptop = self._without_apt(self.hosting.workstation)

    def _without_apt(self, laptop):
        laptop.write(".ssh/id_ed25519.pub", self.key)
        (laptop.home / "bin/ssh-keygen").symlink_to(shutil.which("ssh-keygen"))
        proa = shlex.join([sys.executable, "-P", str(Path(__file__).with_name("laptop.py"))])
        variables = "PATH=$HOME/bin PROA_CACHE=$HOME/cache"
        laptop.write("bin/proa", f'#!/bin/sh\n{variables} exec {proa} "$@"\n')
        return laptop

    def rent_container(self, name):
        """Start a Debian that builds at full speed, and return its address."""
        directory = self.site.home / f"debian-{name}"
        root = directory / "root"
        root.mkdir(parents=True)
        tree.unpack(build.prepare(debian.PACKAGES.split(), self.site.cache, print)[2], root)
        (root / "root/.ssh").mkdir(exist_ok=True)
        (root / "root/.ssh/authorized_keys").write_text(self.key)
        for file in (root / "etc/resolv.conf", *root.glob("etc/ssh/ssh_host_*")):
            file.unlink(missing_ok=True)
        (root / "etc/resolv.conf").write_text("nameserver 10.0.2.3\n")
        (root / _CACHE).mkdir(parents=True)
        for kind in ("downloads", "trees", "kernels", "changelogs", "compression"):  # saves minutes
            if (cached := self.site.cache / kind).exists():
                how = "-a" if kind == "compression" else "-al"
                subprocess.run(["cp", how, cached, root / _CACHE], check=True)
        address = self.machines.network.new_address()
        unshare = ["unshare", "--pid", "--mount-proc", "--uts", "--kill-child"]
        plug_in = [sys.executable, "-c", _PLUG_IN, self.machines.emulator.sdk, name]
        command = [*unshare, "sh", "-ec", _CONTAINER, directory, name, address, *plug_in]
        return self._start(name, address, directory, command)

    def rent_virtual_machine(self, name, memory_mib=1024):
        """Start a Debian in QEMU, and return its address."""
        emulator = self.machines.emulator
        image = debian.ensure(self.site.cache, print, "grub")
        record = dataclasses.replace(
            nspawn.new_record(name),
            firmware=qemu.Firmware.UEFI,
            accelerator=accelerator.choose(emulator, image / "vmlinuz", self.site.cache),
            memory_mib=memory_mib,
        )
        directory = self.site.machines / name
        disk = image / "disk.raw"
        guest = machine.create(directory, record, emulator, disk=disk, ssh_keys=[], user_data="")
        machine.qemu_img(emulator, "resize", "-q", str(directory / qemu.DISK), "40G")
        address = self.machines.network.new_address()
        card = {"match": {"name": "e*"}, "addresses": [f"{address}/24"]}
        login = {"disable_root": False, "ssh_authorized_keys": [self.key]}
        files = {
            "meta-data": json.dumps({"instance-id": name, "local-hostname": name}),
            "network-config": json.dumps({"version": 2, "ethernets": {"eth0": card}}),
            "user-data": f"#cloud-config\n{json.dumps(login)}",
        }
        configdrive.write_iso(directory / qemu.CONFIG_DRIVE, "cidata", files)
        for words in (f"tuntap add {name} mode tap", f"link set {name} master br0 up"):
            ip = emulator.program("ip", *words.split())
            subprocess.run([*self.machines.network.enter(), *ip], check=True)
        command = qemu.command(emulator, dataclasses.replace(guest.hardware, credentials=None))
        tap = command.index("-netdev") + 1
        command[tap] = f"tap,id=net,ifname={name},script=no,downscript=no"
        command[tap + 2] += f",mac=52:54:00:00:00:{int(address.rpartition('.')[2]):02x}"
        return self._start(name, address, directory, command)

    def _start(self, name, address, directory, command):
        log = directory / "server.log"
        command = [*self.machines.network.enter(), *command]
        started = process.start(command, directory=directory, log=log, die_with_parent=True)
        self._stack.callback(process.stop, started, grace=0)
        self._processes[name] = started
        self.addresses[name] = address
        end = time.monotonic() + 900
        while self.laptop.run(f"ssh -oBatchMode=yes root@{address} true").returncode:
            assert process.is_running(started) and time.monotonic() < end, log.read_text()
            time.sleep(2)
        return address

    def type(self, command, *expected, status=0, directory="my-fleet"):
        """Run a command on the laptop, check its status and its output, and return that."""
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(self.laptop.run, command, directory)
            while not running.done():
                for order in self.laptop.home.glob("order-*"):
                    try:
                        self._replace_system(order.name.removeprefix("order-"), order)
                    finally:
                        shutil.rmtree(order)
                time.sleep(0.1)
        done = running.result()
        print(f"$ {command}\n{done.stdout}", flush=True)
        assert status in (None, done.returncode), done.stdout
        assert all(text in done.stdout for text in expected), done.stdout
        return done.stdout

    def _replace_system(self, name, order):
        process.stop(self._processes[name], grace=0)
        assemble.restore_disk(order / "release")
        guest = nspawn.create(
            self.site.machines / name,
            nspawn.new_record(name),
            self.machines.emulator,
            disk=order / "release/disk.raw",
            ssh_keys=[],
            user_data="",
        )
        nspawn._write_files(guest.directory, self.addresses[name])
        nspawn._connect(guest, self.machines.network, self.addresses[name])
        root = guest.directory / "root"
        old = self.site.home / f"debian-{name}"
        shutil.copytree(order / "seed", root / "var/lib/proa/seed")
        (root / _CACHE).parent.mkdir(mode=0o700)
        (old / "root" / _CACHE).rename(root / _CACHE)
        shutil.rmtree(old)
        self.machines.machines[name] = guest
        self.machines.shells[name] = guest.shell(self.site.ssh_key)
        self.machines.start(name)
        up.wait_for_boot(guest, self.machines.shells[name], lambda _: None)

    def wait_for(self, command, expected, seconds):
        end = time.monotonic() + seconds
        while expected not in (output := self.laptop.run(command, "my-fleet").stdout):
            assert time.monotonic() < end, f"{command} does not print {expected!r}:\n{output}"
            time.sleep(10)
        print(f"$ {command}\n{output}", flush=True)


@contextlib.contextmanager
def running(site):
    with contextlib.ExitStack() as stack:
        yield Provider(site, stack)
