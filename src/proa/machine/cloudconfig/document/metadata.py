"""The metadata of a cloud about this machine."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from proa.wire.record import dataclass, field


@dataclass(frozen=True)
class Metadata:
    """Unknown values are empty.

    ``addresses`` has the keys ``public_ipv4``, ``private_ipv4``, ``public_ipv6`` and
    ``private_ipv6``, each a valid address. ``raw`` has all metadata as JSON values.
    ``network`` is a format and the description itself. "cloud-init" is a ``network-config`` of
    either version, with or without ``network:`` around it; "v1" and "v2" are one version; "eni" is
    Debian's ``interfaces``; "openstack" is ``network_data.json``; "vmware" is a JSON object with
    CoreOS's variables, without ``guestinfo.`` in their names.
    """

    instance_id: str = ""
    hostname: str = ""
    ssh_keys: tuple[str, ...] = field(default=(), repr=False)
    addresses: Mapping[str, str] = field(default_factory=dict)
    cloud: str = ""
    region: str = ""
    zone: str = ""
    instance_type: str = ""
    raw: Mapping[str, Any] = field(default_factory=dict, repr=False)
    network: tuple[str, bytes] | None = field(default=None, repr=False)
    revoked_keys: tuple[str, ...] = field(default=(), repr=False)
    """SSH keys that the cloud still lists, but no longer allows."""


NO_METADATA = Metadata()
