"""Merge cloud-configs as cloud-init does ("Merging user data sections").

The key ``merge_how`` or ``merge_type`` of a part, or its MIME header ``Merge-Type``, sets how it is
merged into the parts before it:

    merge_how: "list(append)+dict(no_replace,recurse_list)+str()"
    merge_how: [{name: list, settings: [append]}, {name: dict, settings: [no_replace]}]

By default, the top-level keys of a part replace those of earlier parts. Where cloud-init's code and
documentation disagree, this follows the code: the settings of a part apply to that part, and
``list()`` replaces items one by one without making the list longer.
Compared with cloud-init 22.4 on 40,000 random pairs, the result differs only if a list or string is
merged with another type. There cloud-init fails or joins characters; here the old value stays.

Keys with ``-`` and ``_`` are the same.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping

from proa.machine.cloudconfig.document import Problem, Refused, printable
from proa.machine.cloudconfig.document.parse import MAX_WEIGHT, Items, Node, Table, Text, canonical
from proa.wire.record import replace

MAX_COMPLAINTS = 10
"""Most warnings about one merge setting."""

_KEYS = ("merge_how", "merge_type")
_SETTINGS = {
    "dict": ("replace", "no_replace", "allow_delete"),
    "list": ("append", "prepend", "replace", "no_replace"),
    "str": ("append",),
}
_RECURSING = ("recurse_dict", "recurse_list", "recurse_array", "recurse_str")
_ITEM = r"([a-z_][a-z0-9_]*)\(([^()]*)\)"


How = Mapping[str, Collection[str]]
"""The settings for "dict", "list" and "str". An old value of another type is kept."""
REPLACING: How = {"dict": ("replace",), "list": (), "str": ()}
"""The default of cloud-init."""
FIRST_WINS: How = {**REPLACING, "dict": ("no_replace",)}
"""For vendor-data: it only adds keys that user-data does not have."""


def split_settings(root: Table, header: str = "") -> tuple[Table, How, tuple[Problem, ...]]:
    """Return a part without its merge settings, the settings, and warnings about them.

    ``header`` is the MIME header ``Merge-Type``, which the keys of the part override.
    """
    entries = {canonical(key.text): (key, value) for key, value in root.entries}
    setting = next((entries[name] for name in _KEYS if name in entries), None)
    if setting is None and not header:
        return root, REPLACING, ()
    rest = [(key, value) for key, value in root.entries if canonical(key.text) not in _KEYS]
    key, value = setting or (Text("Merge-Type", 0, 0), Text(header, 0, 0))
    how, complaints = _how(value)
    if len(complaints) > MAX_COMPLAINTS:
        complaints[MAX_COMPLAINTS:] = ["and more"]
    problems = tuple(
        Problem("warning", f"{key.text}: {complaint}", key.line, key.column, canonical(key.text))
        for complaint in complaints
    )
    return table(rest, root), how, problems


def table(entries: list[tuple[Text, Node]], like: Table) -> Table:
    """Return a mapping with these entries and the position of ``like``."""
    return replace(like, entries=tuple(entries), weight=_weight(n for e in entries for n in e))


def _how(value: Node) -> tuple[How, list[str]]:
    """Parse the settings, and return them with warnings about what is ignored."""
    complaints = ["must be a string or a list"] if isinstance(value, Table) else []
    how: dict[str, Collection[str]] = {}
    for item in _items(value):
        match = re.fullmatch(_ITEM, item.strip().lower().replace("-", "_"))
        if match is None:
            form = f'"{printable(item.strip())}" does not have the form name(setting,…)'
            complaints.append("an item has no name; ignored" if item[0] == "(" else form)
            continue
        name = match[1]
        settings = [word.strip() for word in match[2].split(",") if word.strip()]
        if name not in _SETTINGS:
            complaints.append(f'"{printable(name)}" is unknown; use dict, list or str')
            continue
        valid_words = (*_SETTINGS[name], *_RECURSING)
        for setting in settings:
            if setting not in valid_words:
                complaints.append(f'{name} has no setting "{printable(setting)}"; ignored')
        how.setdefault(name, settings)
    if not how:
        return REPLACING, complaints
    if "dict" not in how:
        # cloud-init would ignore the whole part.
        complaints.append('"dict" is missing; using dict()')
    return {"dict": (), **how}, complaints


def _items(value: Node) -> Iterator[str]:
    """Yield the settings in the form ``name(setting,…)``, also if they are a list."""
    if isinstance(value, Text):
        yield from (text for text in value.text.split("+") if text.strip())
    for item in value.items if isinstance(value, Items) else ():
        entries = {"name": item}
        if isinstance(item, Table):
            entries = {key.text: node for key, node in item.entries}
        name, *settings = _words(entries.get("name")) or [""]
        yield f"{name}({','.join([*settings, *_words(entries.get('settings'))])})"


def _words(node: Node | None) -> list[str]:
    nodes = node.items if isinstance(node, Items) else (node,)
    return [item.text for item in nodes if isinstance(item, Text)]


# Merging.


def merge(old: Node, new: Node, how: How) -> Node:
    """Merge ``new`` into ``old``; raise :class:`Refused` if the result is too large."""
    merged = _merge(old, new, how)
    if merged.weight > MAX_WEIGHT:
        raise Refused("too much content in all parts together")
    return merged


def _merge(old: Node, new: Node, how: How) -> Node:
    """Merge recursively. :data:`parse.MAX_DEPTH` limits the depth."""
    match old:
        case Table():
            return _tables(old, new, how) if isinstance(new, Table) else old
        case Items() if "list" in how:
            return _lists(old, new, how)
        case Text() if "str" in how and not old.null:
            return _texts(old, new, how["str"])
    return old


def _tables(old: Table, new: Table, how: How) -> Table:
    settings = how["dict"]
    entries = {canonical(key.text): (key, value) for key, value in old.entries}
    for key, value in new.entries:
        name = canonical(key.text)
        if name not in entries:
            entries[name] = (key, value)
        elif isinstance(value, Text) and value.null and "allow_delete" in settings:
            del entries[name]
        elif "replace" in settings:
            entries[name] = (key, value)
        elif _merges_into(value, (*settings, "recurse_dict")):  # as cloud-init does
            old_key, old_value = entries[name]
            entries[name] = (old_key, _merge(old_value, value, how))
    return table(list(entries.values()), old)


def _lists(old: Items, new: Node, how: How) -> Node:
    settings = how["list"]
    method = next((m for m in ("append", "prepend", "replace", "no_replace") if m in settings), "")
    if not isinstance(new, Items):
        return new if method in ("", "replace") else old
    match method:
        case "append":
            items = (*old.items, *new.items)
        case "prepend":
            items = (*new.items, *old.items)
        case "no_replace":
            return old
        case _:
            common = [
                _merge(old_item, new_item, how) if _merges_into(new_item, settings) else new_item
                for old_item, new_item in zip(old.items, new.items, strict=False)
            ]
            items = (*common, *old.items[len(common) :])
    return replace(old, items=items, weight=_weight(items))


def _texts(old: Text, new: Node, settings: Collection[str]) -> Node:
    if "append" not in settings:
        return new
    if not isinstance(new, Text) or new.null:
        return old
    text = old.text + new.text
    return replace(old, text=text, weight=old.weight + new.weight, binary=None)


def _merges_into(value: Node, settings: Collection[str]) -> bool:
    match value:
        case Table():
            return "recurse_dict" in settings
        case Items():
            return "recurse_list" in settings or "recurse_array" in settings
        case Text():
            return "recurse_str" in settings and not value.null


def _weight(nodes: Iterator[Node] | tuple[Node, ...]) -> int:
    return 1 + sum(node.weight for node in nodes)


# What merging loses.


def losses(old: Node, new: Table, merged: Node, how: How) -> Iterator[Problem]:
    """Yield a warning for each key of ``new`` that lost entries, unless its settings ask for it."""
    appends = not {"append", "prepend"}.isdisjoint(how.get("list", ()))
    if how is not REPLACING and (not appends or "allow_delete" in how["dict"]):
        return
    before = _values(old)
    after = _values(merged)
    for key, value in [e for e in new.entries if canonical(e[0].text) in before][:MAX_COMPLAINTS]:
        name = canonical(key.text)
        if not _is_within(before[name], after[name]):
            what = "replaces that of an earlier part"
        elif not _is_within(value, after[name]):
            what = "is ignored, because an earlier part has it"
        else:
            continue
        both = 'merge_how: "list(append)+dict(no_replace,recurse_list)"'
        message = f"{printable(name)} {what}; to apply both, set {both} in this part"
        yield Problem("warning", message, key.line, key.column, printable(name))


def _values(node: Node) -> dict[str, Node]:
    entries = node.entries if isinstance(node, Table) else ()
    return {canonical(key.text): value for key, value in entries}


def _is_within(part: Node, whole: Node) -> bool:
    """Return whether all items and keys of ``part`` are in ``whole``. Single values may differ."""
    if isinstance(part, Items):
        return {*map(id, part.items)} <= {*map(id, whole.items if isinstance(whole, Items) else ())}
    kept = _values(whole)
    return all(name in kept and _is_within(v, kept[name]) for name, v in _values(part).items())
