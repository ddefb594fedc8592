"""Get the kubeconfig of an administrator from a control plane, and add it to the user's file."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import yaml

from proa.factory import atomic
from proa.ssh.machines import Machine
from proa.wire.errors import UserError

Document = dict[str, Any]

# A kubeconfig can also name programs and files. A machine must not choose those.
_CLUSTER_KEYS = ("certificate-authority-data", "tls-server-name")
_USER_KEYS = ("client-certificate-data", "client-key-data")
_LISTS = ("clusters", "users", "contexts")
_API_PORT = 6443


def default_file() -> Path:
    """Return the file that kubectl writes to."""
    first = os.environ.get("KUBECONFIG", "").partition(os.pathsep)[0]
    return Path(first) if first else Path.home() / ".kube/config"


def fetch(machine: Machine, user: str, name: str) -> Document:
    """Return a kubeconfig whose only context has this ``name``."""
    printed = machine.output(["proactl", "kubernetes", "kubeconfig", "--user", user])
    host = f"[{machine.host}]" if ":" in machine.host else machine.host
    try:
        sent = json.loads(printed)
        cluster = {key: str(sent["clusters"][0]["cluster"][key]) for key in _CLUSTER_KEYS}
        credentials = {key: str(sent["users"][0]["user"][key]) for key in _USER_KEYS}
    except (ValueError, LookupError, TypeError):
        raise UserError(f"{machine.name} has not sent a kubeconfig") from None
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [
            {"name": name, "cluster": {"server": f"https://{host}:{_API_PORT}", **cluster}}
        ],
        "users": [{"name": name, "user": credentials}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "current-context": name,
    }


def read(file: Path) -> Document:
    """Return the user's kubeconfig, which is empty if there is none."""
    try:
        document = yaml.safe_load(file.read_bytes()) or {}
    except FileNotFoundError:
        return {}
    except yaml.YAMLError:  # its message could show a key
        document = None
    if not isinstance(document, dict) or not all(_is_list(document.get(kind)) for kind in _LISTS):
        hint = "correct it, or name another with --out"
        raise UserError(f"{file} is not a kubeconfig", hint=hint)
    return document


def _is_list(value: object) -> bool:
    return not value or (isinstance(value, list) and all(isinstance(item, dict) for item in value))


def merged(existing: Document, new: Document) -> Document:
    """Return a kubeconfig with the new context as its current one. All others stay."""
    name = new["current-context"]
    result = existing | new
    for kind in _LISTS:
        others = [entry for entry in existing.get(kind) or () if entry.get("name") != name]
        result[kind] = [*others, *new[kind]]
    return result


def write(file: Path, document: Document) -> None:
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    atomic.write(file.resolve(), yaml.safe_dump(document).encode(), mode=0o600)
