"""Read the values that a Xen host provides in xenstore, below ``vm-data``.

Names: ``vm-data/user-data``, ``meta-data``, ``vendor-data`` and ``network-config`` as in NoCloud
(also without the hyphen), and ``vm-data/hostname``, which XenServer and Rackspace set. It is read
through the kernel's device with the protocol of xen/include/public/io/xs_wire.h, or by the program
``xenstore-read``.
"""

from __future__ import annotations

import os
import select
import struct
from collections.abc import Callable

from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import nocloud
from proa.machine.cloudconfig.sources.reading import line
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import CommandFailed
from proa.wire.record import replace

Get = Callable[[str], bytes | None]

WAIT = 5.0
"""Seconds to wait for an answer."""

_HEADER = struct.Struct("=IIII")  # type, request, transaction, length of what follows
_READ = 2
_ERROR = 16
_MAX_PAYLOAD = 4096  # XENSTORE_PAYLOAD_MAX


def xenstore(name: str, device: str, machine: Machine) -> Source | None:
    if not device:
        return from_values(name, lambda path: _by_program(path, machine))
    descriptor = os.open(machine.root / device.lstrip("/"), os.O_RDWR | os.O_CLOEXEC)
    try:
        return from_values(name, lambda path: read(descriptor, path))
    finally:
        os.close(descriptor)


def from_values(name: str, get: Get) -> Source | None:
    """Return the source, or ``None`` if there are no known values."""

    def get_file(name: str) -> bytes | None:
        return get(f"vm-data/{name}") or get(f"vm-data/{name.replace('-', '')}") or None

    source = nocloud.read(name, get_file, [])
    hostname = line(get("vm-data/hostname"))
    if hostname and not source.metadata.hostname:
        source = replace(source, metadata=replace(source.metadata, hostname=hostname))
    has_content = source.user_data or source.vendor_data or source.problems
    return source if has_content or source.metadata != Metadata() else None


def read(descriptor: int, path: str) -> bytes | None:
    """Return the value at ``path`` or ``None``; raise ``OSError`` for an invalid answer."""
    payload = path.encode() + b"\0"
    os.write(descriptor, _HEADER.pack(_READ, 0, 0, len(payload)) + payload)
    kind, _, _, length = _HEADER.unpack(_exactly(descriptor, _HEADER.size))
    if length > _MAX_PAYLOAD:
        raise OSError("xenstore: the answer is longer than its protocol allows")
    value = _exactly(descriptor, length)
    if kind == _ERROR:
        return None
    if kind != _READ:
        raise OSError("xenstore: unexpected type of answer")
    return value


def _exactly(descriptor: int, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not select.select((descriptor,), (), (), WAIT)[0]:
            raise TimeoutError(f"xenstore: no answer in {WAIT:.0f} s")
        chunk = os.read(descriptor, size - len(data))
        if not chunk:
            raise OSError("xenstore: the answer ends early")
        data += chunk
    return data


def _by_program(path: str, machine: Machine) -> bytes | None:
    try:
        code, value = machine.ask(("xenstore-read", path), b"")
    except CommandFailed:
        return None
    return None if code else value.encode()
