"""Azure: the provisioning disc with the custom data, and the instance metadata service (IMDS).

Formats: learn.microsoft.com, "Azure Instance Metadata Service"; ovf-env.xml as in :mod:`ovf`.
Only the disc has the custom data, and only the service has the SSH keys, so both are read. The disc
is only attached at the first boot. Its file is saved where Azure's agent saves it, without the
password, for later boots.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from proa.machine.cloudconfig.document import Problem, Refused
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine, root_ids
from proa.machine.cloudconfig.sources import ovf, reading
from proa.machine.cloudconfig.sources.disks import mounted, read_file
from proa.machine.cloudconfig.sources.reading import (
    addresses,
    at,
    filled,
    keys,
    text,
    unpack,
)
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import CommandFailed, FetchError, files
from proa.wire.record import replace

if TYPE_CHECKING:  # a disc needs no HTTP
    from proa.machine.cloudconfig.sources.client import Client

WIRE_SERVER = "http://168.63.129.16"
"""The service of the host that receives the state of its machines."""

KEPT = "/var/lib/waagent/ovf-env.xml"
DEVICES = ("/dev/sr0", "/dev/sr1")

_NOT_READY = frozenset({404, 410})
"""HTTP status codes while the service does not know the machine yet."""

_PASSWORD = re.compile(rb"(<(?:\w+:)?UserPassword>).*?(</)", re.DOTALL)


def from_disc(name: str, environment: ovf.Environment) -> Source:
    problems: list[Problem] = []
    user_data = None
    if custom := environment.azure.get("CustomData", ""):
        user_data = unpack(custom.encode(), "base64", "CustomData", problems)
    metadata = Metadata(
        hostname=text(environment.azure.get("HostName")), ssh_keys=environment.keys, cloud="azure"
    )
    return Source(name, metadata, user_data, tuple(problems))


def fetch(client: Client, machine: Machine) -> Source:
    """Read the disc and the service. If one of them fails, return the other with a problem."""
    disc = provisioning_disc(machine)
    client.headers = {"Metadata": "true"}
    client.not_ready = _NOT_READY
    try:
        raw = _instance(client)
    except FetchError as error:
        if disc is None:
            raise
        return disc.plus(
            Problem("warning", f"Azure metadata service: {error}; only its disc was read")
        )
    client.not_ready = ()  # from here on, 404 means that there is no such item
    metadata = _metadata(client, raw)
    data = filled(at(raw, "compute", "userData"))
    user_data = data and unpack(data, "base64", "userData", client.problems)
    if disc is not None:
        client.name += " and provisioning disc"
        client.problems += disc.problems
        user_data = disc.user_data if disc.user_data is not None else user_data
        metadata = reading.merged(metadata, disc.metadata)
    return client.source(metadata, user_data)


def _instance(client: Client) -> dict[str, Any]:
    path = "/metadata/instance?api-version="
    try:
        return client.description(f"{path}2021-08-01&extended=true", "compute")
    except FetchError as failed:
        if failed.status != 400:  # a version that this region does not know
            raise
        return client.description(f"{path}2019-06-01", "compute")


def _public_address(client: Client, private: object) -> object:
    """Return an address of the Standard SKU, which the description of the instance lacks."""
    answer = client.optional("/metadata/loadbalancer?api-version=2020-10-01")
    pairs = at(reading.json_object(answer, "", []), "loadbalancer", "publicIpAddresses")
    for pair in pairs if isinstance(pairs, list) else ():
        if at(pair, "privateIpAddress") == private:
            return at(pair, "frontendIpAddress")
    return None


def _metadata(client: Client, raw: dict[str, Any]) -> Metadata:
    compute = at(raw, "compute")
    ipv4, ipv6 = (at(raw, "network", "interface", 0, v, "ipAddress", 0) for v in ("ipv4", "ipv6"))
    private = at(ipv4, "privateIpAddress")
    return Metadata(
        instance_id=text(at(compute, "vmId")).lower(),
        hostname=text(at(compute, "osProfile", "computerName")) or text(at(compute, "name")),
        ssh_keys=tuple(
            # They contain line ends.
            "".join(key.splitlines())
            for key in keys(at(compute, "publicKeys"), inside="keyData")
        ),
        addresses=addresses(
            private_ipv4=private,
            public_ipv4=at(ipv4, "publicIpAddress") or _public_address(client, private),
            private_ipv6=at(ipv6, "privateIpAddress"),
            public_ipv6=at(ipv6, "publicIpAddress"),
        ),
        cloud="azure",
        region=text(at(compute, "location")),
        zone=text(at(compute, "zone")),
        instance_type=text(at(compute, "vmSize")),
        raw=raw,
    )


def provisioning_disc(machine: Machine) -> Source | None:
    """Read the disc or its saved file; return ``None`` if there is neither."""
    problems: list[Problem] = []
    for device in DEVICES:
        path = machine.root / device.lstrip("/")
        if not path.exists():
            continue
        with (
            contextlib.suppress(CommandFailed, OSError),
            mounted(machine, str(path), "udf,iso9660") as directory,
        ):
            if data := read_file(directory, "/ovf-env.xml", problems):
                return _read_disc(f"Azure provisioning disc {path}", data, machine, keep=True)
    saved = read_file(machine.root, KEPT, problems)
    return _read_disc(f"Azure provisioning disc, kept in {KEPT}", saved, machine) if saved else None


def _read_disc(name: str, data: bytes, machine: Machine, keep: bool = False) -> Source:
    try:
        source = from_disc(name, ovf.parse(data))
    except Refused as refused:
        return Source(name, Metadata(cloud="azure"), None, (ovf.problem("ovf-env.xml", refused),))
    if keep:
        root = machine.root
        ids = root_ids()
        with contextlib.suppress(files.FileProblem, OSError):
            files.make_directory(root, KEPT.rpartition("/")[0], 0o700, *ids)
            files.write(root, KEPT, _PASSWORD.sub(rb"\1\2", data), 0o600, *ids)
    return source


def waagent(folder: Path) -> Source | None:
    """Read the files of Azure's agent, as CoreOS did; return ``None`` if they do not exist yet.

    ``CustomData`` is the document; SharedConfig.xml has the addresses.
    """
    if not (folder / "provisioned").exists():
        return None
    problems: list[Problem] = []
    user_data = read_file(folder, "/CustomData", problems) or b""
    values: dict[str, str] = {}
    own_id = instance = ""
    try:
        for element in ovf.elements(read_file(folder, "/SharedConfig.xml", problems) or b"<none/>"):
            if element.path[-1] == "Incarnation":
                own_id = element.attributes.get("instance", "")
            elif element.path[-1] == "Instance":
                instance = element.attributes.get("id", "")
                if instance == own_id:
                    values["private_ipv4"] = element.attributes.get("address", "")
            elif element.path[-1] == "Endpoint" and instance == own_id:
                public = element.attributes.get("loadBalancedPublicAddress", "").partition(":")[0]
                values.setdefault("public_ipv4", public)
    except Refused as refused:
        problems.append(replace(ovf.problem("SharedConfig.xml", refused), level="warning"))
    metadata = Metadata(addresses=addresses(**values), cloud="azure")
    return Source(f"waagent {folder}", metadata, user_data, tuple(problems))


# Reporting that the machine is ready.

_HEALTH = """<?xml version="1.0" encoding="utf-8"?>
<Health xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" \
xmlns:xsd="http://www.w3.org/2001/XMLSchema">
<GoalStateIncarnation>{}</GoalStateIncarnation>
<Container><ContainerId>{}</ContainerId>
<RoleInstanceList><Role><InstanceId>{}</InstanceId>
<Health><State>Ready</State></Health></Role></RoleInstanceList></Container></Health>
"""


def report_ready(client: Client) -> None:
    """Report to Azure that the machine is ready. Without this, Azure considers it failed.

    Azure's agent does the same (github.com/Azure/WALinuxAgent, wire protocol 2012-11-30): it gets
    the IDs from the host's "goal state", then reports the health. Raises FetchError.
    """
    client.headers = {"x-ms-agent-name": "proa", "x-ms-version": "2012-11-30"}
    client.not_ready = _NOT_READY
    goal = client.get("/machine/?comp=goalstate").decode("utf-8", "replace")
    names = ("Incarnation", "ContainerId", "InstanceId")
    matches = [
        re.search(rf"<{name}>\s*([A-Za-z0-9_.-]{{1,200}})\s*</{name}>", goal) for name in names
    ]
    values = [match[1] for match in matches if match]
    if len(values) < len(names):
        client.reject("/machine/", "is not a goal state")
    health = _HEALTH.format(*values).encode()
    client.headers = {**client.headers, "Content-Type": "text/xml; charset=utf-8"}
    client.until(lambda: client.once("/machine?comp=health", "POST", health))
