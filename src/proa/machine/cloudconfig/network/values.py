"""The types of addresses, names and numbers in a network description.

What comes out has no white space, no control character and no character that means something to
systemd in a unit file: ``render`` may write it as it is.
"""

from __future__ import annotations

import re
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)

from proa.machine.cloudconfig.document import types
from proa.machine.cloudconfig.document.reader import Problems, Value
from proa.machine.cloudconfig.document.table import Key, Section, Type
from proa.machine.cloudconfig.document.values import is_hostname

NOTHING = Value(Problems(), None)
"""A missing value. A section that reads it has its defaults."""


class Setting[T](Key[T, None]):
    """A row whose value becomes a setting of networkd, such as ``Link.MTUBytes``."""

    def __init__(
        self,
        setting: str,
        type: Type[T],
        help: str = "",
        *,
        old: tuple[str, ...] = (),
        required: bool = False,
        strict: bool = False,
    ) -> None:
        super().__init__(type, None, help, old=old, required=required, strict=strict)
        self.section, self.setting = setting.split(".")


def nested[S: Section](section: type[S], help: str) -> Key[S, S]:
    """Return the row for a mapping that counts as empty if it is missing."""
    return Key(types.keys_of(section), section(NOTHING), help)


def require(keys: Section, *names: str) -> bool:
    """Return whether these keys have values. Templates leave some empty, which is no error."""
    at = Value(keys.whole.problems, keys.whole.node, keys.whole.key, strict=True)
    for name in names:
        if name not in keys:
            at.reject(f"has no {name}")
        elif not keys.at(name).text() and not keys.at(name).rejected:
            keys.at(name).advise("is empty; give it a value")
    return all(keys.at(name).word for name in names)


def is_valid(type: Type[object], value: Value) -> bool:
    """Try to read a value, without reporting its problems."""
    return type.read(Value(Problems(), value.node)) is not None


def entry(mapping: Value, name: str) -> Value:
    """Return the value of one key, without checking the mapping."""
    entries = Value(Problems(), mapping.node).entries()
    nodes = (node for word, node in entries if word.text.replace("-", "_") == name)
    return mapping.below(next(nodes, None), name)


def _trimmed[T](type: Type[T]) -> Type[T]:
    """Ignore spaces around a value. YAML keeps no-break spaces, which pasted text often has."""

    def read(value: Value, text: str) -> T | None:
        bare = value if text.strip() in (text, "") else value.part(text.strip())
        result = type.read(bare)
        value.rejected = bare.rejected
        return result

    return Type(types.TEXT.then(read).read, *type.forms)


def _word(pattern: str, expected: str) -> Type[str]:
    return _trimmed(types.matching(pattern, expected))


def number(least: int, most: int = 2**32 - 1) -> Type[int]:
    return _trimmed(types.number(least, most))


def choice(*words: str) -> Type[str]:
    return _trimmed(types.one_of(*words, any_case=True))


def span(unit: str) -> Type[str]:
    """Accept time spans (man systemd.time). ``unit`` is for numbers without one."""
    pattern = r"(?ai)[0-9]{1,9}(us|ms|s|sec|m|min|h)?|[0-9]{0,9}\.[0-9]{1,6}s?"
    valid = _word(pattern, "a time span like 100ms")
    return valid.then(lambda _, text: text + unit if text[-1].isdigit() else text.lower())


def _flag(text: str) -> bool:
    """Parse a boolean of netplan or of a kernel module."""
    yes = (*types.YES, "1", "y", "delivered")
    no = (*types.NO, "0", "n", "dropped")
    if text.lower() not in (*yes, *no):
        raise ValueError("must be true or false")
    return text.lower() in yes


def _address(text: str) -> IPv4Address | IPv6Address:
    try:
        if "%" in text:  # ipaddress accepts any text as a zone ("%eth0"), even line ends
            raise ValueError
        return ip_address(text)
    except ValueError:
        raise ValueError("is not an IP address") from None


def _address_of(version: int) -> Type[IPv4Address | IPv6Address]:
    def parse(text: str) -> IPv4Address | IPv6Address:
        if (address := _address(text)).version != version:
            raise ValueError(f"is not an IPv{version} address")
        return address

    return _trimmed(types.parsed(parse))


def _interface(text: str) -> IPv4Interface | IPv6Interface:
    """Parse an address with a prefix length or a netmask (``255.255.255.0``, ``ffff::``)."""
    host, slash, prefix = text.partition("/")
    ip = _address(host)
    bits = ip.max_prefixlen
    if not slash:
        raise ValueError("has no prefix length like 192.0.2.5/24")
    if re.fullmatch("[0-9]{1,10}", prefix):
        if int(prefix) > bits:
            raise ValueError(f"has a prefix longer than {bits}")
        return ip_interface((ip, int(prefix)))
    mask = _address(prefix)
    ones = int(mask).bit_count()
    if mask.version != ip.version or int(mask) != (1 << bits) - (1 << (bits - ones)):
        raise ValueError("has an invalid netmask")
    return ip_interface((ip, ones))


def _network(text: str) -> IPv4Network | IPv6Network:
    """Parse a network or a single address. Host bits are cleared."""
    return _interface(text).network if "/" in text else ip_network(_address(text))


FLAG = _trimmed(Type(types.parsed(_flag).read, *types.FLAG.forms))
IF_TRUE = FLAG.then(lambda _, flag: flag or None)
"""A boolean for a setting that is left out unless it is true."""
MTU = number(68, 65535)  # from the minimum of IPv4 (RFC 791) to the maximum of Linux

ADDRESS: Type[IPv4Address | IPv6Address] = _trimmed(types.parsed(_address))
ADDRESS4 = _address_of(4)
ADDRESS6 = _address_of(6)
INTERFACE: Type[IPv4Interface | IPv6Interface] = _trimmed(types.parsed(_interface))
NETWORK: Type[IPv4Network | IPv6Network] = _trimmed(types.parsed(_network))
MAC = _word(
    r"(?ai)[0-9a-f]{2}([:-])[0-9a-f]{2}(\1[0-9a-f]{2}){4}", "a MAC address like 52:54:00:12:34:56"
).then(lambda _, text: text.lower().replace("-", ":"))

# Stricter than the kernel (no "/", ":" or white space): also without what systemd rejects
# (man systemd.netdev: no "%", no number alone) and without what is a pattern.
NAME = _word(
    r"(?a)(?!(\d+|all|default)\Z)\w[\w.+@-]{0,14}", "a valid interface name (at most 15 characters)"
)
ID = _word(r"(?a)(?!\d+\Z)\w[\w.+@-]{0,63}", "a valid name: use letters, digits and . _ + @ -")
"""The ID of a link, which becomes part of a file name."""
GLOB = _word(r"(?a)[\w*?\[][\w.+@*?\[\]^-]{0,63}", "a valid pattern like enp2*")
LABEL = _word(r"(?a)\w[\w.:+@-]{0,14}", "a valid label (at most 15 characters)")
DOMAIN = _word(r"(?a)~?(?!.{254})(\.|(\w([\w-]{0,61}\w)?(\.|\Z))+)", "a valid domain")
"""A search domain, or a routing domain that starts with ``~`` (man resolved.conf)."""
HOSTNAME = _trimmed(types.matching(is_hostname, "a valid hostname"))
