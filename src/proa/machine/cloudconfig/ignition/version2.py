"""Upgrade Ignition 2 to version 3, as Flatcar does ("Upgrading Configs" of Ignition)."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document.parse import Text
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, made
from proa.machine.cloudconfig.ignition.merge import IDENTIFIED_BY, PATHS, merge

MAX_DUPLICATES = 100
"""In one list. Each of them copies what was merged before."""
_BUILT_IN = {"root": "", "oem": "/oem"}
"""The mount points of file systems that need no declaration."""


def upgrade(config: ConfigEntry) -> None:
    _drop_unset(config)
    for user in config.each("passwd.users"):
        user.values = user.take("create").values | user.values
    for unit in config.each("systemd.units"):
        if unit.flag("enable"):
            unit.values.setdefault("enabled", unit["enable"])
    _resolve_file_systems(config)
    for unit in config.each("networkd.units"):
        config.each("storage.files").extend(_networkd_files(unit))
    for file in config.each("storage.files"):
        contents = file.take("contents")
        if "inline" not in contents:
            contents.values.setdefault("source", made(file.at, ""))
        if file.flag("append"):
            file.lists["append"] = [contents]
        else:
            file.put("contents", contents)
            file.values.setdefault("overwrite", made(file.at, True))
    _fold_duplicates(config)


def _drop_unset(entry: ConfigEntry) -> None:
    """Remove "" and false, which most keys of version 2 cannot tell from a missing value."""
    for name, value in list(entry.values.items()):
        unset = isinstance(value.node, Text) and value.word == ("false" if value.plain else "")
        if unset and name not in ("enabled", "overwrite", "should_exist", "password_hash"):
            del entry.values[name]
    for items in entry.lists.values():
        for item in items:
            _drop_unset(item)


def _resolve_file_systems(config: ConfigEntry) -> None:
    """Replace the names of file systems with mount points."""
    nodes = [node for kind in PATHS for node in config.each(kind)]
    used = {node.text("filesystem") for node in nodes} - {""}
    points = dict(_BUILT_IN)
    for system in config.lists.pop("storage.filesystems", ()):
        name = system.text("name")
        if "mount" not in system:
            if "path" not in system:
                system.at.reject("has no mount and no path")
            points[name] = system.text("path").removeprefix("/sysroot")
            continue
        mount = system.take("mount")
        for old, new in (("create.force", "wipe_filesystem"), ("create.options", "options")):
            if old in mount:
                mount.values[new] = mount[old]
        if own := re.fullmatch("/dev/disk/by-(?:part)?label/(ROOT|OEM)", mount.text("device")):
            points[name] = _BUILT_IN[own[1].lower()]
        elif name == "root":
            system["name"].reject("is not supported: Proa cannot move its root to another device")
        elif name in used:
            points[name] = f"/mnt/{name}"
            mount.values["path"] = made(system["name"], points[name])
            reason = "is mounted below /mnt for its files, and stays there"
            system.at.advise(f"{reason}; version 3 lets you choose the path")
        if not own or mount.flag("wipe_filesystem"):
            config.each("storage.filesystems").append(mount)
    for node in nodes:
        point = points.get(node.text("filesystem") or "root")
        if point is None:
            node["filesystem"].reject('is not "root" or the name of a file system in this config')
        for key in ("path", "target") if node.flag("hard") else ("path",):
            if point and node.text(key).startswith("/"):
                node.values[key] = made(node[key], point.rstrip("/") + node.text(key))


def _networkd_files(unit: ConfigEntry) -> list[ConfigEntry]:
    files: list[ConfigEntry] = []
    folder = "/etc/systemd/network"
    ends = [".network", ".netdev", ".link"]
    for part in (unit, *unit.each("dropins")):
        name = part.text("name")
        if "/" in name or not name.endswith(tuple(ends)):
            part.at.reject(f"needs a file name that ends with {' or '.join(ends)}")
        elif "contents" in part:
            path = made(part["name"], f"{folder}/{name}")
            files.append(ConfigEntry(part.at, {"path": path, "contents.inline": part["contents"]}))
        if part is unit:
            folder = f"{folder}/{name}.d"
            ends = [".conf"]
    return files


def _fold_duplicates(entry: ConfigEntry) -> None:
    """Combine entries with the same name, which version 2 applies one after another."""
    for name in entry.lists.keys() & IDENTIFIED_BY:
        folded: dict[object, ConfigEntry] = {}
        for count, item in enumerate(entry.each(name)):
            if count - len(folded) > MAX_DUPLICATES:
                item.at.reject(f"follows more than {MAX_DUPLICATES} duplicates; combine them")
                break
            _fold_duplicates(item)
            key = item.text(IDENTIFIED_BY[name]) or item
            if key in folded and (name not in PATHS or item.each("append")):
                merge(folded[key], item)
            else:
                folded[key] = item
        entry.lists[name] = list(folded.values())
