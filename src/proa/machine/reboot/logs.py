"""Buffer the output of containers while Docker and containerd do not read it.

A container blocks when its pipe is full. Larger pipes use memory only as they fill.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path

from proa.machine.system import kubernetes
from proa.machine.system.machine import System

_PODS = f"{kubernetes.CONTAINERD_STATE}/io.containerd.grpc.v1.cri/containers"

_NORMAL = 64 << 10
_LARGEST = 8 << 20
# Half of fs.pipe-user-pages-soft. Above that limit, root's containers would get tiny new pipes.
_TOTAL = 32 << 20


def enlarge(system: System) -> None:
    pipes = _pipes(system)
    _resize(pipes, size_for(len(pipes)))


def shrink(system: System) -> None:
    _resize(_pipes(system), _NORMAL)


def size_for(pipes: int) -> int:
    """Return the bytes for each pipe: a power of two, because the kernel would round up."""
    size = _LARGEST
    while size > _NORMAL and size * pipes > _TOTAL:
        size //= 2
    return size


def _pipes(system: System) -> list[Path]:
    return [
        *system.path("/run/docker/containerd").glob("*/*-std[oe]*"),
        *system.path(_PODS).glob("*/io/*/*-std[oe]*"),
    ]


def _resize(pipes: list[Path], size: int) -> None:
    for path in pipes:
        with contextlib.suppress(OSError):  # the container has ended, or the pipe holds more
            pipe = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            try:
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, size)
            finally:
                os.close(pipe)
