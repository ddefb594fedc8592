"""The keys of Ignition and Butane configs.

The formats are described at coreos.github.io/ignition and coreos.github.io/butane. Names are in
snake_case here, as Butane writes them; Ignition writes camelCase.
"""

from __future__ import annotations

import re
from functools import cache

from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, look_up
from proa.machine.cloudconfig.document.types import TEXT
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, is_empty, made
from proa.machine.cloudconfig.keys.devices import FOR_THE_SYSTEM
from proa.machine.cloudconfig.keys.links import DirectoryKeys
from proa.machine.cloudconfig.keys.users import UserKeys
from proa.machine.cloudconfig.keys.write_files import FileKeys

# The keys of each mapping, by the key that it is under. [] marks a list of mappings, {} a mapping.
_RESOURCE = "source compression http_headers[] verification{}"
_NODE = "path overwrite user{} group{}"
_ACCOUNT = (
    "uid gecos home_dir shell no_create_home primary_group groups no_user_group no_log_init system"
)
_FORMAT = "device format wipe_filesystem label uuid options"
_VERSION_3 = {
    "": "ignition{} passwd{} storage{} systemd{} kernel_arguments{}",
    "kernel_arguments": "should_exist should_not_exist",
    "ignition": "version config timeouts security{} proxy",
    "config": "merge[] replace{}",
    "security": "tls{}",
    "tls": "certificate_authorities",
    "passwd": "users[] groups[]",
    "users": f"name password_hash ssh_authorized_keys should_exist {_ACCOUNT}",
    "groups": "name gid password_hash should_exist system",
    "storage": "files[] directories[] links[] filesystems[] disks[] raid[] luks[]",
    "disks": "device wipe_table partitions[]",
    "partitions": (
        "label number size_mib start_mib type_guid guid wipe_partition_entry should_exist resize"
    ),
    "raid": "name level devices spares options",
    "luks": (
        "name device key_file{} label uuid options discard open_options wipe_volume clevis{} cex{}"
    ),
    "clevis": "tpm2 tang threshold custom",
    "cex": "enabled",
    "files": _NODE + " mode contents{} append[]",
    "directories": f"{_NODE} mode",
    "links": f"{_NODE} target hard",
    "filesystems": f"{_FORMAT} path mount_options",
    "systemd": "units[]",
    "units": "name enabled mask contents dropins[]",
    "dropins": "name contents",
    **dict.fromkeys(("user", "group"), "id name"),
    **dict.fromkeys(("contents", "append", "merge", "replace", "key_file"), _RESOURCE),
    "http_headers": "name value",
    "verification": "hash",
}
_VERSION_2 = _VERSION_3 | {
    "": _VERSION_3[""] + " networkd{}",
    "config": "append[] replace{}",
    "users": _VERSION_3["users"] + " create{}",
    "users.create": _ACCOUNT,
    "files": _NODE + " filesystem mode contents{} append",
    "directories": f"{_NODE} filesystem mode",
    "links": f"{_NODE} filesystem target hard",
    "filesystems": "name path mount{}",
    "partitions": _VERSION_3["partitions"] + " size start",
    "mount": _FORMAT + " create{}",
    "mount.create": "force options",
    "units": _VERSION_3["units"] + " enable",
    "networkd": "units[]",
    "networkd.units": "name contents dropins[]",
}
_BUTANE_ADDS = {
    "": "variant version boot_device grub",
    "users": "ssh_authorized_keys_local",
    "storage": "trees",
    "filesystems": "with_mount_unit",
    **dict.fromkeys(("units", "dropins"), "contents_local"),
    **dict.fromkeys(("contents", "append", "merge", "replace", "key_file"), "inline local"),
}
_FORMATS = {
    "2": _VERSION_2,
    "3": _VERSION_3,
    "butane": {name: f"{keys} {_BUTANE_ADDS.get(name, '')}" for name, keys in _VERSION_3.items()},
}

# These keys reject the config, unless they are empty.
_UNSUPPORTED = {
    "boot_device": FOR_THE_SYSTEM,
    "grub": "the boot loader has no passwords",
    **dict.fromkeys(
        ("local", "trees", "contents_local", "ssh_authorized_keys_local"),
        "it refers to local files, which the machine does not have; use inline content, or convert "
        "the config with butane --files-dir",
    ),
}

# If one of these keys is misspelt, it still applies as far as it restricts access.
_RESTRICTIONS = {
    ("files", "mode"): FileKeys.rows["permissions"],
    ("directories", "mode"): DirectoryKeys.rows["permissions"],
    ("users", "shell"): UserKeys.rows["shell"],
}

# Top-level keys of cloud-config and of Container Linux Configs.
_FOREIGN = {
    "hostname": Ignored("write the name to /etc/hostname with storage.files", "fqdn"),
    "network": Ignored("write files to /etc/systemd/network with storage.files", "networkd"),
    "users": Ignored(
        "set up accounts with passwd.users",
        "user password chpasswd ssh_authorized_keys sshAuthorizedKeys",
    ),
    "groups": Ignored("use passwd.groups"),
    "write_files": Ignored("it belongs under storage, as files", "files"),
    "links": Ignored("it belongs under storage", "directories filesystems"),
    "mounts": Ignored("use storage.filesystems", "fs_setup swap"),
    "runcmd": Ignored("add a service to systemd.units", "bootcmd units"),
    "timezone": Ignored("link /etc/localtime to the time zone with storage.links"),
    "update": Ignored("write /etc/coreos/update.conf with storage.files", "locksmith"),
    "docker": Ignored("write /etc/docker/daemon.json with storage.files"),
    "proa": Ignored(
        "set this in a cloud-config; a MIME message can contain both documents",
        "coreos etcd flannel packages ntp locale ca_certs disk_setup ssh_pwauth power_state",
    ),
}


def entry_of(value: Value, form: str, under: str = "", above: str = "") -> ConfigEntry:
    """Return the mapping ``under`` a key, and report its unknown and unsupported keys.

    ``form`` is "2", "3" or "butane". ``above`` is the key above that one.
    """
    keys = _FORMATS[form].get(f"{above}.{under}") or _FORMATS[form][under]
    section, words = _section(keys, form, top=not under)
    entry = ConfigEntry(value)
    entries = look_up(value, section)
    fields = {k: v for k, v in entries.items() if not (v.null or v.misspelt)}
    for name, item in entries.items():
        row = _RESTRICTIONS.get((under, name))
        if row and item.misspelt and (restriction := row.read(item)) is not None:
            fields[name] = made(item, restriction)
    if "source" in words and not fields.keys() & {"source", "inline", "local"}:
        if not all(is_empty(item.node) for name, item in fields.items() if name != "compression"):
            value.advise("has no source; ignored")
        return entry
    for written, item in fields.items():
        word = words[written]
        name = word.rstrip("[]{}")
        if word.endswith("[]"):
            entry.lists[name] = [entry_of(element, form, name, under) for element in item.items()]
        elif word.endswith("{}"):
            entry.put(name, entry_of(item, form, name, under))
        elif name in _UNSUPPORTED and not is_empty(item.node):
            item.reject(f"is not supported: {_UNSUPPORTED[name]}")
        else:
            entry.values[name] = item
    return entry


@cache
def _section(keys: str, form: str, top: bool) -> tuple[type[Section], dict[str, str]]:
    """Return a table with these keys as the format spells them, and the key for each row."""
    spelt = keys if form == "butane" else re.sub("_(.)", lambda match: match[1].upper(), keys)
    spelt = spelt.replace("Mib", "MiB")
    words = dict(zip(re.findall(r"\w+", spelt), keys.split(), strict=True))
    rows = dict.fromkeys(words, Key(TEXT, None, ""))
    if "mode" in rows:
        rows["mode"] = Key(TEXT, None, "", mistaken=("permissions",))
    return type("Keys", (Section,), {**(_FOREIGN if top else {}), **rows}), words
