"""Wait for a change in a shell, which needs a fraction of the agent's memory.

Only the leader has work at every turn. On other nodes, the agent's process becomes a shell that
compares the agent's inputs with a fingerprint, and becomes the agent again when they differ.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass

from proa.machine.cluster import joining
from proa.machine.kubernetes import additions, api, configure, model, settings, store
from proa.machine.kubernetes.model import Node
from proa.machine.system import kubernetes
from proa.machine.system.machine import System

_FILES = (
    f"{additions.DIRECTORY}/*.yaml",
    f"{additions.DIRECTORY}/.*.yaml",
    f"{joining.DIRECTORY}/joined.json",
    f"{joining.DIRECTORY}/etcd.env",
    f"{model.DIRECTORY}/*.json",
    model.KUBELET_CONF,
    configure.KUBELET_CONFIG,
    configure.KUBELET_FLAGS,
)
"""The patterns of the files that a turn reads or repairs."""
_SCRIPT = "/run/proa/kubernetes-standby"
_CURL = ("curl", "--disable", "--fail", "--silent", "--show-error", "--noproxy", "*", "-m", "10")

_FINGERPRINT = """\
overview=$({get_overview}) &&
leader=$({get_leader}) &&
{{ stat -Lc '%n %i %s %z' {files} 2>&1; printf %s "$overview $leader"; }} | sha256sum
"""
_WAIT = """\
for _ in $(seq {rounds}); do
    [ "$({command})" = {fingerprint} ] || break
    sleep {pause}
done 2> /dev/null
exec {resume}
"""


@dataclass(frozen=True)
class Inputs:
    """The files, the overview and the leader of etcd at one moment."""

    command: str
    """The shell command that prints their fingerprint."""
    fingerprint: str


def read_inputs(system: System, node: Node) -> Inputs:
    """Return the inputs, or raise :class:`MachineError` if a server does not answer."""
    root = shlex.quote(str(system.path("/")).rstrip("/"))
    command = _FINGERPRINT.format(
        get_overview=_get_overview(system, node),
        get_leader=_get_leader(system, node) if node.is_control_plane else "true",
        files=" ".join(root + pattern for pattern in _FILES),
    )
    model.write(system, _SCRIPT, command)  # with `sh -c`, an error would quote all of it
    return Inputs(command, system.output("sh", str(system.path(_SCRIPT))).strip())


def prepare(system: System, inputs: Inputs, *, pause: float, limit: float) -> list[str]:
    """Return a command that resumes the agent after a change, or after ``limit`` seconds."""
    script = _WAIT.format(
        rounds=max(1, round(limit / pause)),
        command=inputs.command,
        fingerprint=shlex.quote(inputs.fingerprint),
        pause=pause,
        resume=shlex.join([str(system.path(kubernetes.PROGRAM)), "resume"]),
    )
    model.write(system, _SCRIPT, script)
    return ["/bin/sh", str(system.path(_SCRIPT))]


def _get_overview(system: System, node: Node) -> str:
    url = f"https://{node.api_host}:{kubernetes.API_PORT}{api.CONFIG_MAPS}/{api.OVERVIEW}"
    certificate = model.KUBELET_CERTIFICATE
    return _curl(system, url, f"{model.PKI}/ca.crt", certificate, key=certificate)


def _get_leader(system: System, node: Node) -> str:
    url = f"{settings.etcd_url(node.address)}/v3/maintenance/status"
    get_status = _curl(system, url, *store.CLIENT_FILES)
    return f"""{get_status} --data '{{}}' | grep -o '"leader": *"[0-9]*"'"""


def _curl(system: System, url: str, authority: str, certificate: str, key: str) -> str:
    command = [*_CURL, url]
    for option, path in (("--cacert", authority), ("--cert", certificate), ("--key", key)):
        command += [option, str(system.path(path))]
    return shlex.join(command)
