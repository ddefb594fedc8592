"""``proa.kubernetes`` (docs/reference/kubernetes.md)."""

from __future__ import annotations

from ipaddress import IPv4Network

from proa.machine.cloudconfig.document.table import Key, Section, Type
from proa.machine.cloudconfig.document.types import matching, one_of, parsed, table
from proa.machine.system.unitfile import Variables
from proa.wire import kubernetes

_PODS = "10.244.0.0/16"
_SERVICES = "10.96.0.0/16"


def _network(longest_prefix: int) -> Type[str]:
    def parse(text: str) -> str:
        try:
            network = IPv4Network(text)
        except ValueError:
            raise ValueError(f"is not an IPv4 network like {_PODS}") from None
        if not 12 <= network.prefixlen <= longest_prefix:
            raise ValueError(f"must have a prefix from /12 to /{longest_prefix}")
        return str(network)

    return parsed(parse)


class KubernetesKeys(Section):
    version = Key(
        matching(kubernetes.VERSION, kubernetes.EXPECTED),
        "",
        "the minor version with which a new machine starts",
        required=True,
    )
    network = Key(
        one_of("vxlan", "none"), "vxlan", "`none` leaves the pod network to Cilium or Calico"
    )
    pods = Key(_network(22), _PODS, "the pod CIDR; each node gets 256 addresses")
    services = Key(_network(24), _SERVICES, "the service CIDR")


def _settings(keys: KubernetesKeys) -> Variables:
    if IPv4Network(keys.pods).overlaps(IPv4Network(keys.services)):
        keys.whole.reject(f"has the overlapping networks {keys.pods} and {keys.services}")
    return (
        ("VERSION", keys.version),
        ("NETWORK", keys.network),
        ("PODS", keys.pods),
        ("SERVICES", keys.services),
    )


KUBERNETES = table(KubernetesKeys, _settings)
