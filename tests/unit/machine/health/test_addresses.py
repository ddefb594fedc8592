"""A machine reports the addresses at which other hosts reach it."""

import json
from pathlib import Path

import pytest

from proa.machine.health import addresses
from proa.machine.system.machine import Completed, System


def link(name: str, *pairs: tuple[str, dict]) -> dict:
    entries = [
        {"family": "inet6" if ":" in local else "inet", "local": local, "scope": "global", **more}
        for local, more in pairs
    ]
    return {"ifname": name, "addr_info": entries}


LINKS = [
    {},  # what `ip` prints for a link that is down
    link("lo", ("127.0.0.1", {"scope": "host"})),
    link("docker0", ("172.17.0.1", {})),
    link("br-0123456789ab", ("172.18.0.1", {})),
    link("names", ("169.254.53.1", {}), ("fd70:726f:61::53", {})),
    link("proa0", ("198.19.0.1", {})),
    link("eth0", ("10.0.0.9", {}), ("10.0.0.10", {})),
    link(
        "eth1",
        ("2001:db8::f00", {"temporary": True}),
        ("2001:db8::7", {}),
        ("fe80::1", {"scope": "link"}),
        ("192.0.2.7", {}),
    ),
]
IPV4 = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t0100000A\t0003\t0\t0\t1024\t00000000\t0\t0\t0
eth1\t00000000\t010200C0\t0003\t0\t0\t200\t00000000\t0\t0\t0
eth0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
"""
ANY = "0" * 32
IPV6 = f"""\
{ANY} 00 {ANY} 00 {ANY} 00000400 00000001 00000000 00000003     eth1
{ANY} 00 {ANY} 00 {ANY} ffffffff 00000001 00000000 00200200       lo
"""


@pytest.mark.parametrize(("table", "text"), [("route", IPV4), ("ipv6_route", IPV6)], ids=("4", "6"))
def test_the_link_with_the_default_route_comes_first(tmp_path: Path, table: str, text: str) -> None:
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "proc/net" / table).write_text(text)
    system = System(root=tmp_path, run=lambda *_: Completed(0, json.dumps(LINKS)))
    assert addresses.own(system) == ("192.0.2.7", "2001:db8::7", "10.0.0.9", "10.0.0.10")
