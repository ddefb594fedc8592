"""Files, directories and links, and settings that are files."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from proa.machine.cloudconfig.changes.base import BaseChange, FileChange, Stage
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.values import digest, shown_url
from proa.wire.record import dataclass, field

if TYPE_CHECKING:  # few boots download a file
    from proa.machine.cloudconfig.document.resource import Resource

UPDATE_CONF = "/etc/coreos/update.conf"
ENVIRONMENT = "/etc/environment"
SUDOERS = "/etc/sudoers.d/90-proa-cloud-config"
SSHD = "/etc/ssh/sshd_config.d/05-proa-cloud-config.conf"
"""sshd uses the first value that it reads: this file comes before the image's ~proa.conf."""
CLUSTER_CONF = "/etc/proa/cluster.conf"
TIME_SERVERS = "/etc/systemd/timesyncd.conf.d/50-cloud-config.conf"
DNS_SERVERS = "/etc/systemd/resolved.conf.d/50-cloud-config.conf"
_LOCKSMITH = "/run/systemd/system/locksmithd.service.d/20-cloudinit.conf"
SHARED_FILES = (SUDOERS, SSHD, TIME_SERVERS, DNS_SERVERS, _LOCKSMITH)
"""Files with the settings of all documents (``apply/sections.py``)."""
GROUP_DOCUMENT = "file-group"
"""The name of the group's configuration among the documents of a machine."""
_TITLES = {
    SUDOERS: "sudo rules",
    SSHD: "sshd settings",
    UPDATE_CONF: "update settings",
    CLUSTER_CONF: "cluster settings",
    ENVIRONMENT: "environment",
}


@dataclass(frozen=True)
class WriteFile(FileChange):
    """Write a file, or append to it.

    A ``mode`` or ``owner`` of ``None`` keeps that of the file that is appended to. The content
    comes from ``source`` if there is one; ``content`` is then the fallback if the download fails.
    """

    content: bytes = field(repr=False, default=b"")
    mode: int | None = 0o644
    owner: str | None = "root:root"
    defer: bool = False
    append: bool = False
    overwrite: bool = True
    """Whether a file with other content, that no earlier boot wrote, may be replaced."""
    source: Resource | None = None
    check: tuple[str, ...] = ()
    """For sudo rules: the program that must accept them on its standard input."""
    root_parents: bool = field(default=False, compare=False)
    """New directories above it belong to root, as with Ignition."""

    def describe(self) -> str:
        if self.path in _TITLES:
            return _TITLES[self.path]
        action = "append to" if self.append and self.content else "file"
        origin = f" from {shown_url(self.source.url)}" if self.source else ""
        return f"{action} {printable(self.path, 200)}{origin}"

    @property
    def identity(self) -> str:
        if self.append:  # a file may be appended to more than once
            origin = self.source.url.encode() if self.source else self.content
            return f"append:{self.path}:{digest(origin)[:16]}"
        if self.source:
            return f"fetch:{self.path}"
        return f"{'deferred' if self.defer else 'file'}:{self.path}"

    @property
    def stage(self) -> Stage:
        return "final" if self.defer else "network" if self.source else "local"

    @property
    def has_password(self) -> bool:
        return self.source is not None and (bool(self.source.headers) or "@" in self.source.url)


@dataclass(frozen=True)
class RemoveFile(FileChange):
    """Remove a file that an earlier document asked for."""

    def describe(self) -> str:
        return f"remove {_TITLES.get(self.path) or printable(self.path, 200)}"

    @property
    def identity(self) -> str:
        return f"file:{self.path}"


@dataclass(frozen=True)
class SetVariables(FileChange):
    """Set ``KEY=value`` lines of a file and leave its other lines as they are."""

    variables: tuple[tuple[str, str], ...]

    def describe(self) -> str:
        names = ", ".join(name for name, _ in self.variables)
        return f"{_TITLES.get(self.path, self.path)} {names}"

    @property
    def identity(self) -> str:
        return f"variables:{self.path}"


@dataclass(frozen=True)
class Directory(BaseChange):
    path: str
    mode: int | None = None
    owner: str | None = None
    overwrite: bool = False
    """Whether it may replace a file or link. An existing directory is never emptied."""
    formerly = ("MakeDirectory", "directory")
    reversible = False

    def describe(self) -> str:
        return f"directory {printable(self.path, 200)}"

    @property
    def identity(self) -> str:
        return f"directory:{self.path}"


@dataclass(frozen=True)
class Link(FileChange):
    target: str
    hard: bool = False
    owner: str | None = None
    overwrite: bool = False
    formerly = ("MakeLink", "link")

    def describe(self) -> str:
        if self.path == "/etc/localtime":
            return f"time zone {printable(self.target.partition('zoneinfo/')[2])}"
        return f"link {printable(self.path, 200)}"

    @property
    def identity(self) -> str:
        return f"link:{self.path}"


@dataclass(frozen=True)
class SetHostname(BaseChange):
    name: str
    identity = "hostname"
    paths = ("/etc/hostname",)

    def describe(self) -> str:
        return f"hostname {self.name}"


@dataclass(frozen=True)
class SetHosts(BaseChange):
    """Write /etc/hosts. An empty name stands for the machine's current hostname."""

    form: Literal["localhost", "template"]
    name: str
    fqdn: str
    identity = "hosts"
    paths = ("/etc/hosts", "/etc/hostname")

    def describe(self) -> str:
        return "file /etc/hosts"


@dataclass(frozen=True)
class Trust(BaseChange):
    """Certificates (PEM) to trust in addition to those of the release, or instead of them."""

    trusted: tuple[str, ...] = ()
    remove_defaults: bool = False
    identity = "ca_certs"
    formerly = ("TrustCertificates", "trust")
    paths = ("/etc/ca-certificates/cloud-config.pem",)

    def describe(self) -> str:
        alone = ", and no others" if self.remove_defaults else ""
        return f"trusted certificates ({len(self.trusted)}{alone})"
