"""The table of clouds with a metadata service, in order (docs/contributing/clouds.md).

Every boot reads this table, so a row imports the module of its cloud only when it is called.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from proa.wire.record import dataclass

if TYPE_CHECKING:
    from proa.machine.cloudconfig.sources.client import Fetch

    Load = Callable[[], Fetch]


@dataclass(frozen=True)
class Cloud:
    title: str
    urls: Sequence[str]
    """The addresses of the service. ``%*`` stands for each network card."""
    aliases: Sequence[str]
    """Other names on the kernel command lines of CoreOS and its successors."""
    marks: Mapping[str, Sequence[str]]
    """Values in /sys/class/dmi/id, as in cloud-init's ds-identify. A star is any text."""
    load: Load


CLOUDS: dict[str, Cloud] = {}
"""By the name that ``proa.datasource`` accepts, which is the title in lower case."""


def _cloud(
    title: str, *urls: str, aliases: Sequence[str] = (), **marks: list[str]
) -> Callable[[Load], Cloud]:
    return lambda load: CLOUDS.setdefault(title.lower(), Cloud(title, urls, aliases, marks, load))


_IPV4 = "http://169.254.169.254"
_IPV6 = "http://[fe80::a9fe:a9fe%*]"
_NOVA = ["OpenStack Nova", "OpenStack Compute"]
_NOVA_HOSTS = ["OpenTelekomCloud", "SAP CCloud VM", "HUAWEICLOUD", "Samsung Cloud Platform"]


@_cloud(
    "EC2",
    _IPV4,
    "http://[fd00:ec2::254]",
    aliases=["aws", "ec2-compat"],
    sys_vendor=["Amazon EC2", "e24cloud", "3DS Outscale", "Tilaa"],
    bios_vendor=["Amazon EC2"],
    product_serial=["*.brightbox.com"],
    chassis_asset_tag=["*.zstack.io"],
)
def _ec2() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.ec2 import fetch

    return fetch


@_cloud(
    "GCE",
    _IPV4,
    "http://[fd20:ce::254]",
    aliases=["gcp"],
    product_name=["Google Compute Engine", "Google"],
    product_serial=["GoogleCloud-*"],
)
def _gce() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.gce import fetch

    return fetch


@_cloud("Azure", _IPV4, chassis_asset_tag=["7783-7084-3265-9085-8269-3286-77"])
def _azure() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.azure import fetch

    return fetch


@_cloud("OpenStack", _IPV4, _IPV6, product_name=_NOVA, chassis_asset_tag=_NOVA + _NOVA_HOSTS)
def _openstack() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.openstack import fetch

    return fetch


@_cloud("DigitalOcean", _IPV4, sys_vendor=["DigitalOcean"])
def _digitalocean() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.digitalocean import fetch

    return fetch


@_cloud("Hetzner", _IPV4, _IPV6, sys_vendor=["Hetzner"])
def _hetzner() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.hetzner import fetch

    return fetch


@_cloud(
    "Oracle",
    _IPV4,
    "http://[fd00:c1::a9fe:a9fe]",
    aliases=["oraclecloud"],
    chassis_asset_tag=["OracleCloud.com"],
)
def _oracle() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.oracle import fetch

    return fetch


@_cloud(
    "Aliyun",
    "http://100.100.100.200",
    "http://[fd00:100::100:200]",
    product_name=["Alibaba Cloud ECS"],
)
def _aliyun() -> Fetch:
    from proa.machine.cloudconfig.sources.clouds.aliyun import fetch

    return fetch
