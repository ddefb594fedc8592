"""Sign requests to the update server with this machine's key. ``wire.report`` has the format.

Only :func:`headers` loads ``cryptography``, which is large: call it in a child process.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field

from proa.machine.system.disk import Files
from proa.machine.system.machine import System
from proa.machine.update import ENROL_TOKEN, REPORT_KEY

_UNSAVED_KEY = "/run/proa/report.key"
# The last number is in memory. The disk has a higher one, with which the next boot continues.
_LAST, _RESERVED = "/run/proa/report.number", "/var/lib/proa/update/report.number"
_RESERVE = 10_000
_LONGEST_JUMP = 10**9
"""The server's last number is not signed, so a forged one must not use up all numbers."""
_TURN_SECONDS = 10


@dataclass(frozen=True)
class _Key:
    machine_id: str
    public: str
    private: str = field(repr=False)


def public_key(system: System) -> str:
    """Return this machine's public key, or "" before its first request."""
    key = _load(system, REPORT_KEY) or _load(system, _UNSAVED_KEY)
    return key.public if key else ""


@contextlib.contextmanager
def turn(system: System) -> Iterator[None]:
    """Wait briefly for the requests of other programs, so that numbers arrive in order."""
    system.run_dir.mkdir(parents=True, exist_ok=True)
    with (system.run_dir / "request.lock").open("w") as lock:
        for _ in range(_TURN_SECONDS * 20):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(0.05)
        yield


def headers(
    system: System, body: bytes, *, enrol: bool, conflict: Mapping[str, str]
) -> dict[str, str]:
    """Return the headers that sign a request. With ``enrol``, they have the machine's proofs.

    ``conflict`` has the headers with which the server has rejected the last number.
    """
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from proa.wire import report

    system.run_dir.mkdir(parents=True, exist_ok=True)
    with (system.run_dir / "report.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        key = _load(system, REPORT_KEY) or _create(system)
        number = _next_number(system, _number(conflict.get(report.LAST_NUMBER.lower(), "")))
    token, cluster = "", ""
    if enrol:
        if report.TOKEN.fullmatch(secret := system.text(ENROL_TOKEN).strip()):
            token = report.token_proof(secret, key.machine_id, key.public)
        cluster = _cluster_proof(system, report.claim(key.machine_id, key.public))
    private = Ed25519PrivateKey.from_private_bytes(bytes.fromhex(key.private))
    return {report.HEADER: report.sign(private, number, body, token=token, cluster=cluster)}


def _load(system: System, path: str) -> _Key | None:
    """Return a key, unless it is damaged or belongs to the machine that this one is a copy of."""
    try:
        key = _Key(**json.loads(system.text(path)))
        is_valid = len(bytes.fromhex(key.private)) == 32
    except (ValueError, TypeError):
        return None
    return key if is_valid and key.machine_id == system.text("/etc/machine-id") else None


def _create(system: System) -> _Key:
    """Make a key and save it. While the disk is full, it stays in memory."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from proa.wire import report

    private, machine_id = Ed25519PrivateKey.generate(), system.text("/etc/machine-id")
    new = _Key(machine_id, report.public_key(private), private.private_bytes_raw().hex())
    key = _load(system, _UNSAVED_KEY) or new
    if _save(system, REPORT_KEY, json.dumps(asdict(key))):
        system.path(_UNSAVED_KEY).unlink(missing_ok=True)
    else:
        Files().replace(system.path(_UNSAVED_KEY), json.dumps(asdict(key)), 0o600)
    return key


def _next_number(system: System, seen: int) -> int:
    """Return a number above all earlier ones, and above the one that the server has ``seen``."""
    reserved = _number(system.text(_RESERVED))
    last = _number(system.text(_LAST)) or reserved
    number = max(last, min(seen, last + _LONGEST_JUMP)) + 1
    if number > reserved:
        _save(system, _RESERVED, str(number + _RESERVE))  # or the server corrects the next boot
    with contextlib.suppress(OSError):
        Files().replace(system.path(_LAST), str(number), 0o600)
    return number


def _number(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 18 else 0


def _save(system: System, path: str, text: str) -> bool:
    try:
        system.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        system.files.replace(system.path(path), text, 0o600)
    except OSError:
        return False
    return True


def _cluster_proof(system: System, claim: bytes) -> str:
    """Return the signature of the key with which this machine has joined a cluster, or ""."""
    from proa.machine.system.etcd_settings import KEY

    pem = system.text(KEY)
    if not pem:
        return ""
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    with contextlib.suppress(ValueError, TypeError):
        key = serialization.load_pem_private_key(pem.encode(), None)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return key.sign(claim, ec.ECDSA(hashes.SHA256())).hex()
    return ""
