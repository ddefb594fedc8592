"""Encrypt the configurations of groups for the machines of the cluster (decision 40).

Each machine publishes its certificate in ``/proa/known/NAME``. Any local user can write there too,
so only certificates of the cluster's authority count, and nothing in etcd makes a machine decrypt a
version for others to read.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
import tempfile
import zlib
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from proa.machine.cluster import joining
from proa.machine.cluster.etcd import Etcd, KeyValue
from proa.machine.cluster.members import KNOWN
from proa.machine.system import programs
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.etcd_settings import AUTHORITY, CERTIFICATE, KEY
from proa.machine.system.machine import System, running
from proa.machine.system.openssl import openssl
from proa.wire.text import printable
from proa.wire.version import VersionError, parse

_SINCE = f"{joining.DIRECTORY}/encryption-since"
"""The first version on this machine that could read encrypted configurations."""
_USED = f"{joining.DIRECTORY}/encryption-used"
_ONE_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[\w+/=\n]+-----END CERTIFICATE-----\n")
_MAX_BYTES = 32 << 20


@dataclass(frozen=True)
class Reader:
    """A machine that can decrypt. ``key`` names its key, which outlives its certificates.

    It is ``ready`` unless a rollback would start a release that cannot.
    """

    key: str
    certificate: str
    ready: bool


def own_reader(system: System, *, ready: bool) -> Reader:
    """Return this machine."""
    certificate = system.path(CERTIFICATE).read_text()
    return Reader(_key_of(certificate), certificate, ready)


@functools.lru_cache(maxsize=1)
def _key_of(certificate: str) -> str:
    key = openssl("x509", "-noout", "-pubkey", stdin=certificate.encode())
    return hashlib.sha256(key).hexdigest()[:16]


def is_ready(system: System, installed: Iterable[str]) -> bool:
    """Return whether all ``installed`` versions can decrypt, and record that this one can."""
    if not system.path(_SINCE).exists():
        system.files.replace(system.path(_SINCE), str(running(system).version))
    try:
        return all(parse(version) >= parse(system.text(_SINCE)) for version in installed)
    except VersionError:
        return False


async def readers(etcd: Etcd) -> tuple[dict[str, Reader | None], int]:
    """Return all machines that have joined, and the revision. Older releases are no readers."""
    entries, revision = await etcd.entries(KNOWN)
    by_name = {printable(key.removeprefix(KNOWN)): _reader(entry) for key, entry in entries.items()}
    return by_name, revision


def _reader(entry: KeyValue) -> Reader | None:
    document = entry.document
    key = document.get("key")
    certificate = document.get("certificate")
    if isinstance(key, str) and isinstance(certificate, str):
        return Reader(key[:16], certificate, document.get("ready") is True)
    return None


def not_ready(known_readers: Mapping[str, Reader | None], others: Iterable[str]) -> list[str]:
    """Return the machines that need versions without encryption, now or after a rollback."""
    return sorted(
        name
        for name in {*known_readers, *others}
        if not (reader := known_readers.get(name)) or not reader.ready
    )


def is_encrypted(stored: str) -> bool:
    return stored.startswith("{")


def is_for(stored: str, *machines: Reader) -> bool:
    """Return whether machines can read what :func:`encrypt` has returned."""
    keys = KeyValue(stored, 0, 0).document.get("for")
    return isinstance(keys, list) and all(reader.key in keys for reader in machines)


def is_readable(system: System, stored: str) -> bool:
    """Return whether a version is plain, or was encrypted for this machine."""
    return not is_encrypted(stored) or is_for(stored, own_reader(system, ready=True))


def was_used(system: System) -> bool:
    """Return whether this machine has ever written or read an encrypted version."""
    return system.path(_USED).exists()


def encrypt(system: System, text: str, others: Collection[Reader]) -> str:
    """Encrypt a version for this machine and the others."""
    stored = seal(system, text, others)
    system.path(_USED).touch()
    return stored


def seal(system: System, text: str, others: Collection[Reader]) -> str:
    """Encrypt any text for this machine and the others."""
    everyone = {own_reader(system, ready=True), *others}
    with tempfile.TemporaryDirectory() as directory:
        recipients = _verified(system, everyone, Path(directory))
        # With -keyid, a machine can still decrypt after it has renewed its certificate.
        options = ("-encrypt", "-binary", "-aes-256-gcm", "-keyid", "-outform", "DER")
        data = openssl("cms", *options, *recipients, stdin=zlib.compress(text.encode()))
    keys = sorted({reader.key for reader in everyone})
    return json.dumps({"for": keys, "data": b64encode(data).decode()})


def is_one_certificate(text: str) -> bool:
    return _ONE_CERTIFICATE.fullmatch(text) is not None


def _verified(system: System, everyone: Iterable[Reader], directory: Path) -> Iterator[str]:
    """Yield a file for each certificate that the cluster's authority has issued."""
    paths = []
    for number, certificate in enumerate({reader.certificate for reader in everyone}):
        if is_one_certificate(certificate):
            paths.append(path := directory / f"{number}.pem")
            path.write_text(certificate)
    authority = ("-CAfile", str(system.path(AUTHORITY)), "-no-CApath", "-no-CAstore")
    command = ["openssl", "verify", *authority, "-no_check_time", *map(str, paths)]
    lines = programs.run(command, output="stdout", timeout=60)[1].splitlines()
    yield from (str(path) for path in paths if f"{path}: OK".encode() in lines)


def decrypt(system: System, stored: str) -> str:
    """Return what :func:`encrypt` has got, or raise :class:`MachineError`."""
    text = unseal(system, stored)
    if not was_used(system):
        system.path(_USED).touch()
    return text


def unseal(system: System, stored: str) -> str:
    """Return what :func:`seal` has got, or raise :class:`MachineError`."""
    own = ("-recip", str(system.path(CERTIFICATE)), "-inkey", str(system.path(KEY)))
    try:
        data = b64decode(str(KeyValue(stored, 0, 0).document.get("data")))
        packed = openssl("cms", "-decrypt", "-binary", "-inform", "DER", *own, stdin=data)
        return zlib.decompressobj().decompress(packed, _MAX_BYTES).decode()
    except (ValueError, zlib.error):
        raise MachineError(Code.UNEXPECTED, "the encrypted version is damaged") from None
