"""Translate ``storage.disks``, ``storage.raid`` and ``storage.luks`` to ``proa.storage``."""

from __future__ import annotations

from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.ignition.content import content_of
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, is_empty, made, number
from proa.machine.cloudconfig.ignition.load import Loader

_SECTORS_IN_MIB = 2048


def translate_disks(config: ConfigEntry, loader: Loader) -> dict[str, object]:
    return {
        "disks": [_disk(disk) for disk in config.each("storage.disks")],
        "raid": [_array(array) for array in config.each("storage.raid")],
        "luks": [_volume(volume, loader) for volume in config.each("storage.luks")],
    }


def _same(entry: ConfigEntry, names: str) -> dict[str, object]:
    """Return the keys that cloud-config has, too."""
    return {name: entry[name] for name in names.split()}


def _disk(disk: ConfigEntry) -> Value:
    # Ignition creates the partitions without a number last.
    parts = sorted(disk.each("partitions"), key=lambda part: not part.text("number").strip("0"))
    partitions = [_partition(part) for part in parts]
    keys = {"device": disk["device"], "partitions": partitions, "overwrite": disk["wipe_table"]}
    return made(disk.at, keys)


def _partition(part: ConfigEntry) -> Value:
    if part.flag("resize"):
        part["resize"].reject("is not supported: use sfdisk to resize a partition")
    if part.flag("should_exist") is False:
        part["should_exist"].reject("must not be false: use wipe_table to delete partitions")
    keys = _same(part, "label number size_mib start_mib type_guid guid")
    for name in ("size", "start"):  # version 2 counts sectors
        if sectors := number(part[name], 2**51):
            keys[f"{name}_mib"] = made(part[name], -(-sectors // _SECTORS_IN_MIB))
    return made(part.at, keys | {"overwrite": part["wipe_partition_entry"]})


def _array(array: ConfigEntry) -> Value:
    name = made(array["name"], array.text("name").removeprefix("/dev/md/"))
    return made(array.at, _same(array, "level devices spares options") | {"name": name})


def _volume(volume: ConfigEntry, loader: Loader) -> Value:
    instead = "use clevis.tpm2 or key_file"
    for name in ("clevis.tang", "clevis.custom"):
        if not is_empty(volume[name].node):
            volume[name].reject(f"is not supported: {instead}")
    if (number(volume["clevis.threshold"]) or 0) > 1:
        volume["clevis.threshold"].reject("must be 1: only the TPM can unlock a volume")
    if volume.flag("cex.enabled"):
        volume["cex"].reject(f"is not supported: {instead}")
    resource = volume.take("key_file")
    content = content_of(resource)
    key = loader.download(content) if isinstance(content, Value) else content
    keys = _same(volume, "name device label uuid discard options open_options")
    own = {"tpm2": volume["clevis.tpm2"], "overwrite": volume["wipe_volume"]}
    return made(volume.at, {**keys, **own, "key": made(resource.at, key)})
