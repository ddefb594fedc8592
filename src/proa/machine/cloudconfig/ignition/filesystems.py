"""Translate ``storage.filesystems`` to ``fs_setup`` and ``mounts``.

Ignition mounts a file system at ``path`` only while it runs, and a unit has to mount it later. Here
``path`` becomes a line in /etc/fstab, which does both.
"""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.types import PATH, list_of, matching
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, made
from proa.machine.cloudconfig.keys.devices import SYSTEM_DEVICE

# cloud-config also has short names, aliases and names that it skips.
_DEVICE = matching("/dev/.+", "a device like /dev/disk/by-id/…")
_FORMAT = matching("ext4|xfs|vfat|swap", "supported; use one of ext4, xfs, vfat, swap")
_OPTIONS = list_of(matching(r"[^\s#\"']{1,255}", "valid in fstab", secret=True))
_UUID = "[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
_UUIDS = {
    "ext4": ("-U", _UUID),
    "xfs": ("-m", _UUID),
    "swap": ("--uuid", _UUID),
    "vfat": ("-i", "[0-9a-fA-F]{4}-?[0-9a-fA-F]{4}"),
}


def translate_file_systems(config: ConfigEntry) -> dict[str, object]:
    setups: list[Value] = []
    mounts: list[tuple[str, Value]] = []
    for system in config.each("storage.filesystems"):
        device = _DEVICE.read(system["device"])
        kind = _FORMAT.read(system["format"])
        if not system.text("format"):
            system.at.reject("has no format")
        if not device or not kind:
            continue
        if re.fullmatch(SYSTEM_DEVICE, device, re.IGNORECASE):
            system["device"].advise(
                "is on the boot disk, which is never formatted; use another one"
            )
        setup = {
            "device": system["device"],
            "partition": "none",  # the device itself
            "filesystem": kind,
            "label": system["label"],
            "overwrite": system["wipe_filesystem"],
            "extra_opts": [*system["options"].items(), *_uuid_option(system["uuid"], kind)],
        }
        setups.append(made(system.at, setup))
        options = _OPTIONS.read(system["mount_options"]) or ["sw" if kind == "swap" else "defaults"]
        if where := _mount_point(system, kind):
            words = ",".join((*options, "nofail"))  # a missing disk must not stop the boot
            line = [system["device"], where, kind, words, 0, 0 if kind == "swap" else 2]
            mounts.append((where, made(system.values.get("path", system.at), line)))
    mounts.sort(key=lambda mount: mount[0])  # parents first
    return {"fs_setup": setups, "mounts": [line for _, line in mounts]}


def _uuid_option(value: Value, kind: str) -> tuple[str, ...]:
    option, rule = _UUIDS[kind]
    uuid = matching(rule, f"a valid UUID for {kind}").read(value)
    if uuid and kind == "xfs":
        uuid = f"uuid={uuid}"
    return (option, uuid.replace("-", "") if kind == "vfat" else uuid) if uuid else ()


def _mount_point(system: ConfigEntry, kind: str) -> str | None:
    unit = system.flag("with_mount_unit")
    has_path = system.text("path")
    if kind == "swap":
        if has_path:
            system["path"].reject("is not valid for swap")
        return "none" if unit else None
    if unit and not has_path:
        system.at.reject("needs a path to be mounted")
    return PATH.read(system["path"])
