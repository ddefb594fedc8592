"""Make a disk with Debian 13, like Debian's official cloud image.

Benchmarks compare Proa with it, and `proa install` replaces it. Packages and configuration are
those of the image "genericcloud" (debian-cloud-images, classes SYSTEM_BOOT, CLOUD, GENERIC,
TIME_SYSTEMD and EXTRAS). For benchmarks, the boot loader is systemd-boot, as in Proa.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from proa.factory import build, cache
from proa.factory.debian.sdk import Sdk
from proa.factory.debian.tree import make_initrd
from proa.progress import Report
from proa.wire.architecture import AMD64, HOST, Architecture

PACKAGES = f"""
apparmor apt-listchanges apt-utils bash-completion bind9-host ca-certificates cloud-guest-utils
cloud-init cloud-initramfs-growroot curl e2fsprogs ethtool init iptables iputils-ping less
libnss-myhostname libnss-resolve libpam-systemd linux-image-cloud-{HOST.name} linux-sysctl-defaults
man-db manpages nano netbase netplan.io openssh-server pciutils polkitd psmisc reportbug screen
socat ssh-import-id sudo systemd-resolved systemd-timesyncd tcpdump traceroute unattended-upgrades
uuid-runtime vim vim-tiny whiptail xz-utils zstd
"""

# The kernel options of Proa's images, without those that only Proa uses.
COMMAND_LINE = (
    "root=LABEL=debian-root ro audit=0 no_timer_check loglevel=4"
    " console=tty0 console=ttyS0,115200n8"
)
FILES = {
    "etc/fstab": "LABEL=debian-root / ext4 rw,discard,errors=remount-ro,x-systemd.growfs 0 1\n"
    "PARTLABEL=debian-esp /boot/efi vfat defaults 0 2\n",
    "etc/hostname": "",
    "etc/machine-id": "",
    # cloud-init need not search for other data sources.
    "etc/cloud/cloud.cfg.d/90-lab.cfg": "datasource_list: [ConfigDrive, NoCloud]\n",
}
PARTITIONS = {
    "00-esp.conf": "[Partition]\nType=esp\nLabel=debian-esp\nFormat=vfat\nCopyFiles=/work/esp:/\n"
    "SizeMinBytes=1G\nSizeMaxBytes=1G\n",
    "10-root.conf": "[Partition]\nType=root\nLabel=debian-root\nFormat=ext4\n"
    "CopyFiles=/work/tree:/\nSizeMinBytes=3G\nSizeMaxBytes=3G\n",
}


Loader = Literal["systemd-boot", "grub"]

_GRUB = (
    f"search --file --set=root /vmlinuz\nlinux /vmlinuz {COMMAND_LINE}\ninitrd /initrd.img\nboot\n"
)
_GRUB_MODULES = ("part_gpt", "ext2", "search", "search_fs_file", "linux", "boot")
_INIT = """#!/busybox sh
/busybox mount -t devtmpfs dev /dev
/busybox insmod /virtio_blk.ko
until /busybox mount -t ext4 -o ro /dev/vda2 /root; do /busybox sleep 1; done
exec /busybox switch_root /root /sbin/init
"""
_FINISH_FOREIGN = """
# dpkg rejects the fields that only a package index has.
sed -Ei '/^(Filename|Size|SHA256):/d' tree/var/lib/dpkg/status
depmod -b tree "$(ls tree/usr/lib/modules)"
cd initrd
mkdir dev root
cp ../tree/usr/bin/busybox .
xzcat ../tree/usr/lib/modules/*/kernel/drivers/block/virtio_blk.ko.xz > virtio_blk.ko
chmod +x init
find . | cpio --quiet -o -H newc > ../tree/boot/initrd.img
"""


def ensure(
    caches: Path,
    report: Report,
    loader: Loader = "systemd-boot",
    *,
    packages: Sequence[str] = (),
    architecture: Architecture = HOST,
) -> Path:
    """Return a directory with ``disk.raw`` and ``vmlinuz``, like a release of Proa.

    It has these further ``packages``, and is cached until Debian's packages or this file change.
    """
    more = list(packages)
    name = "-".join([loader, *packages])
    if architecture != HOST:
        more.append("busybox-static")
        name += f"-{architecture.name}"
    _, tools, tree = build.prepare([*PACKAGES.split(), *more], caches, report, architecture)
    key = hashlib.sha256(tree.name.encode() + Path(__file__).read_bytes()).hexdigest()[:16]
    target = caches / "debian" / name / key
    if not target.exists():
        report("making a disk with plain Debian")
        with cache.scratch(caches) as work:
            _make(work, tools, tree, loader, architecture)
            shutil.rmtree(target.parent, ignore_errors=True)
            target.parent.mkdir(parents=True)
            (work / "made").rename(target)
    return target


def _make(work: Path, tools: Sdk, packages: Path, loader: Loader, target: Architecture) -> None:
    tree = work / "tree"
    esp = work / "esp"
    output = work / "made"
    tree.mkdir()
    output.mkdir()
    subprocess.run(["tar", "-C", tree, "--numeric-owner", "--xattrs", "-xpf", packages], check=True)
    for key in (tree / "etc/ssh").glob("ssh_host_*"):
        key.unlink()
    for name, text in FILES.items():
        (tree / name).write_text(text)
    (tree / "boot/efi").mkdir()
    (tree / "etc/resolv.conf").unlink(missing_ok=True)
    (tree / "etc/resolv.conf").symlink_to("../run/systemd/resolve/stub-resolv.conf")
    tools.run(["systemctl", "--root=/work/tree", "enable", "systemd-networkd"], work=work)
    for folder in ("EFI/BOOT", "EFI/Linux", "loader"):
        (esp / folder).mkdir(parents=True)
    (kernel,) = (tree / "boot").glob("vmlinuz-*")
    initrd = make_initrd(tree, tools) if target == HOST else _finish_foreign(tree, tools)
    boot_file = f"EFI/BOOT/{target.default_boot_file}"
    shutil.copyfile(kernel, output / "vmlinuz")
    if loader == "grub":
        # systemd-repart leaves /boot empty, so these files replace the links to it.
        for name, file in (("vmlinuz", kernel), ("initrd.img", initrd)):
            (tree / name).unlink(missing_ok=True)
            shutil.copyfile(file, tree / name)
        (work / "grub.cfg").write_text(_GRUB.replace(AMD64.console, target.console))
        paths = [f"--output=/work/esp/{boot_file}", "--config=/work/grub.cfg"]
        command = ["grub-mkimage", f"--format={target.grub}", "--prefix=/boot/grub", *paths]
        tools.run([*command, *_GRUB_MODULES], work=work)
    else:
        (esp / "loader/loader.conf").write_text("timeout 0\n")
        image = tools.path / f"usr/lib/systemd/boot/efi/systemd-boot{target.efi}.efi"
        shutil.copyfile(image, esp / boot_file)
        linux = (
            f"--linux=/work/tree/boot/{kernel.name}",
            f"--initrd=/work/tree/boot/{initrd.name}",
        )
        system = (f"--cmdline={COMMAND_LINE}", "--os-release=@/work/tree/usr/lib/os-release")
        tools.run(
            ["ukify", "build", "--output=/work/esp/EFI/Linux/debian.efi", *linux, *system],
            work=work,
        )
    (work / "repart").mkdir()
    for name, text in PARTITIONS.items():
        (work / "repart" / name).write_text(text)
    command = ["systemd-repart", "--offline=yes", "--empty=create", "--size=auto", "--dry-run=no"]
    tools.run([*command, "--definitions=/work/repart", "/work/made/disk.raw"], work=work)


def _finish_foreign(tree: Path, tools: Sdk) -> Path:
    """Make a tree of another architecture bootable without its programs. Return its initrd."""
    tree.with_name("initrd").mkdir()
    (tree.with_name("initrd") / "init").write_text(_INIT)
    tools.run(["sh", "-ec", _FINISH_FOREIGN], work=tree.parent)
    return tree / "boot/initrd.img"
