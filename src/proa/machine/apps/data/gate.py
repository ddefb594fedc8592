"""Detect whether an application has exchanged data with anything outside of it.

A table of nftables drops and counts each packet with such data. TCP sends it again a moment later,
when the caller has recorded that, and has removed the table. So even after a power cut, it is
certain that no write was acknowledged while the table was there.

While the gate is *closed*, connections from outside wait without being counted.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from proa.machine.apps import engine
from proa.machine.apps.store import App, Revision
from proa.machine.system import disk

OWN_MARK = 0x70726F61
"""Proa's own requests have this mark, and always pass."""

# Each bridge that is not another project's counts, because a revision can create networks.
_TABLE = """\
table inet {table} {{}}
delete table inet {table}
table inet {table} {{
    set others {{ type ifname; {others} }}
    counter crossed {{}}
    chain input {{
        type filter hook input priority filter - 30;
        iifname "br-*" iifname != @others jump leaving
    }}
    chain output {{
        type filter hook output priority filter - 30;
        meta mark {mark} ct mark set {mark}
        oifname "br-*" oifname != @others jump arriving
    }}
    chain forward {{
        type filter hook forward priority filter - 30;
        iifname "br-*" iifname != @others oifname "br-*" oifname != @others accept
        iifname "br-*" iifname != @others jump leaving
        oifname "br-*" oifname != @others jump arriving
    }}
    chain arriving {{
        ct direction original goto inbound
        goto outbound
    }}
    chain leaving {{
        ct direction reply goto inbound
        goto outbound
    }}
    chain inbound {{
        ct mark {mark} accept
        {inbound}
    }}
    chain outbound {{
        meta l4proto {{ tcp, udp }} ct original proto-dst 53 accept
        {outbound}
    }}
}}
"""
_COUNT = "counter name crossed drop"
_COUNT_TCP = f"tcp flags & psh != 0 {_COUNT}; meta l4proto tcp meta length > 200 {_COUNT}"
_COUNT_INBOUND = f"{_COUNT_TCP}; meta l4proto udp {_COUNT}"
_COUNT_OUTBOUND = f"{_COUNT_TCP}; meta l4proto udp ct state established {_COUNT}"
_HOLD_NEW = "tcp flags & (syn | ack) == syn drop"
_HOLD_ALL = (
    "tcp flags & (syn | psh) != 0 drop; meta l4proto tcp meta length > 200 drop;"
    " meta l4proto udp drop"
)


def blind_spot(revision: Revision) -> str:
    """Return why the gate cannot see all traffic of a revision, or ""."""
    for name, service in revision.services.items():
        mode = service.get("network_mode", "none")
        if mode != "none" and not mode.startswith("service:"):
            return f"{name} has the network mode {mode}"
    for key, network in revision.model.get("networks", {}).items():
        has_name = "com.docker.network.bridge.name" in network.get("driver_opts", {})
        if network.get("external") or network.get("driver", "bridge") != "bridge" or has_name:
            return f"the network {key} is not the application's own"
    return ""


def ruleset(app: str, others: Collection[str], *, is_closed: bool, is_counting: bool) -> str:
    """Return the commands that replace the table. ``others`` are the bridges that it ignores."""
    inbound = _COUNT_INBOUND
    if is_closed:
        inbound = _HOLD_ALL if is_counting else _HOLD_NEW
    return _render(_table(app), others, inbound, _COUNT_OUTBOUND if is_counting else "")


def _render(table: str, others: Collection[str], inbound: str, outbound: str) -> str:
    names = ", ".join(json.dumps(name) for name in sorted(others))
    return _TABLE.format(
        table=table,
        others=f"elements = {{ {names} }};" if names else "",
        mark=OWN_MARK,
        inbound=inbound,
        outbound=outbound,
    )


def load(app: App, *, is_closed: bool, is_counting: bool) -> None:
    """Create or replace the gate. Before it counts, a closed one lets requests finish."""
    rules = ruleset(app.name, _other_bridges(app), is_closed=is_closed, is_counting=is_counting)
    _load(app, rules)


def _load(app: App, rules: str) -> None:
    file = app.system.run_dir / "apps-gate.nft"
    file.write_text(rules)
    app.system.output("nft", "--file", str(file))


def has_counted(app: App) -> bool:
    """Return whether data waits at the gate, or somebody has removed it."""
    result = app.system.run(["nft", "list", "counter", "inet", _table(app.name), "crossed"], 60)
    return "packets 0 " not in result.output


def remove(app: App) -> None:
    app.system.run(["nft", "delete", "table", "inet", _table(app.name)], 60)


def seal(app: App) -> None:
    """Let nothing in or out but DNS and Proa's own requests, until :func:`unseal`."""
    data = "meta l4proto { tcp, udp }"
    _load(app, _render(_seal(app), _other_bridges(app), f"{data} drop", f"{data} {_COUNT}"))


def has_held_back(app: App) -> bool:
    """Return whether a sealed application has tried to reach the outside."""
    return "packets 0 " not in app.system.output(
        "nft", "list", "counter", "inet", _seal(app), "crossed"
    )


def unseal(app: App) -> None:
    app.system.run(["nft", "delete", "table", "inet", _seal(app)], 60)


def _seal(app: App) -> str:
    return f"proa-seal-{app.name}"


def _table(app: str) -> str:
    return f"proa-app-{app}"


def _other_bridges(app: App) -> set[str]:
    own = {
        f"br-{network['Id'][:12]}"
        for network in engine.inspect(app.system, "networks")
        if network["Name"] == f"{app.name}_proa-edge"
        or (network["Labels"] or {}).get("com.docker.compose.project") == app.name
    }
    return {path.name for path in disk.listing(app.system.path("/sys/class/net"), "br-*")} - own
