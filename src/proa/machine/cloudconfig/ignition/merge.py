"""Merge an Ignition config into the one that refers to it ("Operator Notes" of Ignition).

Values of the child override those of the parent. Entries of a list are merged if they have the same
name, path or device. Other lists are appended.
"""

from __future__ import annotations

from proa.machine.cloudconfig.document.parse import Items
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, is_empty, made

PATHS = ("storage.directories", "storage.files", "storage.links")
"""A path can be in only one of these lists."""
IDENTIFIED_BY = {
    **dict.fromkeys(("passwd.users", "passwd.groups", "systemd.units", "dropins"), "name"),
    **dict.fromkeys(PATHS, "path"),
    **dict.fromkeys(("storage.filesystems", "storage.disks"), "device"),
    **dict.fromkeys(("storage.raid", "storage.luks"), "name"),
}


def merge(parent: ConfigEntry, child: ConfigEntry) -> None:
    """Add the child to the parent."""
    for key in ("contents", "key_file"):
        _drop_replaced_content(parent, child, key)
    _drop_overruled_removals(parent, child)
    for name, value in child.values.items():
        if isinstance(value.node, Items) and isinstance(parent[name].node, Items):
            old = parent[name].items()
            new = value.items()
            if name == "devices":
                new = [value for value in new if value.text() not in map(Value.text, old)]
            value = made(value, old + (_other_options(old, new) if name == "options" else new))
        if name not in parent or not is_empty(value.node):
            parent.values[name] = value
    kinds = {item.text("path"): kind for kind in PATHS for item in child.lists.get(kind, ())}
    for kind in parent.lists.keys() & PATHS:
        parent.lists[kind] = [
            e for e in parent.each(kind) if kinds.get(e.text("path"), kind) == kind
        ]
    for name, items in child.lists.items():
        by_identity = {key: item for item in parent.each(name) if (key := _identity(name, item))}
        for item in items:
            if same := by_identity.get(_identity(name, item)):
                merge(same, item)
            else:
                parent.each(name).append(item)


def _identity(kind: str, item: ConfigEntry) -> str:
    if kind == "partitions":
        return item.text("number").lstrip("0") or f"label {item.text('label')}"
    return item.text(IDENTIFIED_BY.get(kind, ""))


def _drop_replaced_content(parent: ConfigEntry, child: ConfigEntry, key: str) -> None:
    """Forget the hash and compression of other content. Ignition would keep them, and fail."""
    source = f"{key}.source"
    digest = f"{key}.verification.hash"
    if source not in child or child[source].text() == parent[source].text():
        return
    if child[source].word.startswith("http") and digest in parent and digest not in child:
        child[source].advise("is not verified: the earlier hash is for another source; add one")
    for name in (f"{key}.inline", f"{key}.compression", digest):
        parent.values.pop(name, None)


def _drop_overruled_removals(parent: ConfigEntry, child: ConfigEntry) -> None:
    """Let the child add a kernel argument that the parent removes."""
    name = "kernel_arguments.should_not_exist"
    if name in parent:
        added = {word.text() for word in child["kernel_arguments.should_exist"].items()}
        rest = [word for word in parent[name].items() if word.text() not in added]
        parent.values[name] = made(parent[name], rest)


def _other_options(old: list[Value], new: list[Value]) -> list[Value]:
    """Return the options of mkfs, each with its arguments, that do more than repeat old words.

    Machines in use have formatted their disks without the repetitions. With other options, they
    would format them again.
    """
    options: list[list[Value]] = [[]]
    for word in new:
        if word.word.startswith("-"):
            options.append([])
        options[-1].append(word)
    old_words = {word.text() for word in old}
    return [word for words in options if {w.text() for w in words} - old_words for word in words]
