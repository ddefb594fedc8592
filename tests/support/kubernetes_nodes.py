"""Wait for a node that has just joined Kubernetes."""

from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import kubectl

_SECONDS = 60


def wait_until_connected(machines, *, machine, node):
    """Wait for the rules of a new node's kube-proxy, and for the other nodes' routes to its pods.

    The node is Ready, and can run pods, some seconds before both. ``node`` is the name that
    Kubernetes has for the machine.
    """
    dns = kubectl(machines, "-n kube-system get service kube-dns -o jsonpath={.spec.clusterIP}")
    wait_for(machines, machine, f"{dns} ", "sudo nft list ruleset", _SECONDS)
    subnet = kubectl(machines, f"get node {node} -o jsonpath={{.spec.podCIDR}}")
    for name in machines.machines:
        wait_for(machines, name, subnet, "ip -4 route", _SECONDS)
