"""Run programs as the users whose services run without a login."""

from __future__ import annotations

from collections.abc import Sequence

from proa.machine.system.disk import listing
from proa.machine.system.machine import UNCONFINED, System
from proa.wire.record import dataclass

_LINGER = "/var/lib/systemd/linger"
# Without its ID, Podman moves containers out of the unit, so that they keep running after it.
_OPTIONS = ("--property=LogLevelMax=notice", "--property=UnsetEnvironment=INVOCATION_ID")


@dataclass(frozen=True)
class User:
    """An account with lingering: see loginctl(1)."""

    name: str
    uid: int
    gid: int
    home: str

    @property
    def manager(self) -> str:
        """The unit that runs the user's services."""
        return f"user@{self.uid}.service"


def users(system: System) -> list[User]:
    """Return the lingering users."""
    names = {path.name for path in listing(system.path(_LINGER))}
    rows = (line.split(":") for line in system.text("/etc/passwd").splitlines()) if names else ()
    return [User(row[0], int(row[2]), int(row[3]), row[5]) for row in rows if row[0] in names]


def unconfined(command: Sequence[str], user: User | None = None) -> list[str]:
    """Return a command that runs outside the sandbox of our unit, as ``user`` or as root."""
    switch = ["env", "HOME=/root"]
    if user is not None:
        # Not with options of systemd-run: during a shutdown, the command runs without a unit.
        switch = ["setpriv", f"--reuid={user.uid}", f"--regid={user.gid}", "--init-groups"]
        switch += ["--reset-env", "env", "--chdir=/", f"XDG_RUNTIME_DIR=/run/user/{user.uid}"]
    return [*UNCONFINED, *_OPTIONS, "--expand-environment=no", "--", *switch, *command]
