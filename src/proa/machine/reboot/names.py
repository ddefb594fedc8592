"""Keep DNS working for the pods and containers of a cluster during a quiet update.

They ask systemd-resolved, which stops like all services. So a second Knot DNS stands in for it: it
has the cluster's names, and passes all others to the machine's name servers. Both versions must
have ``proa-quiet-names.service``, and a client with a TCP connection for DNS must connect again.
"""

from __future__ import annotations

import json
import re
from typing import Any

from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System

SERVICE = "proa-names.service"
KEEP_ADDRESS = "[Service]\nExecStopPost=\n"
"""A drop-in for :data:`SERVICE`."""

_STAND_IN = "proa-quiet-names.service"
_FORWARDING = "/run/proa-quiet-names.conf"
_SERVERS = "/run/systemd/resolve/resolv.conf"
_RESOLVED = "org.freedesktop.resolve1"
_MANAGER = "/org/freedesktop/resolve1"
_FORWARD_TO = """\
remote:
  - id: upstream
    address: [{addresses}]
mod-dnsproxy:
  - id: upstream
    remote: upstream
    timeout: 2000
template:
  - id: default
    global-module: mod-dnsproxy/upstream
"""


def is_needed(system: System, root: str) -> bool:
    """Return whether this machine serves names, and the system at ``root`` can end the stand-in."""
    if not system.path(f"{root}/usr/lib/systemd/system/{_STAND_IN}").exists():
        return False
    return system.run(["systemctl", "is-active", SERVICE], 60).code == 0


def stand_in(system: System) -> None:
    """Answer instead of systemd-resolved. A failure does not prevent the quiet update."""
    file = system.path(_FORWARDING)
    file.write_text(forwarding(system.text(_SERVERS)) if may_forward(system) else "")
    file.chmod(0o644)
    result = system.run(["systemctl", "restart", _STAND_IN], 120)
    if result.code != 0:
        print(f"names will not work during the update: {result.output.strip()}")


def may_forward(system: System) -> bool:
    """Return False if Knot DNS would bypass a rule of systemd-resolved, or if that is unknown."""
    try:
        servers, domains, *modes = _ask(system, "DNS", "Domains", "DNSOverTLS", "DNSSEC")
        for link in {link for link, _family, _address in servers if link}:
            modes += _ask(system, "DNSOverTLS", "DNSSEC", link=link)
    except MachineError:
        return False
    routed = {domain for _link, domain, only_routes in domains if only_routes}
    return "yes" not in modes and routed <= {"service.internal"}


def _ask(system: System, *properties: str, link: int = 0) -> list[Any]:
    """Return properties of systemd-resolved, or of one of its links."""
    # D-Bus escapes a leading digit: link 12 is "_312".
    path, kind = (f"{_MANAGER}/link/_3{link}", "Link") if link else (_MANAGER, "Manager")
    get = ("busctl", "--json=short", "get-property", _RESOLVED, path, f"{_RESOLVED}.{kind}")
    return [json.loads(line)["data"] for line in system.output(*get, *properties).splitlines()]


def forwarding(resolv_conf: str) -> str:
    """Return the settings with which Knot DNS passes requests to these name servers."""
    addresses = re.findall(r"^nameserver ([0-9a-f.:]+)$", resolv_conf, re.MULTILINE)
    return _FORWARD_TO.format(addresses=", ".join(addresses)) if addresses else ""


def end(system: System) -> None:
    """Undo :func:`stand_in`."""
    if system.path(_FORWARDING).exists():
        system.run(["systemctl", "stop", _STAND_IN], 120)
        system.run(["systemctl", "reset-failed", _STAND_IN], 60)
        system.path(_FORWARDING).unlink()
