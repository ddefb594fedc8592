"""Read Hetzner Cloud's metadata service. Format: docs.hetzner.cloud, "Server metadata"."""

from __future__ import annotations

import json

from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import nocloud, reading
from proa.machine.cloudconfig.sources.client import Client
from proa.machine.cloudconfig.sources.reading import (
    addresses,
    at,
    filled,
    text,
)
from proa.machine.cloudconfig.sources.source import Source
from proa.wire.record import replace


def fetch(client: Client, _machine: Machine) -> Source:
    table = reading.yaml_table(client.get("/hetzner/v1/metadata"), "metadata", [])
    metadata = nocloud.from_table(table) if table else Metadata()
    if not metadata.instance_id:
        client.reject("/hetzner/v1/metadata", "is not the description of a server")
    user_data, networks = client.in_parallel(
        lambda: client.user_data("/hetzner/v1/userdata"),
        lambda: client.optional("/hetzner/v1/metadata/private-networks"),
    )
    network = reading.plain(reading.members(table).get("network_config"))
    own_addresses = addresses(at(reading.tree(networks), 0, "ip"))
    subnets = at(network, "config", 0, "subnets")
    for subnet in subnets if isinstance(subnets, list) else ():
        own_addresses |= addresses(public_ipv6=text(at(subnet, "address")).partition("/")[0])
    metadata = replace(metadata, cloud="hetzner", addresses={**own_addresses, **metadata.addresses})
    if isinstance(network, dict):
        metadata = replace(metadata, network=("v1", json.dumps(network).encode()))
    return client.source(metadata, user_data, filled(metadata.raw.get("vendor_data")))
