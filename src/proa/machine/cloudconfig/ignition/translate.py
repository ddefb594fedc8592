"""Translate an Ignition or Butane config, and add it to the cloud-config beside it."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document import Problem, Refused
from proa.machine.cloudconfig.document.assemble import Assembled, ConfigText
from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text, canonical, load
from proa.machine.cloudconfig.document.parts import Fetch
from proa.machine.cloudconfig.document.reader import Problems, Value
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, is_empty, made, number
from proa.machine.cloudconfig.ignition.filesystems import translate_file_systems
from proa.machine.cloudconfig.ignition.load import Loader, find, load_json
from proa.machine.cloudconfig.ignition.merge import IDENTIFIED_BY
from proa.machine.cloudconfig.ignition.spec import entry_of
from proa.machine.cloudconfig.ignition.storage import translate_storage
from proa.wire.record import replace


def with_translation(
    assembled: Assembled, source: ConfigText, fetch: Fetch | None
) -> tuple[Assembled, tuple[Problem, ...]]:
    """Return the documents with this config as a part of their cloud-config, and its problems."""
    butane = source is assembled.butane
    try:
        tree = (load if butane else load_json)(source.text, source.place)
    except Refused as refused:
        return assembled, (source.place.locate(refused.problem),)
    problems = Problems(strict=True)
    loader = Loader(fetch)
    if config := loader.complete(Value(problems, tree), butane):
        disks = _disks(config, loader)
        _check_download_settings(config, loader.downloads)
        keys = _translate(config, disks)
    else:  # the author of a config with an unsupported version needs to log in
        keys = _translate(entry_of(Value(Problems(), tree), "butane" if butane else "3"), {})
        keys = {name: keys[name] for name in ("hostname", "users")}
    root = made(Value(problems, tree), {name: data for name, data in keys.items() if data}).node
    root = _joined(assembled.root, root) if root else assembled.root
    waits = assembled.needs_network or loader.needs_network
    return replace(assembled, root=root, needs_network=waits), problems.sorted_problems()


def _translate(config: ConfigEntry, disks: dict[str, object]) -> dict[str, object]:
    _check_identities(config)
    units = [_unit(unit) for unit in config.each("systemd.units")]
    keys = {
        "groups": [_group(group) for group in config.each("passwd.groups")],
        "users": [_user(user) for user in config.each("passwd.users")],
        **translate_storage(config),
        **translate_file_systems(config),
        "coreos": {"units": units} if units else None,
    }
    own: dict[str, object] = {"storage": disks} if disks else {}
    arguments = config.take("kernel_arguments")
    if not all(is_empty(value.node) for value in arguments.values.values()):
        own["kernel_arguments"] = made(arguments.at, arguments.values)
    others = keys["proa"] if isinstance(keys["proa"], dict) else {}
    return keys | {"proa": others | own}


def _disks(config: ConfigEntry, loader: Loader) -> dict[str, object]:
    if not any(config.each(f"storage.{name}") for name in ("disks", "raid", "luks")):
        return {}
    from proa.machine.cloudconfig.ignition.disks import translate_disks  # few configs have any

    return translate_disks(config, loader)


def _check_identities(entry: ConfigEntry) -> None:
    """Reject duplicate entries of lists. Reject and remove those without a name, path or device."""
    for name in entry.lists.keys() & IDENTIFIED_BY:
        key = IDENTIFIED_BY[name]
        seen: dict[str, ConfigEntry] = {}
        for item in entry.each(name):
            _check_identities(item)
            first = seen.setdefault(item.text(key), item)
            if not item.text(key):
                item.at.reject(f"has no {key}")
            elif first is not item and key != "path":  # paths are compared across lists
                item[key].reject(f"is already used by {first.at.key}")
        entry.lists[name] = [item for item in entry.each(name) if item.text(key)]


def _check_download_settings(config: ConfigEntry, downloads: bool) -> None:
    """Report settings for downloads, which are an error only if the config needs one."""
    for file in config.each("storage.files"):
        sources = (file["contents.source"], *(piece["source"] for piece in file.each("append")))
        downloads |= any(source.word.startswith("http") for source in sources)
    for name, instead in (
        ("timeouts", "Proa's own timeouts apply"),
        ("proxy", "set proa.proxy in an additional cloud-config"),
        ("security.tls.certificate_authorities", "set ca_certs in an additional cloud-config"),
    ):
        value = config[f"ignition.{name}"]
        if is_empty(value.node):
            continue
        if downloads and name != "timeouts":
            value.reject(f"is not supported, and the config needs a download: {instead}")
        else:
            value.advise(f"is ignored: {instead}")


# Accounts. Most keys of a user are the same as in cloud-config.

_RENAMED = {"password_hash": "passwd", "home_dir": "homedir"}


def _user(user: ConfigEntry) -> Value:
    if user.flag("should_exist") is False:
        instead = 'users are never deleted; remove its SSH keys, and set the password hash "!"'
        user["should_exist"].reject(f"must not be false: {instead}")
        return made(user.at, {"name": user["name"]})  # even a rejected config installs SSH keys
    keys = {_RENAMED.get(name, name): value for name, value in user.values.items()}
    uid = made(user["uid"], number(user["uid"]))
    return made(user.at, {**keys, "uid": uid, "should_exist": None, "create_groups": False})


def _group(group: ConfigEntry) -> Value:
    if group.flag("should_exist") is False:
        group["should_exist"].reject("must not be false: groups are never deleted")
    if group.text("password_hash"):
        group["password_hash"].reject("is not supported: groups have no passwords")
    keys = {"gid": number(group["gid"]), "system": group["system"]}
    return made(group["name"], {group.text("name"): keys})


# Units.

# A unit that is wanted by one of these targets starts at boot.
_AT_BOOT = frozenset(
    f"{name}.target"
    for name in (
        *("default", "graphical", "multi-user", "basic", "sysinit", "sockets", "timers", "paths"),
        *("network", "network-online", "remote-fs", "local-fs", "swap", "machines", "slices"),
    )
)
_INSTALL = r"(?m)^[ \t]*\[Install\]"
_WANTED_BY = r"(?m)^[ \t]*(?:WantedBy|RequiredBy|UpheldBy)[ \t]*=(.*)$"


def _unit(unit: ConfigEntry) -> Value:
    name = unit.text("name")
    content = unit.text("contents")
    enabled = unit.flag("enabled")
    mask = unit.flag("mask")
    if name.endswith((".network", ".netdev", ".link")):
        instead = "use storage.files with a path in /etc/systemd/network"
        unit["name"].reject(f"is a networkd file; {instead}")
    if enabled and content and not re.search(_INSTALL, content):
        unit["enabled"].advise("has no effect: the unit has no [Install] section")
        enabled = None
    wanted_by = {word for line in re.findall(_WANTED_BY, content) for word in line.split()}
    at_boot = not content or bool(enabled and wanted_by & _AT_BOOT)
    keys = {
        "name": unit["name"],
        "content": unit["contents"],
        "drop_ins": [
            made(drop_in.at, {"name": drop_in["name"], "content": drop_in["contents"]})
            for drop_in in unit.each("dropins")
            if drop_in.text("contents")
        ],
        "enable": enabled is True,
        "disable": enabled is False,
        "mask": mask is True,
        "unmask": mask is False,
        # Ignition runs before systemd plans the boot. A unit of the image may be running already.
        "now": at_boot and "@." not in name,
    }
    return made(unit.at, keys)


# A cloud-config beside it.


def _joined(old: Node | None, new: Node, name: str = "") -> Node:
    """Return a cloud-config with the translation added to its lists. Its own hostname stays."""
    if old is None or (isinstance(old, Text) and (old.null or not old.text)):
        return new
    if isinstance(old, Table) and isinstance(new, Table):
        entries = {canonical(key.text): (key, node) for key, node in old.entries}
        for key, node in new.entries:
            written, first = entries.get(key.text, (key, None))
            entries[key.text] = written, _joined(first, node, key.text)
        return replace(old, entries=tuple(entries.values()))
    if not isinstance(new, Items):
        return old
    if name == "users" and isinstance(old, Table):  # a mapping from names
        users = ((word, user) for user in new.items if isinstance(word := _name(user).node, Text))
        return replace(old, entries=(*old.entries, *users))
    items = old.items if isinstance(old, Items) else (old,)
    # Of two entries for a user, the first one counts, and the old one may be vendor-data.
    taken = {_name(user).word for user in items if name == "users"}
    before = [item for item in new.items if _name(item).word in taken]
    after = [item for item in new.items if _name(item).word not in taken]
    return Items((*before, *items, *after), old.line, old.column, place=old.place)


def _name(item: Node) -> Value:
    return find(Value(Problems(), item), "name")
