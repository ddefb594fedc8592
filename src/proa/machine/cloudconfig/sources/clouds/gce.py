"""Read Google Compute Engine's metadata service with a single request.

Format: cloud.google.com/compute/docs, "About VM metadata". Requests and answers have the header
``Metadata-Flavor: Google``. The rules for SSH keys are those of Google's agent
(github.com/GoogleCloudPlatform/guest-agent).
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from typing import Any

from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources.client import Client
from proa.machine.cloudconfig.sources.reading import (
    MAX_KEYS,
    addresses,
    at,
    text,
    unpack,
)
from proa.machine.cloudconfig.sources.source import Source

# Both switches deny access, so more spellings turn them on than off.
_TRUE = ("true", "t", "1", "yes", "y")
_FALSE = ("false", "f", "0")
_OS_LOGIN = (
    "enable-oslogin is set, so the SSH keys in Google's metadata are ignored, but Proa has no "
    "OS Login; use ssh_authorized_keys, or set enable-oslogin=FALSE for this instance"
)


def fetch(client: Client, _machine: Machine) -> Source:
    client.headers = client.answer_headers = {"Metadata-Flavor": "Google"}
    raw = client.description("/computeMetadata/v1/?recursive=true&alt=json", "instance")
    if _has_os_login(raw):
        client.problems.append(Problem("warning", _OS_LOGIN))
    return client.source(metadata(raw, time.time()), _user_data(raw, client.problems))


def _user_data(raw: dict[str, Any], problems: list[Problem]) -> bytes | None:
    """Return an attribute of the instance or else of the project, as on CoreOS."""
    for where in ("instance", "project"):
        value = at(raw, where, "attributes", "user-data")
        if isinstance(value, str):
            encoding = text(at(raw, where, "attributes", "user-data-encoding"))
            return unpack(value.encode(), encoding, "user-data", problems)
    return None


def metadata(raw: dict[str, Any], now: float) -> Metadata:
    instance = at(raw, "instance")
    card = at(instance, "networkInterfaces", 0)
    zone = text(at(instance, "zone")).rpartition("/")[2]
    keys = tuple(_keys(raw, now))[:MAX_KEYS]
    os_login = _has_os_login(raw)
    return Metadata(
        instance_id=text(at(instance, "id")),
        # The full name may be too long for a hostname.
        hostname=text(at(instance, "hostname")).partition(".")[0],
        ssh_keys=() if os_login else keys,
        revoked_keys=keys if os_login else (),
        addresses=addresses(
            at(card, "ip"), at(card, "accessConfigs", 0, "externalIp"), at(card, "ipv6s", 0)
        ),
        cloud="gce",
        region=zone.rpartition("-")[0],
        zone=zone,
        instance_type=text(at(instance, "machineType")).rpartition("/")[2],
        raw=raw,
    )


def _switch(raw: dict[str, Any], name: str, *places: str) -> bool:
    """Return a boolean attribute from the first place where it has a valid value."""
    for place in places:
        value = text(at(raw, place, "attributes", name)).lower()
        if value in (*_TRUE, *_FALSE):
            return value in _TRUE
    return False


def _has_os_login(raw: dict[str, Any]) -> bool:
    return _switch(raw, "enable-oslogin", "instance", "project")


def _keys(raw: dict[str, Any], now: float) -> Iterator[str]:
    """Yield the keys of all users that Google's agent would accept without OS Login."""
    blocked = _switch(raw, "block-project-ssh-keys", "instance")
    old_style = at(raw, "instance", "attributes", "sshKeys")
    for place in ("instance",) if blocked or old_style else ("instance", "project"):
        for name in ("ssh-keys", "sshKeys"):
            lines = at(raw, place, "attributes", name)
            for line in lines.splitlines() if isinstance(lines, str) else ():
                if key := _key(line.strip(), now):
                    yield key


def _key(line: str, now: float) -> str:
    """Convert ``USER:KEY [google-ssh JSON]`` for authorized_keys; "" if it grants no access."""
    if line.startswith("#"):
        return ""
    key, *comment = re.split(r"\s+google-ssh(?:\s|$)", re.sub(r"^[^\s:]*:\s*", "", line))
    if not comment:
        return key
    from datetime import UTC, datetime  # few keys expire

    try:
        end = datetime.fromisoformat(json.loads(comment[0])["expireOn"]).astimezone(UTC)
    except (ValueError, TypeError, LookupError, ArithmeticError, RecursionError):
        return ""
    # Google's agent removes the key when it expires. Proa only runs at boot, so sshd checks it.
    separator = " " if key.startswith(("ssh-", "ecdsa-", "sk-")) else ","
    return f'expiry-time="{end:%Y%m%d%H%M%S}Z"{separator}{key}' if end.timestamp() > now else ""
