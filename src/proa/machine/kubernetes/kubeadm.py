"""Run the phases of kubeadm with this node's configuration."""

from __future__ import annotations

import contextlib
import io
import json
import re
import tempfile
from base64 import b64decode
from collections.abc import Iterator, Mapping
from pathlib import Path

import yaml

from proa.machine.kubernetes import additions, model, settings
from proa.machine.kubernetes.additions import Additions
from proa.machine.kubernetes.model import Node
from proa.machine.kubernetes.settings import Document
from proa.machine.system import CommandFailed, programs
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

AUTHORITIES = (
    *("ca.crt", "ca.key", "front-proxy-ca.crt", "front-proxy-ca.key"),
    *("etcd/ca.crt", "etcd/ca.key", "sa.key", "sa.pub"),
)
"""The files that all control planes share, and no worker has."""

# Its warnings begin with the time, so the same error would look new at each try.
_NOISE = re.compile(r"W\d{4} |To see the stack")
_IN_KIND = re.compile(r'error unmarshaling configuration schema\S+ \S+ Kind:"(\w+)"\}')

Documents = Mapping[str, Document]


def documents(system: System, node: Node) -> Documents:
    """Return the configuration that this node uses."""
    return documents_with(system, node, additions.in_use(system))


def documents_with(system: System, node: Node, added: Additions) -> Documents:
    """Return the configuration of this node with these additions, or raise MachineError."""
    version = model.installed_version(system)
    owners: list[object] = []
    for name, text in added.items():
        # An error in a stream does not quote its line, which may have a secret.
        stream = io.BytesIO(text.encode("utf-8", "surrogateescape"))
        try:
            owners += yaml.safe_load_all(stream)
            _check(node, settings.documents(node, version, owners))
        except (yaml.YAMLError, ValueError, TypeError) as error:
            reason = " ".join(str(error).replace('"<file>", ', "").split())
            message = f"{additions.DIRECTORY}/{name}: {reason}"
            raise MachineError(Code.UNEXPECTED, message, "correct or remove that file") from None
    return settings.documents(node, version, owners)


def _check(node: Node, configuration: Documents) -> None:
    """Raise now what writing the files would raise later, when no file can be named as cause."""
    json.dumps(configuration, sort_keys=True)  # YAML has dates, and keys that are no strings
    settings.kubelet_flags(node, configuration["InitConfiguration"])


@contextlib.contextmanager
def scratch(system: System) -> Iterator[Path]:
    """Yield a private directory in memory, so that no key remains after a crash."""
    with tempfile.TemporaryDirectory(prefix="kubeadm-", dir=system.run_dir) as directory:
        yield Path(directory)


def run(system: System, configuration: Documents, *arguments: str) -> bytes:
    """Run kubeadm and return what it prints, or raise :class:`MachineError`."""
    with scratch(system) as work:
        file = work / "kubeadm.yaml"
        file.write_text("\n---\n".join(map(json.dumps, configuration.values())))
        command = ["kubeadm", *arguments, f"--config={file}"]
        try:
            code, output = programs.run(command, timeout=300)
        except CommandFailed as error:
            raise MachineError(Code.UNEXPECTED, str(error)) from None
    if code != 0:
        lines = output.decode(errors="replace").strip().splitlines()
        reason = " ".join(line for line in lines[-3:] if not _NOISE.match(line))
        reason = _IN_KIND.sub(r"\1", reason)
        raise MachineError(Code.UNEXPECTED, f"kubeadm {' '.join(arguments[:3])}: {reason[-400:]}")
    return output


def validate(system: System, configuration: Documents) -> None:
    """Raise :class:`MachineError` for a wrong type or an unknown key. Others ignore the latter."""
    run(system, configuration, "config", "validate")


def phase(system: System, configuration: Documents, *arguments: str) -> None:
    run(system, configuration, "init", "phase", *arguments)


def with_certificates_in(configuration: Documents, directory: Path) -> Documents:
    cluster = {**configuration["ClusterConfiguration"], "certificatesDir": str(directory)}
    return {**configuration, "ClusterConfiguration": cluster}


def create_authorities(system: System, node: Node) -> dict[str, str]:
    """Return the content of new :data:`AUTHORITIES`."""
    with scratch(system) as work:
        configuration = with_certificates_in(documents(system, node), work)
        # Some clouds accept the tokens of service accounts only if they are signed with RSA.
        rsa = {**configuration["ClusterConfiguration"], "encryptionAlgorithm": "RSA-2048"}
        phase(system, {**configuration, "ClusterConfiguration": rsa}, "certs", "sa")
        phase(system, configuration, "certs", "all")
        return {name: (work / name).read_text() for name in AUTHORITIES}


def client_certificate(system: System, node: Node, user: str, group: str) -> str:
    """Return a new certificate for the API server, followed by its key. It lasts for a year."""
    options = (f"--client-name={user}", f"--org={group}")
    printed = run(system, documents(system, node), "kubeconfig", "user", *options)
    return credentials_in(printed[printed.index(b"apiVersion: v1") :])


def credentials_in(kubeconfig: bytes) -> str:
    """Return the certificate and the key in one of kubeadm's kubeconfigs."""
    user = yaml.safe_load(kubeconfig)["users"][0]["user"]
    return (
        b64decode(user["client-certificate-data"]) + b64decode(user["client-key-data"])
    ).decode()
