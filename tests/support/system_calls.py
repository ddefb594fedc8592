"""Add the system calls that the machine's code needs and conda's Python lacks.

Machines have Debian's Python, but tests run their code with the host's, also in subprocesses. So
`./proa test` installs this file as the `sitecustomize` of its environment.
"""

import _signal
import os

_PIDFD_SEND_SIGNAL = 424  # the same numbers on all architectures
_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1


def _call(function, *arguments):
    import ctypes

    result = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _memfd_create(name, flags=_MFD_CLOEXEC):
    return _call("memfd_create", os.fsencode(name), flags)


def _pidfd_open(pid, flags=0):
    return _call("syscall", _PIDFD_OPEN, pid, flags)


def _pidfd_send_signal(descriptor, number):
    _call("syscall", _PIDFD_SEND_SIGNAL, descriptor, int(number), None, 0)


if os.uname().sysname == "Linux":
    vars(os).setdefault("memfd_create", _memfd_create)
    vars(os).setdefault("pidfd_open", _pidfd_open)
    vars(_signal).setdefault("pidfd_send_signal", _pidfd_send_signal)
