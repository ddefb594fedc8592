"""``proa.storage``: partitions, RAID arrays and encrypted volumes on data disks."""

from __future__ import annotations

import re
from collections.abc import Iterable

from proa.machine.cloudconfig.changes import Array, Partition, PartitionTable, Storage, Volume
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section, Type
from proa.machine.cloudconfig.document.types import (
    FLAG,
    TEXT,
    accepts,
    keys_of,
    list_of,
    matching,
    number,
    one_of,
)
from proa.machine.cloudconfig.keys.devices import (
    FOR_THE_SYSTEM,
    FROM_CLOUD,
    SYSTEM_DEVICE,
    bounded,
    device_path,
    warn_unstable,
)
from proa.machine.cloudconfig.keys.write_files import BYTES

_GUID = matching("[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}", "a UUID")
_MEBIBYTES = number(0, 2**40, "a number of MiB")
_FLATCAR_ROOT = "be9067b9-ea49-4f15-b4f6-f36f8c9e1818"
"""The type of a partition in the array of Flatcar's root file system."""


class _Closed(Section):
    closed = True  # a volume must not get another key than its owner expects


def _not_for_the_system(rule: str, text: Type[str]) -> Type[str]:
    def check(value: Value, word: str) -> str | None:
        if re.fullmatch(rule, word, re.IGNORECASE):
            value.reject(f"{value.quoted} is reserved for the system's disk; {FOR_THE_SYSTEM}")
            return None
        return word

    return text.then(check)


@accepts(TEXT)
def _device(value: Value) -> str | None:
    if re.fullmatch(FROM_CLOUD, value.word):  # an array must not silently lose a device
        value.reject(f"{value.quoted} is a name that only the cloud knows; use /dev/disk/by-id/…")
        return None
    return device_path(value, {})


_DEVICE = _not_for_the_system(SYSTEM_DEVICE, _device)
_NAME = _not_for_the_system(
    "(md-)?root|usr.*|control",
    matching("[A-Za-z][A-Za-z0-9._-]{0,27}", "a letter and up to 27 letters, digits and ._-"),
)


def _options(flags: str, settings: str = "") -> Type[tuple[str, ...]]:
    """Accept these options of a program. Others could name a device, or fail on a changed disk."""
    rule = rf"(?:(?:{'|'.join(flags.split())})\n"
    rule += rf"|(?:{'|'.join(settings.split()) or '(?!)'})[=\n]?\w[\w.:()-]*\n)*"

    def check(value: Value, words: tuple[str, ...]) -> tuple[str, ...] | None:
        if re.fullmatch(rule, "".join(f"{word}\n" for word in words)):
            return words
        names = ", ".join(word for word in f"{settings} {flags}".split() if word[1] == "-")
        value.reject(f"has an option that is not supported, or lacks its value; use {names}")
        return None

    return list_of(TEXT).then(check)


def _once_each(values: Iterable[Value]) -> None:
    first: dict[str, Value] = {}
    for value in values:
        if value.word not in ("", "0") and first.setdefault(value.text() or "", value) is not value:
            value.reject(f"is already used by {first[value.text() or ''].key}")


# Partitions.

_LABEL = _not_for_the_system(
    r"root(-[0-9]+)?|usr-[ab].*|esp|bios(-boot)?",
    matching(r"[ !#-\[\]-~]{1,36}", "a label of at most 36 ASCII characters, without quotes"),
)


class PartitionEntryKeys(_Closed):
    label = Key(_LABEL, "", "the name in `/dev/disk/by-partlabel`")
    number = Key(number(0, 128), 0, "0: the partition with this label, or the first free number")
    size_mib = Key(_MEBIBYTES, 0, "0: as large as possible")
    start_mib = Key(_MEBIBYTES, 0, "0: at the start of the largest free space")
    type_guid = Key(_not_for_the_system(_FLATCAR_ROOT, _GUID), "", "by default, Linux data")
    guid = Key(_GUID, "", "by default, a random one")
    overwrite = Key(FLAG, False, "replaces the entry of a partition that differs")


class TableKeys(_Closed):
    device = Key(_DEVICE, "", "the disk", required=True)
    partitions = Key(list_of(keys_of(PartitionEntryKeys)).then(bounded), (), "its GPT partitions")
    overwrite = Key(FLAG, False, "replaces the disk's partition table or file system")


def _table(keys: TableKeys) -> PartitionTable:
    for name in ("number", "label", "guid"):
        _once_each(part.at(name) for part in keys.partitions)
    for part in keys.partitions:
        if not (part.number or part.label or part.at("label").rejected):
            part.whole.reject("needs a label or a number")
    if keys.overwrite:
        warn_unstable(keys.at("overwrite"), keys.device)
    partitions = (Partition(**part.values()) for part in keys.partitions)
    return PartitionTable(keys.device, tuple(partitions), keys.overwrite)


# Arrays.

_LEAST_DEVICES = {"raid0": 2, "raid1": 2, "raid4": 3, "raid5": 3, "raid6": 4, "raid10": 2}
_LEVEL = one_of(*_LEAST_DEVICES)
_MDADM = _options(
    "--assume-clean --failfast --force --run --verbose --quiet -f -R -v -q",
    "--chunk --layout --bitmap --bitmap-chunk --consistency-policy --data-offset --metadata --size"
    " -c -p -b -k -e -z",
)


@accepts(_LEVEL)
def _level(value: Value) -> str | None:
    name = {"stripe": "raid0", "mirror": "raid1"}.get(value.word, f"raid{value.word}")
    return name if name in _LEAST_DEVICES else _LEVEL.read(value)


class ArrayKeys(_Closed):
    name = Key(_NAME, "", "the array is `/dev/md/NAME`", required=True)
    level = Key(_level, "", "also `stripe`, `mirror` or only the number", required=True)
    devices = Key(list_of(_DEVICE).then(bounded), (), "disks or partitions", required=True)
    spares = Key(number(0, 128), 0, "how many of the last devices are spares")
    options = Key(_MDADM, (), "options for `mdadm --create`, such as `--chunk=256`")
    overwrite = Key(FLAG, False, "replaces what is on the devices, unless it is this array")


def _array(keys: ArrayKeys) -> Array:
    least = _LEAST_DEVICES[keys.level]
    device_values = keys.at("devices").items()
    if len(device_values) - keys.spares < least:
        keys.at("devices").reject(f"must list at least {least} for {keys.level}, besides spares")
    if keys.spares and keys.level == "raid0":
        keys.at("spares").reject("must be 0 for raid0")
    if re.search(r"(?:--metadata|(?<!\S)-e)(?![= ]?1\b)", " ".join(keys.options)):
        keys.at("options").reject("must not choose a --metadata other than 1.0, 1.1 or 1.2")
    for device in keys.devices if keys.overwrite else ():
        warn_unstable(keys.at("overwrite"), device)
    return Array(**keys.values())


# Encrypted volumes.

_LUKS_FORMAT = _options(
    "--use-random --use-urandom",
    "--cipher --key-size --hash --sector-size --iter-time --pbkdf --pbkdf-memory --pbkdf-parallel"
    " --pbkdf-force-iterations --luks2-metadata-size --luks2-keyslots-size --offset -c -s -h -i",
)
_LUKS_OPEN = _options(
    "--allow-discards --perf-no_read_workqueue --perf-no_write_workqueue --perf-same_cpu_crypt"
    " --perf-submit_from_crypt_cpus"
)


@BYTES.then
def _key(value: Value, key: bytes) -> bytes | None:
    if not key:
        value.reject("is empty; leave it out to get a random key")
    return key or None


class VolumeKeys(_Closed):
    name = Key(_NAME, "", "the volume is `/dev/mapper/NAME`", required=True)
    device = Key(_DEVICE, "", "a disk, a partition or an array", required=True)
    key = Key(
        _key,
        b"",
        "text or `!!binary`; by default, a random key",
        mistaken=("key_file", "passphrase", "password"),
    )
    tpm2 = Key(FLAG, False, "the TPM unlocks the volume, and the key is not stored")
    label = Key(matching("[ -~]{1,47}", "a label of at most 47 ASCII characters"), "", "its label")
    uuid = Key(_GUID, "", "by default, a random one")
    discard = Key(FLAG, False, "passes TRIM to the disk, which reveals unused blocks")
    options = Key(_LUKS_FORMAT, (), "options for `cryptsetup luksFormat`, such as `--cipher`")
    open_options = Key(_LUKS_OPEN, (), "`--allow-discards` and the `--perf-…` options")
    overwrite = Key(FLAG, False, "replaces what is on the device, even a volume that matches")


def _volume(keys: VolumeKeys) -> Volume:
    if keys.overwrite:
        warn_unstable(keys.at("overwrite"), keys.device)
    return Volume(**keys.values())


class StorageKeys(_Closed):
    disks = Key(list_of(keys_of(TableKeys)).then(bounded), (), "partition tables")
    raid = Key(list_of(keys_of(ArrayKeys)).then(bounded), (), "RAID arrays, with mdadm")
    luks = Key(list_of(keys_of(VolumeKeys)).then(bounded), (), "volumes encrypted with LUKS2")


@keys_of(StorageKeys).then
def STORAGE(_: Value, keys: StorageKeys) -> Storage | None:
    disks = [disk.at("device") for disk in keys.disks]
    members = [device for array in keys.raid for device in array.at("devices").items()]
    _once_each(disks)
    _once_each(array.at("name") for array in keys.raid)
    _once_each(volume.at("name") for volume in keys.luks)
    _once_each((*members, *(volume.at("device") for volume in keys.luks)))
    storage = Storage(
        tuple(map(_table, keys.disks)),
        tuple(map(_array, keys.raid)),
        tuple(map(_volume, keys.luks)),
    )
    arrays = {path for array in storage.arrays for path in array.aliases}
    volumes = {path for volume in storage.volumes for path in volume.aliases}
    for devices, later in ((disks, arrays | volumes), (members, volumes)):
        for device in devices:
            if device.text() in later:
                device.reject("is created later: first partitions, then RAID, then LUKS")
    return storage if storage.parts else None
