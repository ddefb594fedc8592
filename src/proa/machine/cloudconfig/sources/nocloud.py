"""Interpret the four files of NoCloud: meta-data, user-data, vendor-data and network-config.

Format: cloudinit.readthedocs.io, "NoCloud". They may be on a disk, in a seed directory, in systemd
credentials, in QEMU's fw_cfg, in xenstore, or on a web server.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.parse import Table
from proa.machine.cloudconfig.sources import reading
from proa.machine.cloudconfig.sources.reading import (
    MAX_KEYS,
    addresses,
    node_text,
    text,
)
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import FetchError
from proa.wire.record import replace

if TYPE_CHECKING:  # a disk needs no HTTP
    from proa.machine.cloudconfig.sources.client import Client


def read(
    name: str,
    get: Callable[[str], bytes | None],
    problems: list[Problem],
    seed: Mapping[str, str] | None = None,
) -> Source:
    """Return the source whose files ``get`` returns by name; ``None`` if one is missing.

    ``seed`` (from ``ds=nocloud;…``) overrides the meta-data.
    """
    root = reading.yaml_table(get("meta-data") or b"", "meta-data", problems)
    metadata = from_table(root) if root is not None else Metadata()
    overrides = {key: value for key, value in (seed or {}).items() if key != "seedfrom"}
    network = get("network-config") or b""
    metadata = replace(
        metadata,
        instance_id=text(overrides.get("instance-id")) or metadata.instance_id,
        hostname=text(overrides.get("local-hostname")) or metadata.hostname,
        raw={**metadata.raw, **overrides},
        network=("cloud-init", network) if network.strip() else metadata.network,
    )
    user_data = get("user-data")
    source = Source(name, metadata, user_data, tuple(problems), get("vendor-data") or None)
    follow = metadata.raw.get("seedfrom")
    is_seed = "seedfrom" in (seed or {})
    if follow and isinstance(follow, str) and (user_data is None or not is_seed):
        return with_seed(source, follow.strip())
    return source if is_seed else replace(source, user_data=user_data or b"")


def with_seed(source: Source, address: str) -> Source:
    """Return a source whose documents are to be replaced by those at ``seedfrom``."""
    # cloud-init requires user-data next to seedfrom, so most of these disks have a placeholder.
    has_content = re.search(rb"(?m)^[^#\n]*\w", source.user_data or b"")
    fallback = source.user_data if has_content else None
    return replace(source, user_data=None, follow=address, follow_seed=True, fallback=fallback)


def file_at(address: str, name: str) -> str:
    """Return the URL or path of one file of a seed."""
    if "%s" in address:
        return address.replace("%s", name)
    return address + name if "?" in address else f"{address.rstrip('/')}/{name}"


def fetch(client: Client, address: str, seed: Mapping[str, str]) -> Source:
    """Download a seed. Either meta-data or user-data may be missing."""

    def meta_data() -> bytes | None:
        try:
            return client.get(file_at(address, "meta-data"))
        except FetchError as error:
            if error.temporary:
                raise
            if error.status != 404:  # for a missing file, some servers answer 403 or a web page
                client.problems.append(Problem("warning", f"{error}; left out"))
            return None

    meta, user, vendor, network = client.in_parallel(
        meta_data,
        lambda: client.user_data(file_at(address, "user-data")),
        lambda: client.optional(file_at(address, "vendor-data")),
        lambda: client.optional(file_at(address, "network-config")),
    )
    if meta is None and user is None:
        client.reject(address, f"has neither meta-data nor user-data ({client.last_error})")
    contents = {
        "meta-data": meta,
        "user-data": user,
        "vendor-data": vendor,
        "network-config": network,
    }
    return read(client.name, contents.get, client.problems, seed)


def from_table(root: Table) -> Metadata:
    """Return metadata from the keys that NoCloud, VMware and Hetzner share."""
    entries = reading.members(root)

    def first_of(*names: str) -> str:
        return next((value for n in names if (value := text(node_text(entries.get(n))))), "")

    interfaces = node_text(entries.get("network_interfaces"))
    ssh_keys = reading.node_texts(entries.get("public_keys_data") or entries.get("public_keys"))
    return Metadata(
        instance_id=first_of("instance_id"),
        hostname=first_of("local_hostname", "hostname"),
        ssh_keys=tuple(ssh_keys)[:MAX_KEYS],
        addresses=addresses(
            private_ipv4=first_of("local_ipv4"),
            public_ipv4=first_of("public_ipv4"),
            private_ipv6=first_of("local_ipv6"),
            public_ipv6=first_of("public_ipv6"),
        ),
        cloud=first_of("cloud_name"),
        region=first_of("region"),
        zone=first_of("availability_zone"),
        instance_type=first_of("instance_type"),
        raw=reading.plain(root),
        network=("eni", interfaces.encode()) if interfaces.strip() else None,
    )
