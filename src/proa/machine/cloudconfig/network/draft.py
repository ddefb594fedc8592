"""Build a netplan document from the values of another format.

Each value keeps its position and the key that its author wrote. So a translator only moves values,
and netplan's tables check them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text, canonical
from proa.machine.cloudconfig.document.reader import Problems, Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, Type
from proa.machine.cloudconfig.document.types import MAX_WORDS
from proa.machine.cloudconfig.network.netplan import Addressing, Translated
from proa.wire.record import replace

Draft = dict[Any, Any]
"""Netplan keys with values of the document, strings, booleans, lists or other drafts.

``None``, empty lists and empty drafts are left out. A key may be a value of the document too.
"""

_ANY = Type(lambda value: None if isinstance(value.node, Text) and not value.word else value)
MOVED = Key(_ANY, None, "checked by the netplan key that it becomes")
LIST = Key(Type(Value.items), (), "translated item by item", strict=True)
UNUSED = Key(_ANY, None, "does not matter to the machine")


def document(problems: Problems, draft: Draft) -> Translated:
    return Translated(mapping(Value(problems, None), draft))


def mapping(at: Value, draft: Draft) -> Value:
    """Return a draft as a mapping whose own problems are reported ``at``."""
    line, column = (at.node.line, at.node.column) if at.node else (0, 0)
    entries: list[tuple[Text, Node]] = []
    for name, data in draft.items():
        if node := _node(at, data):
            word = (
                _node(at, name) if isinstance(name, Value) else Text(name, node.line, node.column)
            )
            if isinstance(word, Text):
                entries.append((word, node))
    return Value(at.problems, Table(tuple(entries), line, column, key=at.key))


def _node(at: Value, data: object) -> Node | None:
    if isinstance(data, Value):
        return data.node and replace(data.node, key=data.key)
    if isinstance(data, dict):
        inner = mapping(at, data)
        return inner.node if inner.entries() else None
    if isinstance(data, list):
        items = tuple(node for item in data if (node := _node(at, item)))
        return Items(items, items[0].line, items[0].column) if items else None
    return None if data is None else _node(at, at.part(str(data)))


def add(draft: Draft, more: Mapping[str, Any]) -> None:
    """Add to a draft: lists are joined, true stays true, and of other values the last applies."""
    for name, data in more.items():
        if isinstance(data, dict):
            add(draft.setdefault(name, {}), data)
        elif isinstance(data, list):
            draft.setdefault(name, []).extend(data)
        elif data is not None and draft.get(name) is not True:
            draft[name] = data


def add_device(network: Draft, kind: str, name: Value, at: Value, draft: Draft) -> None:
    """Add an interface. A ``loopback`` without addresses or the like needs no configuration."""
    device = mapping(at, draft)
    if name.text() and (
        kind != "loopback" or any(w.text in Addressing.rows for w, _ in device.entries())
    ):
        section = f"{kind}s" if kind in ("bond", "bridge", "vlan") else "ethernets"
        network.setdefault(section, {})[name] = device


def text_of(value: Value | None) -> str:
    """Return a scalar without spaces around it, and nothing for other values."""
    return (value.text() or "").strip() if value and value.word else ""


def words(value: Value | None) -> list[Value]:
    """Return the items of a list, or the words of a string."""
    if value and isinstance(value.node, Text):
        return [value.part(w) for w in text_of(value).replace(",", " ").split(None, MAX_WORDS)]
    return _items(value)


def _items(value: Value | None) -> list[Value]:
    return [] if not value else value.items() if isinstance(value.node, Items) else [value]


def split(value: Value, prefix: str | tuple[str, ...]) -> tuple[Value, dict[str, Value]]:
    """Return a mapping without the keys that have a prefix, and their values by key."""
    entries = {canonical(word.text): (word, node) for word, node in value.entries()}
    taken = {name: entries.pop(name)[1] for name in list(entries) if name.startswith(prefix)}
    rest = value.node
    if taken and isinstance(rest, Table):
        rest = replace(rest, entries=tuple(entries.values()))
    by_key = {name: value.below(node, printable(name)) for name, node in taken.items()}
    return Value(value.problems, rest, value.key, value.strict), by_key


# What several formats describe in the same way.


def with_netmask(address: Value, netmask: Value | None) -> Value:
    text = text_of(address)
    if not netmask or "/" in text or text.lower() in ("", "default"):
        return address
    return address.part(f"{text}/{text_of(netmask)}")


def address(value: Value | None, netmask: Value | None, **options: Value | None) -> Draft:
    if value and value.word:
        return {"addresses": [{with_netmask(value, netmask): mapping(value, options)}]}
    return {"addresses": [value]}


def default_route(gateway: Value | None, metric: Value | None = None) -> Value | None:
    return gateway and mapping(gateway, {"to": "default", "via": gateway, "metric": metric})


class _Route(Section):
    destination = Key(_ANY, None, MOVED.help, old=("network",))
    netmask = gateway = metric = mtu = MOVED
    type = UNUSED
    services = Ignored("list name servers for the whole network")


def route(value: Value) -> Value | None:
    """Translate a route of version 1 or OpenStack."""
    value.strict = False
    keys = _Route(value)
    if not keys.destination:
        value.reject("has no destination")
        return None
    to = with_netmask(keys.destination, keys.netmask)
    return mapping(value, {"to": to, "via": keys.gateway, "metric": keys.metric, "mtu": keys.mtu})


def parameters(kind: str, options: Mapping[str, Value]) -> Draft:
    """Translate the options of a bond or bridge, which may begin with ``bond_`` or ``bridge_``."""
    draft: Draft = {name.removeprefix(f"{kind}_"): value for name, value in options.items()}
    if kind == "bridge":
        if "stp" not in draft or not _ANY.read(draft["stp"]):
            draft["stp"] = "kernel"  # only netplan turns it on by default
        for old, new in (("pathcost", "path_cost"), ("portprio", "port_priority")):
            if old in draft:
                draft[new] = _by_port(draft.pop(old))
    return draft


def _by_port(value: Value) -> Draft:
    draft = {}
    for item in _items(value):
        if len(pair := words(item)) == 2:
            draft[pair[0]] = pair[1]
        else:
            item.advise("must be a port and a number, like eth0 75; ignored")
    return draft
