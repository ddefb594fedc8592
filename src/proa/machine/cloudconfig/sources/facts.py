"""Collect facts that identify the platform, without mounts, programs or the network.

They come from files of the kernel and udev, and take about a millisecond to read.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping
from pathlib import Path

from proa.machine.cloudconfig.machine import Machine
from proa.machine.system import assignments, files
from proa.wire.record import dataclass, field

SETTINGS = ("/etc/proa/datasource.conf", "/usr/share/proa/datasource.conf")

LABELS = {
    "config-drive": ("config-2", "CONFIG-2"),
    "nocloud": ("cidata", "CIDATA"),
    "ovf": ("OVF ENV", "OVF-TRANSPORT", "ovf-transport", "OVFENV", "ovfenv", "ovf env"),
    "oem": ("OEM",),
}
"""File system labels by kind of source."""

SHARE = "config-2"
"""The tag of a 9p share that is a config drive."""

FILES = {
    "/run/proa/memory/seed/user-data": "seed",  # loaded with the initrd
    "/var/lib/proa/seed/user-data": "seed",
    "/var/lib/cloud/seed/nocloud/user-data": "nocloud",
    "/var/lib/cloud/seed/nocloud-net/user-data": "nocloud",
    "/var/lib/coreos-vagrant/vagrantfile-user-data": "vagrant",
    "/var/lib/coreos-install/user_data": "file",
    "/run/proa/memory/cloud-config.yml": "oem",
    "/usr/share/oem/cloud-config.yml": "oem",
}
"""Kinds of sources by file."""

CREDENTIALS = ("proa.cloud-config", "cloud-config", "user-data")
"""Names of systemd credentials with user-data, in order."""

FW_CFG = "/sys/firmware/qemu_fw_cfg/by_name"
FLATCAR = "opt/org.flatcar-linux/config"
FW_CFG_NAMES = (
    "opt/org.proa/user-data",
    "opt/io.cloud-init/cloud-init/user-data",
    "opt/com.coreos/config",
    FLATCAR,
)
"""Names of QEMU fw_cfg files with user-data, in order."""

XEN_DEVICES = ("/dev/xen/xenbus", "/proc/xen/xenbus")

DMI_NAMES = {
    "system-manufacturer": "sys_vendor",
    "system-product-name": "product_name",
    "system-serial-number": "product_serial",
    "system-uuid": "product_uuid",
    "system-version": "product_version",
    "chassis-asset-tag": "chassis_asset_tag",
    "chassis-manufacturer": "chassis_vendor",
    "chassis-serial-number": "chassis_serial",
    "baseboard-product-name": "board_name",
    "baseboard-manufacturer": "board_vendor",
    "baseboard-serial-number": "board_serial",
    "baseboard-asset-tag": "board_asset_tag",
    "baseboard-version": "board_version",
    "chassis-version": "chassis_version",
    "bios-vendor": "bios_vendor",
    "bios-version": "bios_version",
    "bios-release-date": "bios_date",
}
"""Files in /sys/class/dmi/id, by the names that dmidecode and cloud-init use."""

_MAX_FACT = 4096
_MAX_LABELS = 1000


@dataclass(frozen=True)
class Facts:
    """``dmi`` has the files of /sys/class/dmi/id, ``labels`` the links in /dev/disk/by-label, and
    ``settings`` unchecked text."""

    dmi: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    cmdline: tuple[str, ...] = field(default=(), repr=False)
    credentials: str = ""
    fw_cfg: str = ""
    files: tuple[str, ...] = ()
    share: str = ""
    hypervisor: str = ""
    hypervisor_uuid: str = ""
    xenbus: str = ""
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)


def gather(machine: Machine) -> Facts:
    root = machine.root
    dmi = {name: _read(root / "sys/class/dmi/id" / name) for name in DMI_NAMES.values()}
    labels = _labels(root / "dev/disk/by-label")
    if (root / "run/proa/memory").exists():
        labels.pop("OEM", None)  # it belongs to the system on the disk
    return Facts(
        dmi={name: value for name, value in dmi.items() if value},
        labels=labels,
        cmdline=words(_read(root / "proc/cmdline")),
        credentials=next((n for n in CREDENTIALS if _is_file(credentials(machine) / n)), ""),
        fw_cfg=next((n for n in FW_CFG_NAMES if _is_file(_below(root, f"{FW_CFG}/{n}/raw"))), ""),
        files=tuple(path for path in FILES if _is_file(_below(root, path))),
        share=_share(root),
        hypervisor=_read(root / "sys/hypervisor/type"),
        hypervisor_uuid=_read(root / "sys/hypervisor/uuid"),
        xenbus=next((path for path in XEN_DEVICES if _below(root, path).exists()), ""),
        settings=_settings(root),
    )


def credentials(machine: Machine) -> Path:
    """Return the directory of credentials for this service or the system (systemd.exec(5))."""
    directory = os.environ.get("CREDENTIALS_DIRECTORY", "")
    return Path(directory) if directory else machine.root / "run/credentials/@system"


def words(cmdline: str) -> tuple[str, ...]:
    """Split a kernel command line, which may have double quotes."""
    return tuple(word.replace('"', "") for word in re.findall(r'(?:"[^"]*"?|[^\s"])+', cmdline))


def value_of(cmdline: tuple[str, ...], *names: str) -> str | None:
    """Return the value of the last ``name=value`` with one of these names, or ``None``."""
    for word in reversed(cmdline):
        name, equals, value = word.partition("=")
        if equals and name in names:
            return value
    return None


def _below(root: Path, path: str) -> Path:
    return root / path.lstrip("/")


def _is_file(path: Path) -> bool:
    with contextlib.suppress(OSError):  # not running as root
        return path.is_file()
    return False


def _read(path: Path) -> str:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return file.read(_MAX_FACT).decode("utf-8", "replace").strip("\0 \t\r\n")
    return ""


def _labels(folder: Path) -> dict[str, str]:
    labels: dict[str, str] = {}
    with contextlib.suppress(OSError):
        for count, entry in enumerate(folder.iterdir()):
            if count == _MAX_LABELS:
                break
            labels[_unescape(entry.name)] = entry.name
    return labels


def _unescape(name: str) -> str:
    r"""Return the label for the name of udev's link, in which a space is ``\x20``."""
    return re.sub(r"\\x([0-9a-f]{2})", lambda match: chr(int(match[1], 16)), name)


def _share(root: Path) -> str:
    """Return ``9p`` if the share can be mounted, ``no driver`` if the kernel cannot, or ""."""
    with contextlib.suppress(OSError):
        for device in sorted((root / "sys/bus/virtio/devices").iterdir()):
            if _read(device / "device") != "0x0009":  # VIRTIO_ID_9P
                continue
            if not (device / "mount_tag").exists():
                return "no driver"  # its tag cannot be read either
            if _read(device / "mount_tag") == SHARE:
                return "9p"
    return ""


def _settings(root: Path) -> dict[str, str]:
    """Read ``KEY=value`` lines. The first file that has a key overrides the others.

    Invalid lines and errors are returned as keys, to be reported.
    """
    settings: dict[str, str] = {}
    for path in SETTINGS:
        try:
            content = files.read(root, path, _MAX_FACT * 4)
        except (files.FileProblem, OSError) as error:
            settings[str(error)] = ""
            continue
        if content is None:
            continue
        from proa.wire.text import decode, plain  # few machines have these files

        text = plain(decode(content.content))
        here = {key: value or "" for key, value in assignments.lines(text)}
        settings = {**here, **settings}
    return settings
