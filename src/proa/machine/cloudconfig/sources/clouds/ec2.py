"""Read EC2's metadata service, and compatible ones.

Format: docs.aws.amazon.com, "Instance metadata and user data". Version 2 needs a token from a PUT
request. If that is rejected, version 1 works without. The paths start with ``latest`` or, if the
service does not have that, with ``2009-04-04`` as on CoreOS.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Sequence
from typing import Any

from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources.client import Client
from proa.machine.cloudconfig.sources.reading import (
    MAX_KEYS,
    addresses,
    line,
)
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import FetchError

TOKEN_SECONDS = 600
"""Lifetime of a token in seconds, longer than all requests can take."""
KEY_TRIES = 10
"""More than for other values, because nobody can log in without the SSH keys."""

_NAMES = (
    *("hostname", "local-hostname", "local-ipv4", "public-ipv4", "ipv6", "instance-type"),
    *("ami-id", "placement/availability-zone", "placement/region"),
)


def fetch(client: Client, _machine: Machine) -> Source:
    raw, ssh_keys, user_data = read(client, "X-aws-ec2-metadata-token", _NAMES)
    zone = raw["placement"].get("availability-zone", "")
    metadata = Metadata(
        instance_id=raw["instance-id"],
        hostname=(raw.get("hostname") or raw.get("local-hostname", "")).partition(" ")[0],
        ssh_keys=ssh_keys,
        addresses=addresses(raw.get("local-ipv4"), raw.get("public-ipv4"), raw.get("ipv6")),
        cloud="ec2",
        # A zone is the region and one letter.
        region=raw["placement"].get("region") or zone.rstrip("abcdefghijklmnopqrstuvwxyz"),
        zone=zone,
        instance_type=raw.get("instance-type", ""),
        raw=raw,
    )
    return client.source(metadata, user_data)


def read(
    client: Client, token_header: str, names: Sequence[str]
) -> tuple[dict[str, Any], tuple[str, ...], bytes | None]:
    """Return the named values as a tree, the SSH keys and the user-data of a service like EC2's."""
    root, instance_id = client.until(lambda: _open(client, token_header))
    client.name = client.name.replace("service", f"service, IMDSv{2 if client.headers else 1}", 1)
    # Read the keys in parallel, so that a failure of user-data does not affect them.
    calls: list[Callable[[], Any]] = [
        lambda: client.user_data(f"{root}/user-data"),
        lambda: _keys(client, f"{root}/meta-data/public-keys/"),
        *(functools.partial(client.optional, f"{root}/meta-data/{name}") for name in names),
    ]
    user_data, ssh_keys, *values = client.in_parallel(*calls)
    raw: dict[str, Any] = {"instance-id": instance_id}
    for path, value in zip(names, values, strict=True):
        folder, _, name = path.rpartition("/")
        parent = raw.setdefault(folder, {}) if folder else raw
        if value:
            parent[name] = line(value)
    return raw, ssh_keys, user_data


def _open(client: Client, token_header: str) -> tuple[str, str]:
    """Get a token if the service has tokens. Return the start of all paths and the instance ID."""
    client.headers = {f"{token_header}-ttl-seconds": str(TOKEN_SECONDS)}
    no_token: FetchError | None = None
    try:
        token = client.once("/latest/api/token", "PUT").strip()
        if not re.fullmatch(rb"[ -~]{1,4096}", token):
            client.reject("/latest/api/token", "is not a token")
        client.headers = {token_header: token.decode()}
    except FetchError as error:
        if error.status is None and not error.temporary:
            raise  # the answer is invalid
        client.headers = {}
        no_token = error
    try:
        return _instance(client, "/latest")
    except FetchError as error:
        if error.status in (404, 410):
            return _instance(client, "/2009-04-04")
        if error.status in (401, 403) and no_token and no_token.temporary:
            raise no_token from None  # it requires a token, and will provide one later
        if error.status == 403:
            client.reject("", "is 403; enable the metadata service in the options of the instance")
        raise


def _instance(client: Client, root: str) -> tuple[str, str]:
    instance_id = line(client.once(f"{root}/meta-data/instance-id"))
    if not instance_id or " " in instance_id:
        client.reject(f"{root}/meta-data/instance-id", "is not an instance id")
    return root, instance_id


def _keys(client: Client, folder: str) -> tuple[str, ...]:
    """Return the file ``NAME/openssh-key`` for each line ``NAME=title`` or ``NAME/`` of a list."""

    def get(path: str) -> str:
        return (client.optional(folder + path, KEY_TRIES) or b"").decode("utf-8", "replace").strip()

    names = re.findall(r"(?am)^[ \t]*(\w[\w.:-]*)", get(""))[:MAX_KEYS]
    keys = client.in_parallel(*(functools.partial(get, f"{name}/openssh-key") for name in names))
    return tuple(dict.fromkeys(key for key in keys if key))
