"""The sections of ``coreos`` for updates, the OEM and CoreOS's services, except etcd and units."""

from __future__ import annotations

import re
from collections.abc import Mapping

from proa.machine.cloudconfig.document.parse import Node, Text
from proa.machine.cloudconfig.document.reader import Reader
from proa.machine.cloudconfig.keys.options import Option, Variables, read_options
from proa.machine.system.record import dataclass

_TEXT, _SECRET = Option(), Option(secret=True)

# locksmith's rule for the start of its reboot window.
WINDOW_START = r"((?i:sun|mon|tue|wed|thu|fri|sat) )?0*([0-9]|1[0-9]|2[0-3]):0*([0-9]|[1-5][0-9])"
# Go's durations. locksmith's own rule also accepts invalid ones.
DURATION = re.compile(r"([0-9]{1,9}(\.[0-9]{1,9})?(h|ms|m|s)){1,4}", re.ASCII)

LOCKSMITH: Mapping[str, Option] = {
    "endpoint": _TEXT,
    "etcd_cafile": _TEXT,
    "etcd_certfile": _TEXT,
    "etcd_keyfile": _TEXT,
    "etcd_username": _TEXT,
    "etcd_password": _SECRET,
    "group": _TEXT,
    "window_start": Option(words=(WINDOW_START, 'a time like "Thu 04:00" or "4:00"')),
    "window_length": Option(words=(DURATION.pattern, 'a length of time like "1h30m"')),
}

FLEET: Mapping[str, Option] = {
    "agent_ttl": _TEXT,
    "authorized_keys_file": _TEXT,
    "disable_engine": Option("flag"),
    "engine_reconcile_interval": Option("real"),
    "etcd_cafile": _TEXT,
    "etcd_certfile": _TEXT,
    "etcd_keyfile": _TEXT,
    "etcd_key_prefix": _TEXT,
    "etcd_request_timeout": Option("real"),
    "etcd_servers": _TEXT,
    "etcd_username": _TEXT,
    "etcd_password": _SECRET,
    "metadata": _TEXT,
    "public_ip": _TEXT,
    "token_limit": Option("number"),
    "verbosity": Option("number"),
    "verify_units": Option("flag"),
}

FLANNEL: Mapping[str, Option] = {
    **dict.fromkeys(("etcd_endpoints", "etcd_cafile", "etcd_certfile", "etcd_keyfile"), _TEXT),
    "etcd_prefix": _TEXT,
    "etcd_username": _TEXT,
    "etcd_password": _SECRET,
    **dict.fromkeys(("ip_masq", "subnet_file", "interface", "public_ip"), _TEXT),
}

_SERVICES = {
    "coreos.locksmith": (
        LOCKSMITH,
        "LOCKSMITHD",
        "contains options that are not used: machines take turns within their group of "
        "coreos.update, and etcd knows them by their certificates",
    ),
    "coreos.fleet": (
        FLEET,
        "FLEET",
        "has no effect: Proa has no fleet, which was discontinued in 2017; "
        "start units with coreos.units, or run Kubernetes or Nomad",
    ),
    "coreos.flannel": (
        FLANNEL,
        "FLANNELD",
        "is written to /run/flannel/options.env; run flanneld in a container that reads it",
    ),
}
"""key → options, the prefix of their variables, and a warning about options without effect."""
_USED = LOCKSMITH.keys() - {"group", "etcd_username", "etcd_password"}
_OTHER_NAMES = {
    "window_start": "REBOOT_WINDOW_START",
    "window_length": "REBOOT_WINDOW_LENGTH",
    "interface": "FLANNELD_IFACE",
}


def read_service(r: Reader, node: Node | None, key: str) -> Variables:
    """Return the options of a service as variables."""
    options, prefix, message = _SERVICES[key]
    values = read_options(r, node, key, options)
    if ("window_start" in values) != ("window_length" in values):
        r.reject(node, key, "needs both window_start and window_length, or neither")
    if values.keys() - (_USED if key == "coreos.locksmith" else set()):
        r.advise(node, key, message)
    return tuple(
        (_OTHER_NAMES.get(name, f"{prefix}_{name.upper()}"), value)
        for name, value in values.items()
    )


# coreos.update: settings of update.conf.

_SERVER = re.compile(r"https?://[A-Za-z0-9._~:/?#\[\]@%=&+,-]{1,1000}|disabled")
_GROUP = re.compile(r"[A-Za-z0-9_.{}-]{1,64}")
STRATEGIES = ("reboot", "off", "etcd-lock", "best-effort", "fleet-lock", "quiet")


def read_update(r: Reader, node: Node | None) -> Variables:
    entries = r.table(node, "coreos.update", ("group", "server", "reboot_strategy"))
    a_server = 'an http or https address or "disabled"'  # it may contain a password
    settings = {
        "GROUP": r.match(*entries.at("group"), _GROUP.fullmatch, "a group name"),
        "REBOOT_STRATEGY": _strategy(r, *entries.at("reboot_strategy")),
        "SERVER": r.match(*entries.at("server"), _SERVER.fullmatch, a_server, secret=True),
    }
    return tuple((name, value) for name, value in settings.items() if value)


def _strategy(r: Reader, node: Node | None, key: str) -> str | None:
    if isinstance(node, Text) and node.text.lower() in ("off", "no", "false"):
        return "off"  # in YAML 1.1, the unquoted word is a boolean
    return r.match(node, key, STRATEGIES.__contains__, f"one of {', '.join(STRATEGIES)}")


# coreos.oem: the vendor of the image or the cloud.

_WORD = Option(words=(r"[A-Za-z0-9._~+-]{1,64}", "one word of letters, digits and ._~+-"))
OEM = {
    "id": _WORD,
    "name": Option(),
    "version_id": _WORD,
    "home_url": Option(),
    "bug_report_url": Option(),
}


@dataclass(frozen=True)
class Oem:
    """Without an ``id``, no file is written."""

    id: str = ""
    name: str = ""
    version_id: str = ""
    home_url: str = ""
    bug_report_url: str = ""

    @property
    def release(self) -> str:
        """Return /etc/oem-release with CoreOS's order and quoting. It always has all lines."""
        return (
            f"ID={self.id}\n"
            f"VERSION_ID={self.version_id}\n"
            f"NAME={_quoted(self.name)}\n"
            f"HOME_URL={_quoted(self.home_url)}\n"
            f"BUG_REPORT_URL={_quoted(self.bug_report_url)}\n"
        )


def read_oem(r: Reader, node: Node | None) -> Oem:
    oem = Oem(**read_options(r, node, "coreos.oem", OEM))
    if oem != Oem() and not oem.id:
        r.advise(node, "coreos.oem", "has no id, so /etc/oem-release is not written")
    return oem


def _quoted(text: str) -> str:
    """Quote a text for a shell (os-release(5))."""
    return '"' + re.sub(r'(["\\$`])', r"\\\1", text) + '"'
