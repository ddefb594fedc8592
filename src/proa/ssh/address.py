"""How ssh reaches a machine."""

from __future__ import annotations

import contextlib
import ipaddress
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass

from proa.wire.errors import ErrorKind, UserError


@dataclass(frozen=True, kw_only=True)
class Selector:
    """The machines of an update server that are in a group, and have all of some labels."""

    server: str
    """Its URL."""
    group: str = ""
    labels: tuple[str, ...] = ()
    """Each is ``KEY=VALUE``."""

    def __str__(self) -> str:
        group = [f"group {self.group}"] if self.group else []
        return " and ".join([*group, *(f"label {label}" for label in self.labels)])


@dataclass(frozen=True)
class Address:
    """How ssh reaches a machine."""

    name: str
    """What messages call it."""
    destination: str
    """``HOST`` or ``USER@HOST``."""
    options: tuple[str, ...] = ()
    is_test_machine: bool = False
    server: str = ""
    """The URL of the update server that knows it, or ""."""
    machine_id: str = ""
    """Its ID on that server. The machine that answers must have it."""
    hosts: tuple[str, ...] = ()
    """Its IP addresses according to that server. They are tried before its name."""
    selector: Selector | None = None
    """What has selected it, unless it was named."""

    def is_same_machine(self, other: Address) -> bool:
        has_same_id = bool(self.machine_id) and self.machine_id == other.machine_id
        return has_same_id or self.name == other.name

    def needs_lookup(self) -> bool:
        """Return whether this is a name for which ssh's settings have no address."""
        if self.is_test_machine:
            return False
        name = self.destination.rpartition("@")[2]
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(name)
            return False
        return ssh_settings(self.destination, self.options)["hostname"].lower() == name.lower()


def ssh_settings(destination: str, options: Sequence[str]) -> dict[str, str]:
    """Return the settings that ssh would use. It does not connect."""
    command = ["ssh", "-G", *options, "--", destination]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0 or destination.startswith("-"):
        reason = result.stderr.strip().partition("\n")[0]
        raise UserError(f"ssh rejects {destination!r}: {reason}", kind=ErrorKind.USAGE)
    return {
        key: value for key, _, value in (line.partition(" ") for line in result.stdout.splitlines())
    }
