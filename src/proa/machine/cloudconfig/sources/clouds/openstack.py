"""Interpret OpenStack's JSON documents from a config drive or the metadata service.

Format: docs.openstack.org, "Metadata service". Rackspace's config drive has the same format.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import reading
from proa.machine.cloudconfig.sources.reading import (
    addresses,
    at,
    filled,
    keys,
    line,
    text,
)
from proa.machine.cloudconfig.sources.source import Source

if TYPE_CHECKING:  # a config drive needs no HTTP
    from proa.machine.cloudconfig.sources.client import Client

_LATEST = "openstack/latest"
_META_DATA = f"{_LATEST}/meta_data.json"
_USER_DATA = f"{_LATEST}/user_data"
_NETWORK_DATA = f"{_LATEST}/network_data.json"
_VENDOR_DATA = (f"{_LATEST}/vendor_data.json", f"{_LATEST}/vendor_data2.json")
_EC2_META_DATA = "ec2/latest/meta-data.json"
# No path may lead out of the mounted disk.
_CONTENT = re.compile(r"/?[A-Za-z0-9_.-]{1,64}(/[A-Za-z0-9_.-]{1,64}){0,4}")


def read(name: str, get: Callable[[str], bytes | None], problems: list[Problem]) -> Source:
    """Return the source whose files ``get`` returns by path; ``None`` if one is missing."""
    raw = reading.json_object(get(_META_DATA), "meta_data.json", problems)
    network: tuple[str, bytes] | None = None
    path = at(raw, "network_config", "content_path")
    if (description := get(_NETWORK_DATA)) and description.strip():
        network = ("openstack", description)
    elif isinstance(path, str) and _CONTENT.fullmatch(path) and ".." not in path:
        # Older clouds have Debian's interfaces file.
        description = get(f"openstack/{path.strip('/')}")
        network = ("eni", description) if description else None
    ec2 = reading.json_object(get(_EC2_META_DATA), _EC2_META_DATA, [])  # optional
    metadata = Metadata(
        instance_id=text(at(raw, "uuid")),
        hostname=text(at(raw, "hostname")),
        ssh_keys=keys(at(raw, "public_keys")),
        addresses=addresses(at(ec2, "local-ipv4"), at(ec2, "public-ipv4")),
        cloud="openstack" if raw else "",
        zone=text(at(raw, "availability_zone")),
        region=text(at(raw, "region_name")),
        instance_type=text(at(raw, "meta", "instance_type")) or text(at(ec2, "instance-type")),
        raw=raw,
        network=network,
    )
    vendor_data = _vendor_data(get, problems)
    return Source(name, metadata, get(_USER_DATA), tuple(problems), vendor_data)


def _vendor_data(get: Callable[[str], bytes | None], problems: list[Problem]) -> bytes | None:
    """Return the part for cloud-init in vendor_data.json or else in vendor_data2.json."""
    for path in _VENDOR_DATA:
        minor: list[Problem] = []
        content = (get(path) or b"").strip()
        if content.startswith(b'"'):  # only the document
            content = b'{"cloud-init": %b}' % content
        part = reading.json_object(content, path.rpartition("/")[2], minor).get("cloud-init")
        if isinstance(part, dict):  # in the second file
            part = part.get("cloud-init")
        # Invalid vendor-data must not reject the owner's document.
        problems += [Problem("warning", problem.message) for problem in minor]
        if data := filled(part):
            return data
    return None


def fetch(client: Client, _machine: Machine) -> Source:
    meta_data = client.get(f"/{_META_DATA}")
    if not reading.json_object(meta_data, _META_DATA, []):
        client.reject(f"/{_META_DATA}", "is not a JSON object")
    # The service does not have EC2's file, but the same values one by one.
    ec2 = {name: f"latest/meta-data/{name}" for name in ("local-ipv4", "public-ipv4")}
    paths = (_NETWORK_DATA, *_VENDOR_DATA, *ec2.values())
    answers = client.in_parallel(
        lambda: client.user_data(f"/{_USER_DATA}"),
        *(functools.partial(client.optional, f"/{path}") for path in paths),
    )
    contents = dict(zip((_META_DATA, _USER_DATA, *paths), (meta_data, *answers), strict=True))
    contents[_EC2_META_DATA] = json.dumps(
        {name: line(contents[ec2[name]]) for name in ec2}
    ).encode()

    def get(path: str) -> bytes | None:
        return contents[path] if path in contents else client.optional(f"/{path}")

    return read(client.name, get, client.problems)
