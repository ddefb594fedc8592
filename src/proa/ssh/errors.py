"""Why a machine cannot be used over SSH. Only this module reads ssh's messages."""

from __future__ import annotations

from proa.wire.errors import UserError


class Unreachable(UserError):
    """ssh could not log in, or has lost its connection."""


class LoginRejected(Unreachable):
    """An SSH server answers, but does not accept the user or the keys."""


class HostKeyRejected(Unreachable):
    """An SSH server answers, but not with a host key that this computer trusts."""


class Lost(Unreachable):
    """The connection has ended before the machine has reported the result of a task."""


class Interrupted(UserError):
    """The owner has pressed Ctrl-C before the machine has reported the result of a task."""


class TooOld(UserError):
    """The machine's release lacks the program for a task."""


def of_login(printed: str) -> type[Unreachable]:
    """Return the error for what ssh has printed. Its exit status is the same for all."""
    if "ssh: connect to host" in printed:  # also if a firewall has denied it
        return Unreachable
    # A server disconnects before it denies anything if the agent offers more than six keys.
    if "denied" in printed or "Too many authentication failures" in printed:
        return LoginRejected
    if "Host key verification failed" in printed:
        return HostKeyRejected
    return Unreachable
