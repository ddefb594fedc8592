"""The functions that make changes on the machine, one for each class in ``changes``.

This module has what a change needs to know about earlier boots and changes, and its result.

``run`` passes each change to ``dispatch``. ``storage`` decides what a document may do to data
disks, and ``updated`` what a boot holds back after an update.
"""

from __future__ import annotations

import errno

from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.machine import Status
from proa.machine.system import FIREWALL_LISTS, PROXY_CONF, FetchError
from proa.machine.system.files import NoSpace
from proa.wire.record import dataclass, field

_READERS = {
    "system": "systemd",
    "network": "networkd",
    **dict.fromkeys(("timesyncd.conf", "timesyncd.conf.d"), "timesyncd"),
    **dict.fromkeys(("resolved.conf", "resolved.conf.d"), "resolved"),
}
"""Which service reads a file or directory in /etc/systemd and /run/systemd."""
_EXTENSIONS = ("/etc/extensions/", "/run/extensions/", "/var/lib/extensions/", "/opt/extensions/")

CLAIM = "claim:"
"""In the record, the start of "claim:IDENTITY@DOCUMENT": an added document has that setting."""


@dataclass
class Context:
    """``same``: the last boot had the same change. ``ours``: an earlier boot applied it."""

    same: bool = False
    ours: bool = False
    document: str = ""
    """The name of an added document, for a change that it makes separately (``added.py``)."""
    record: dict[str, str] = field(default_factory=dict)
    """What the next boot will remember."""
    written: set[str] = field(default_factory=set)
    """The files that this boot has written so far."""
    stale: set[str] = field(default_factory=set)
    """The services that have not read them yet."""
    formatted: set[str] = field(default_factory=set)
    """The UUIDs of the file systems that this boot has created so far."""

    def wrote(self, path: str) -> None:
        self.written.add(path)
        folder = "/".join(path.split("/")[:3])
        name = "".join(path.split("/")[3:4])
        if path == PROXY_CONF:
            self.stale.add("proxy")
        if path.startswith(f"{FIREWALL_LISTS}/"):
            self.stale.add("firewall")
        if path.startswith(_EXTENSIONS):
            self.stale.add("extensions")
        if folder == "/etc/ssh":
            self.stale.add("sshd")
        if folder in ("/etc/systemd", "/run/systemd") and name in _READERS:
            self.stale.add(_READERS[name])
            if path.endswith(".link"):
                self.stale.add("udev")


@dataclass(frozen=True)
class Result:
    what: str
    status: Status
    note: str = ""
    temporary: bool = False
    """The change has failed because of an outage or a full disk, and may work later."""


def failure(what: str, error: Exception) -> Result:
    """Return the result of a change that has raised an exception."""
    if isinstance(error, FetchError):
        temporary = error.temporary
    elif isinstance(error, OSError):
        temporary = error.errno == errno.ENOSPC
    else:
        temporary = isinstance(error, NoSpace)
    return Result(what, "failed", printable(str(error), 300), temporary)


@dataclass
class Outcome:
    results: list[Result] = field(default_factory=list)
    remembered: dict[str, str] = field(default_factory=dict)
    """identity → fingerprint, for the next boot."""

    @property
    def failed(self) -> bool:
        return any(result.status == "failed" for result in self.results)
