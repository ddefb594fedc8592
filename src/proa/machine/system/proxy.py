"""The machine's proxy: where it is set, and which requests use it (docs/reference/proa-section.md).

The settings are curl's variables. Where Docker understands more than curl, so does Proa.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from ipaddress import ip_address, ip_network
from pathlib import Path
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit

from proa.machine.system import PROXY_CONF, conf, disk, unitfile

PROXIES = ("http_proxy", "https_proxy")
KEYS = (*PROXIES, "all_proxy", "no_proxy")

DIRECT = (
    # This machine. The single addresses are for programs that do not understand networks.
    *("localhost", "127.0.0.1", "::1", "127.0.0.0/8"),
    # Its links, and metadata services, which would answer with the secrets of the proxy's machine.
    *("169.254.169.254", "169.254.0.0/16", "168.63.129.16", "100.100.100.200"),
    *("fe80::/16", "fd00:ec2::254", "fd20:ce::254", "fd00:c1::a9fe:a9fe", "fd00:100::100:200"),
    *("metadata.google.internal", "metadata.packet.net", "metadata.platformequinix.com"),
)
"""What is never reached through a proxy."""

_PORTS = {"http": 1080, "https": 443}  # curl's
# A cloud-config's drop-ins for CoreOS's updater are written for the timer.
_UPDATERS = ("update-engine.service", "proa-update.timer", "proa-update.service")


def of_machine(root: Path) -> dict[str, str]:
    """Return the settings in the machine's file."""
    try:
        return _settings(conf.parse(disk.read(root / PROXY_CONF.lstrip("/")) or b"", KEYS)[0])
    except PermissionError:  # users who may not read it have the variables of their login
        return {}


def of_program(root: Path) -> dict[str, str]:
    """Return the settings for this program: its environment overrides the machine's file."""
    return of_machine(root) | _settings(os.environ)


def of_updater(root: Path) -> dict[str, str]:
    """Return the settings in the owner's drop-ins for the updater."""
    settings: dict[str, str] = {}
    for unit in _UPDATERS:
        settings |= _settings(unitfile.environment(root, unit))
    return settings


def _settings(variables: Mapping[str, str]) -> dict[str, str]:
    """Return ``http_proxy``, ``https_proxy`` and ``no_proxy``, as far as they are set."""
    # Lower case sorts last, and wins.
    settings = {name.lower(): variables[name] for name in sorted(variables) if name.lower() in KEYS}
    if for_all := settings.pop("all_proxy", ""):
        settings |= {key: settings.get(key) or for_all for key in PROXIES}
    return settings


def choose(settings: Mapping[str, str], scheme: str, host: str, port: int) -> str:
    """Return the proxy for a server as the owner wrote it, or "" for a direct connection."""
    proxy = settings.get(f"{scheme}_proxy", "")
    host = host.partition("%")[0].rstrip(".")
    if not proxy or any(_matches(entry, host, port) for entry in exceptions(settings)):
        return ""
    return proxy


def exceptions(settings: Mapping[str, str]) -> list[str]:
    """Return the servers that are reached directly, in a form that curl and Docker understand."""
    entries = settings.get("no_proxy", "").lower().replace(",", " ").split()
    entries = [re.sub(r"^\*(?=\.)|^\[(.*)\]$", r"\1", entry) for entry in entries]
    return ["*"] if "*" in entries else list(dict.fromkeys((*entries, *DIRECT)))


def _matches(entry: str, host: str, port: int) -> bool:
    if entry == "*":
        return True
    if entry.count(":") == 1 or entry.startswith("["):
        entry = entry.removesuffix(f":{port}").strip("[]")
    try:
        address = ip_address(host)
    except ValueError:
        return f".{host}".endswith(f".{entry.strip('.')}")
    try:
        return address in ip_network(entry, strict=False)
    except ValueError:
        return False


def parse(text: str) -> SplitResult:
    """Return the URL of a proxy with its scheme, its port and a percent-encoded login.

    Raises ValueError with a message that does not repeat the text, which may contain a password.
    """
    scheme, _, rest = text.strip().rpartition("://")
    scheme = scheme.lower() or "http"
    if scheme.startswith("socks"):
        raise ValueError("is a SOCKS proxy, which Proa does not support; use an HTTP proxy")
    login, at, rest = rest.rpartition("@")
    if rest.endswith((".pac", "/wpad.dat")):
        raise ValueError("is a PAC file, which Proa does not support; use the proxy that it names")
    login = ":".join(quote(unquote_to_bytes(part), safe="") for part in login.split(":", 1))
    server = re.fullmatch(r"(?a)([\w.-]+|\[[\w:.%-]+\])(?::(\d{1,5}))?(/\S*)?", rest)
    if server and scheme in _PORTS and 0 < (port := int(server[2] or _PORTS[scheme])) < 65536:
        return urlsplit(f"{scheme}://{login}{at}{server[1]}:{port}")
    raise ValueError("is not a URL like http://proxy.example.com:3128")


def valid(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the proxies that are set and valid, as complete URLs."""
    keys = (key for key in PROXIES if settings.get(key) and not problem(key, settings[key]))
    return {key: parse(settings[key]).geturl() for key in keys}


def problem(key: str, value: str) -> str:
    """Return what is wrong with a setting, or ""."""
    if key == "no_proxy":
        wrong = [entry for entry in exceptions({key: value}) if not is_exception(entry)]
        advice = "use names, addresses and networks like 10.0.0.0/8, separated by commas"
        return f"has an entry that matches nothing; {advice}" if wrong else ""
    try:
        if value:
            parse(value)
    except ValueError as error:
        return str(error)
    return ""


def is_exception(entry: str) -> bool:
    """Return whether this is a valid entry of ``no_proxy``."""
    try:
        ip_network(entry, strict=False)
    except ValueError:
        return bool(re.fullmatch(r"(?a)\*|(?![\d.]+$)([\w.-]+|\[[\w:]+\])(:\d+)?", entry))
    return True


def check(content: bytes) -> list[str]:
    """Return warnings about the content of the machine's file."""
    values, warnings = conf.parse(content, KEYS)
    return warnings + [f"{key} {text}" for key in values if (text := problem(key, values[key]))]
