"""Check the network as a new pod would find it: the extension's program in health.d."""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterator
from ipaddress import IPv4Network

from proa.machine.kubernetes import model, network, settings, shutdown
from proa.machine.system import programs
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

_PLUGINS = "/usr/lib/cni"
_HAS_WORKED = f"{model.DIRECTORY}/network-has-worked"
_SECONDS = 5
_CONNECT = "/usr/lib/proa/kubernetes", "connect"


def check(system: System) -> None:
    """Raise :class:`MachineError` unless a new pod can reach the API and DNS by their services."""
    if problem := shutdown.cached_during_shutdown(system, "probe", lambda: _problem(system)):
        raise MachineError(Code.UNEXPECTED, problem)


def _problem(system: System) -> str:
    node = model.load_node(system)
    if node is None or node.networks.network == "none":
        return ""  # an add-on's DaemonSet has its own checks
    try:
        _try_services(system, node.networks.services)
    except MachineError as error:
        # Otherwise, a node that joins during the trial of a release would count against it.
        return error.message if system.path(_HAS_WORKED).exists() else ""
    system.path(_HAS_WORKED).touch()
    return ""


def _try_services(system: System, services: str) -> None:
    if not system.path(network.CNI_FILE).exists():
        raise MachineError(Code.UNEXPECTED, f"{network.CNI_FILE} is missing")
    targets = (f"{IPv4Network(services)[1]}:443", f"{settings.dns_address(services)}:53")
    with _pod(system) as namespace:
        result = system.run(["nsenter", f"--net={namespace}", *_CONNECT, *targets], 30)
    if result.code != 0:
        raise MachineError(Code.UNEXPECTED, result.output.strip())


def connect(targets: list[str]) -> None:
    for target in targets:
        host, _, port = target.partition(":")
        try:
            socket.create_connection((host, int(port)), _SECONDS).close()
        except OSError as error:
            message = f"pods cannot reach the service at {target}: {error.strerror or error}"
            raise MachineError(Code.UNEXPECTED, message) from None


@contextlib.contextmanager
def _pod(system: System) -> Iterator[str]:
    """Yield a network namespace that the plugins have connected, as they do for a pod."""
    name = f"proa-probe-{os.getpid()}"
    system.output("ip", "netns", "add", name)
    try:
        _call_plugin(system, "ADD", name)
        yield f"/run/netns/{name}"
    finally:
        with contextlib.suppress(MachineError):
            _call_plugin(system, "DEL", name)
        system.run(["ip", "netns", "delete", name], 60)


def _call_plugin(system: System, command: str, name: str) -> None:
    """Run the first plugin of the network (https://www.cni.dev/docs/spec/)."""
    network_list = json.loads(system.text(network.CNI_FILE))
    plugin = {
        **network_list["plugins"][0],
        "name": network_list["name"],
        "cniVersion": network_list["cniVersion"],
    }
    variables = {
        **programs.ENVIRONMENT,
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": name,
        "CNI_NETNS": f"/run/netns/{name}",
        "CNI_IFNAME": "eth0",
        "CNI_PATH": _PLUGINS,
    }
    program = [f"{_PLUGINS}/{plugin['type']}"]
    code, output = programs.run(
        program, json.dumps(plugin).encode(), environment=variables, timeout=20
    )
    if code != 0:
        reason = " ".join(output.decode(errors="replace").split())[:200]
        raise MachineError(Code.UNEXPECTED, f"cannot connect a pod to the network: {reason}")
