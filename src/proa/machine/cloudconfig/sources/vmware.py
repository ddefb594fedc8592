"""Read VMware's ``guestinfo`` values from the hypervisor or an OVF environment.

Names: those of coreos-cloudinit (``coreos.config.data``, ``interface.0.ip.0.address``, …), of
cloud-init (``userdata``, ``metadata``, …) and of Ignition, and cloud-init's names for OVF.
``vmware-rpctool`` or ``vmtoolsd`` from open-vm-tools ask the hypervisor.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable

from proa.machine.cloudconfig.document import MAX_BYTES, Problem, Refused
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.parse import Table, Text
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import nocloud, ovf, reading
from proa.machine.cloudconfig.sources.clouds import azure
from proa.machine.cloudconfig.sources.reading import (
    keys,
    text,
    unpack,
)
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import CommandFailed
from proa.wire.record import replace

Get = Callable[[str], str]
"""Returns the value for a name without ``guestinfo.``, or ""."""

MAX_INTERFACES = 8
MAX_OF_EACH = 8
"""Most interfaces, and most addresses and routes of each. Each value runs a program."""

_TOOLS = (("vmware-rpctool",), ("vmtoolsd", "--cmd"))


def guestinfo(name: str, machine: Machine) -> Source | None:
    tool = next((tool for tool in _TOOLS if _is_installed(tool, machine)), None)
    if tool is None:
        message = (
            "this is a VMware guest without vmware-rpctool (open-vm-tools): guestinfo is not read"
        )
        return Source(name, Metadata(), None, (Problem("warning", message),))

    @functools.cache
    def get(key: str) -> str:
        code, answer = machine.ask((*tool, f"info-get guestinfo.{key}"), b"")
        value = "" if code else answer[:MAX_BYTES].strip()
        return "" if value == "---" else value  # cloud-init's mark for a deleted value

    # An owner can set values after the deployment, so they override the OVF environment.
    source = from_values(name, get)
    if (source and (source.user_data or source.follow)) or not get("ovfEnv"):
        return source
    return from_environment(name, get("ovfEnv").encode(), get)


def _is_installed(tool: tuple[str, ...], machine: Machine) -> bool:
    try:
        machine.ask((*tool, "info-get guestinfo.hostname"), b"")
    except CommandFailed:
        return False
    return True


def from_environment(name: str, data: bytes, override: Get = lambda _: "") -> Source | None:
    """Return the source in an OVF environment, or ``None`` if it has no known properties."""
    try:
        environment = ovf.parse(data)
    except Refused as refused:
        return Source(name, Metadata(), None, (ovf.problem("ovf-env.xml", refused),))
    if environment.azure:
        return azure.from_disc(name, environment)
    values = {key.removeprefix("guestinfo."): v for key, v in environment.properties.items()}

    def get(key: str) -> str:
        # A value and its encoding come from the same place.
        return override(key) if override(key.removesuffix(".encoding")) else values.get(key, "")

    return from_values(name, get)


def from_values(name: str, get: Get) -> Source | None:
    """Return the source, or ``None`` if there are no known values."""
    problems: list[Problem] = []

    def decoded(key: str) -> bytes | None:
        value = get(key)
        encoding = get(f"{key}.encoding") if value else ""
        return unpack(value.encode(), encoding, f"guestinfo.{key}", problems) if value else None

    for key in ("coreos.config.data", "ignition.config.data", "userdata"):
        user_data = decoded(key)
        if user_data is not None or problems:
            break
    else:
        if value := get("user-data"):
            # User-data in OVF is usually base64.
            user_data = unpack(value.encode(), "base64", "user-data", []) or value.encode()
    vendor_data = decoded("vendordata")
    metadata = _metadata(get, decoded("metadata") or b"", problems)
    source = Source(name, metadata, user_data, tuple(problems), vendor_data)
    if user_data is None and not problems:
        if url := get("coreos.config.url") or get("ignition.config.url"):
            return replace(source, follow=url)
        if seed := get("seedfrom"):
            return nocloud.with_seed(source, seed)
    return None if source == Source(name, Metadata(), None) else source


def _metadata(get: Get, data: bytes, problems: list[Problem]) -> Metadata:
    metadata = Metadata()
    if root := reading.yaml_table(data, "guestinfo.metadata", problems):
        metadata = replace(nocloud.from_table(root), network=_network(root, problems))
    network = None
    if interfaces := _interfaces(get):
        network = ("vmware", json.dumps(interfaces).encode())
    elif description := unpack(get("network-config").encode(), "base64", "network-config", []):
        network = ("cloud-init", description)
    hostname = text(get("hostname") or get("local-hostname"))
    single = Metadata(text(get("instance-id")), hostname, keys(get("public-keys")), network=network)
    return reading.merged(metadata, single)


def _network(root: Table, problems: list[Problem]) -> tuple[str, bytes] | None:
    """Return the key ``network`` of the metadata, a mapping or an encoded string."""
    entries = reading.members(root)
    node = entries.get("network")
    if isinstance(node, Table):
        return "cloud-init", json.dumps(reading.plain(node)).encode()
    if isinstance(node, Text) and node.text.strip():
        encoding = reading.node_text(entries.get("network.encoding"))
        data = unpack(node.text.encode(), encoding, "guestinfo.metadata: network", problems)
        return ("cloud-init", data) if data else None
    return None


def _interfaces(get: Get) -> dict[str, str]:
    """Return CoreOS's variables for interfaces and DNS."""
    variables: dict[str, str] = {}

    def take(*names: str) -> bool:
        values = {name: value for name in names if (value := get(name))}
        variables.update(values)
        return bool(values)

    for number in range(MAX_INTERFACES):
        base = f"interface.{number}"
        if not take(*(f"{base}.{name}" for name in ("name", "mac", "dhcp", "role"))):
            break
        for address in range(MAX_OF_EACH):
            if not take(f"{base}.ip.{address}.address"):
                break
        for route in range(MAX_OF_EACH):
            names = (f"{base}.route.{route}.{name}" for name in ("gateway", "destination"))
            if not take(*names):
                break
    for name in ("server", "domain"):
        for number in range(MAX_OF_EACH):
            if not take(f"dns.{name}.{number}"):
                break
    return variables
