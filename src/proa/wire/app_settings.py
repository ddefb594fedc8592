"""Proa's own settings of an application: the keys of ``x-proa`` in a Compose file."""

from __future__ import annotations

import base64
import difflib
import ipaddress
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from proa.wire import app_backups, apps, cron, proxy_ranges
from proa.wire.errors import ErrorKind, UserError
from proa.wire.fleet_map import Share

NO_AUTHORITY = "https://127.0.0.1:1/directory"
"""The ``acme_directory`` of a test copy, which gets no certificate and is checked over HTTP."""
HEALTH_PATH = "/.proa/health"
"""Here, the proxy itself answers a load balancer's health check, whatever host that names."""
ONLY_IN_FILE = ("schedule", "deploy_keys", "share")
"""The settings that are no options, so that deleting their lines ends them."""

_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_DOMAIN = re.compile(
    r"(?P<scheme>https?://)?(?P<name>[^=/]+)(?P<path>(/[A-Za-z0-9._~@:+-]+)*)/?"
    r"(=(?P<service>[\w.-]*)(:(?P<port>[0-9]{1,5}))?)?"
)
_SERVICE = re.compile(r"[A-Za-z0-9][\w.-]{0,99}", re.ASCII)
_SHARED_PORT = re.compile(
    rf"((?P<service>{_SERVICE.pattern}):)?(?P<port>[0-9]{{1,5}})(/tcp)?", re.ASCII
)
_PUBLIC_KEY = re.compile(
    r"(?P<type>ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp(256|384|521))"
    r" +(?P<data>([A-Za-z0-9+/]{4}){16,700}([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)( .*)?"
)
_LOCAL_SUFFIXES = (".localhost", ".local", ".internal", ".home.arpa")


@dataclass(frozen=True)
class Domain:
    """A name at which the application answers."""

    name: str
    has_tls: bool = True
    service: str = ""
    port: int = 0
    """The service and its port, unless the Compose file makes them obvious."""
    path: str = ""
    """A prefix like ``/api``, if the service gets only a part of the name's requests."""

    @property
    def url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{self.name}{self.path}"


def has_path(setting: object) -> bool:
    """Return whether a value of ``domain`` has a path. It may still contain variables."""
    return re.search(r"[^/:]/[\w.~@:+$-]", str(setting)) is not None


def is_below(target: str, prefix: str) -> bool:
    """Return whether a request's path begins with the whole segments of a domain's path."""
    return f"{target.partition('?')[0]}/".startswith(f"{prefix}/")


def is_local(name: str) -> bool:
    """Return whether no public authority issues certificates for a name."""
    return "." not in name or name.endswith(_LOCAL_SUFFIXES)


@dataclass(frozen=True)
class Settings:
    """The settings of an application. Each field has the name of its key."""

    domain: tuple[Domain, ...] = ()
    check: str = ""
    """A path that must answer with a status below 400. Without it, ``/`` must stay below 500."""
    beside: bool = False
    """Whether a new container starts while the old one still serves."""
    timeout: int = 0
    """Seconds until the services must be ready, or 0 for the default."""
    job_timeout: int = 3 * 3600
    """Seconds that each job may take."""
    acme_directory: str = ""
    """The certificate authority, if it is not Let's Encrypt."""
    trusted_proxies: tuple[str, ...] = ()
    """The proxies in front of the machine that may name a visitor's address and scheme."""
    auto_update: bool = False
    """Whether new images of its tags are deployed in the reboot window."""
    backup: str = ""
    """The URL of a restic repository, without its login."""
    exclude: tuple[str, ...] = ()
    """The volumes and paths that snapshots and backups neither save nor replace."""
    drill: bool = True
    """Whether a restore drill starts the application. Otherwise, it checks only the data."""
    schedule: Mapping[str, cron.Cron] = field(default_factory=dict)
    """The services that run only at certain times."""
    deploy_keys: tuple[str, ...] = ()
    """The public SSH keys that may deploy new images, without their comments."""
    share: tuple[Share, ...] = ()
    """The ports that other applications may use. In a revision, each has its service."""


def read(values: Mapping[str, Any]) -> Settings:
    """Return the settings, or raise :class:`UserError` for an unknown key or an invalid value."""
    settings = {}
    for key, value in values.items():
        if key not in _READERS:
            similar = difflib.get_close_matches(str(key), _READERS, 1)
            hint = f"did you mean {similar[0]}?" if similar else f"keys: {', '.join(_READERS)}"
            raise UserError(f"x-proa has no key {key!r}", hint=hint, kind=ErrorKind.USAGE)
        if value is None or value == "":  # also an unset variable
            continue
        try:
            settings[key] = _READERS[key](value)
        except ValueError as error:
            raise UserError(f"{key}: {error}", kind=ErrorKind.USAGE) from None
    result = Settings(**settings)
    paths = [domain.path for domain in result.domain if domain.name == result.domain[0].name]
    if result.check and paths and not any(is_below(result.check, path) for path in paths):
        message = f"check: no service gets {result.check} on {result.domain[0].name}"
        raise UserError(message, hint=f"name a path below {paths[0]}", kind=ErrorKind.USAGE)
    return result


def read_stored(values: Mapping[str, Any]) -> Settings:
    """Return the settings of a revision, without the keys that only a later release knows."""
    return read({key: value for key, value in values.items() if key in _READERS})


def clients(x_proa: object) -> set[str]:
    """Return the applications that ``share`` names, or none if the setting is invalid."""
    try:
        shares = _shares(x_proa.get("share")) if isinstance(x_proa, Mapping) else ()
    except ValueError:
        return set()
    return {name for share in shares for name in share.apps}


def clients_last(clients_of: Mapping[str, Collection[str]]) -> list[str]:
    """Return applications in an order in which each finds the shared ports that it needs."""
    waiting = list(clients_of)
    ordered = []
    while waiting:
        named = {client for name in waiting for client in clients_of[name]}
        ordered.append(next((name for name in waiting if name not in named), waiting[0]))
        waiting.remove(ordered[-1])
    return ordered


def _domains(value: object) -> tuple[Domain, ...]:
    entries = value if isinstance(value, list | tuple) else [value]
    domains = tuple(
        _domain(word) for entry in entries for word in re.findall(r"[^\s,]+", str(entry))
    )
    if len({(domain.name, domain.path) for domain in domains}) < len(domains):
        raise ValueError("a name is listed twice")
    if len({(d.name, d.has_tls) for d in domains}) > len({d.name for d in domains}):
        raise ValueError("a name is listed both with and without http://")
    return domains


def _domain(text: str) -> Domain:
    examples = "shop.example.org, shop.example.org=web:8080 or shop.example.org/api=api:8000"
    problem = ValueError(f"{text!r} is not like {examples}")
    match = _DOMAIN.fullmatch(text)
    if match is None or {".", ".."} & set(match["path"].split("/")):
        raise problem
    try:
        name = match["name"].lower().removesuffix(".").encode("idna").decode()
    except UnicodeError:
        raise problem from None
    if len(name) > 253 or not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", name):
        raise problem
    if match["port"] and not 0 < int(match["port"]) < 65536:
        raise problem
    has_tls = match["scheme"] != "http://"
    if has_tls and _is_address(name):
        raise ValueError(f"an address gets no certificate; use a name, or http://{name}")
    return Domain(name, has_tls, match["service"] or "", int(match["port"] or 0), match["path"])


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _path(value: object) -> str:
    if not re.fullmatch(r"/[!-~]{0,1000}", str(value)):
        raise ValueError(f"{value!r} is not a path like /health")
    return str(value)


def _excluded(value: object) -> tuple[str, ...]:
    entries = [str(entry) for entry in (value if isinstance(value, list | tuple) else [value])]
    for entry in entries:
        below = re.sub(r"^(\.\./)+", "", entry)
        if not entry.isprintable() or ".." in below.split("/") or re.search(r"[*?]", entry):
            raise ValueError(f"{entry!r} is not like media, media/cache, ./tmp or web:/var/cache")
    return tuple(entry.rstrip("/") or "/" for entry in entries if entry)


def _flag(value: object) -> bool:
    word = str(value).lower()
    if word not in ("true", "yes", "on", "false", "no", "off"):
        raise ValueError(f"{value!r} is neither true nor false")
    return word in ("true", "yes", "on")


def _seconds(value: object) -> int:
    match = re.fullmatch(r"([0-9]{1,5})([sm]?)", str(value))
    if match is None:
        raise ValueError(f"{value!r} is not a time like 90s or 10m")
    return int(match[1]) * (60 if match[2] == "m" else 1)


def _job_seconds(value: object) -> int:
    match = re.fullmatch(r"([1-9][0-9]{0,4})([smh]?)", str(value))
    seconds = int(match[1]) * {"h": 3600, "m": 60}.get(match[2], 1) if match else 0
    if not 0 < seconds <= 7 * 86400:
        raise ValueError(f"{value!r} is not a time like 90s, 10m or 6h, of at most a week")
    return seconds


def _https_url(value: object) -> str:
    if not re.fullmatch(r"https://[A-Za-z0-9.:-]+(/[\w./~-]*)?", str(value), re.ASCII):
        raise ValueError(f"{value!r} is not an https URL")
    return str(value)


def _schedule(value: object) -> dict[str, cron.Cron]:
    if not isinstance(value, Mapping):
        raise ValueError('write a service and its times on each line, like `cleanup: "30 3 * * *"`')
    schedule = {}
    for name, times in value.items():
        if not _SERVICE.fullmatch(str(name)):
            raise ValueError(f"{name!r} is not the name of a service")
        if times is None or times == "":
            raise ValueError(f"{name} has no times, such as daily")
        try:
            schedule[str(name)] = cron.parse(str(times))
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
    return schedule


def _shares(value: object) -> tuple[Share, ...]:
    if not isinstance(value, Mapping):
        raise ValueError('write a port and its applications on each line, like `"5432": shop`')
    shares: dict[int, Share] = {}
    for key, names in value.items():
        match = _SHARED_PORT.fullmatch(str(key))
        if match is None or not 0 < (port := int(match["port"])) < 65536:
            raise ValueError(f"{key!r} is not a TCP port like 5432 or postgres:5432")
        if port in shares:
            raise ValueError(f"port {port} is listed twice")
        entries = names if isinstance(names, list | tuple) else [names or ""]
        words = sorted({word for entry in entries for word in re.findall(r"[^\s,]+", str(entry))})
        if not words:
            raise ValueError(f"{key} names no application")
        if invalid := [word for word in words if not apps.NAME.fullmatch(word)]:
            raise ValueError(f"{invalid[0]!r} is not the name of an application")
        shares[port] = Share(service=match["service"] or "", port=port, apps=tuple(words))
    return tuple(shares[port] for port in sorted(shares))


def _public_keys(value: object) -> tuple[str, ...]:
    entries = value if isinstance(value, list | tuple) else [value]
    return tuple(dict.fromkeys(_public_key(str(entry).strip()) for entry in entries))


def _public_key(text: str) -> str:
    # The text is not repeated, because it may be a private key.
    problem = ValueError("a key is not like `ssh-ed25519 AAAA...`; copy the line of its .pub file")
    if (match := _PUBLIC_KEY.fullmatch(text)) is None:
        raise problem
    rest = base64.b64decode(match["data"])
    parts = []
    while rest:  # RFC 4251: each part begins with its length
        end = 4 + int.from_bytes(rest[:4])
        if end > len(rest):
            raise problem
        parts.append(rest[4:end])
        rest = rest[end:]
    if parts[0] != match["type"].encode():
        raise problem
    return f"{match['type']} {match['data']}"


_READERS: Mapping[str, Callable[[object], Any]] = {
    "domain": _domains,
    "check": _path,
    "beside": _flag,
    "timeout": _seconds,
    "job_timeout": _job_seconds,
    "acme_directory": _https_url,
    "trusted_proxies": proxy_ranges.read,
    "auto_update": _flag,
    "exclude": _excluded,
    "drill": _flag,
    "schedule": _schedule,
    "deploy_keys": _public_keys,
    "share": _shares,
    "backup": lambda value: app_backups.split(value)[0],
}
