"""Sign requests to the update server with this machine's key. ``wire.report`` has the format.

The first line of the key's PEM file has the public key, and the ID of the machine that owns it.
"""

from __future__ import annotations

import base64
import contextlib
from contextlib import AbstractContextManager

from proa.machine.system import CommandFailed, etcd_settings, file_locks
from proa.machine.system.disk import Files
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.system.openssl import openssl
from proa.machine.update import ENROL_TOKEN, REPORT_KEY

_MACHINE_ID = "/etc/machine-id"
_UNSAVED_KEY = "/run/proa/report.key"
# The last number is in memory. The disk has a higher one, with which the next boot continues.
_LAST = "/run/proa/report.number"
_RESERVED = "/var/lib/proa/update/report.number"
_RESERVE = 10_000
"""How many numbers one write to the disk reserves."""
_LONGEST_JUMP = 10**9
"""The server's last number is not signed, so a forged one must not use up all numbers."""
_TURN_SECONDS = 10


def public_key(system: System) -> str:
    """Return this machine's public key, or "" before its first request."""
    return _public_key_in(system, REPORT_KEY) or _public_key_in(system, _UNSAVED_KEY)


def turn(system: System) -> AbstractContextManager[object]:
    """Wait briefly for the requests of other programs, so that numbers arrive in order."""
    try:
        return file_locks.acquire(system.run_dir / "request.lock", timeout=_TURN_SECONDS)
    except BlockingIOError:
        return contextlib.nullcontext()


def header(system: System, body: bytes, *, enrol: bool, seen: str = "") -> str:
    """Return the header that signs a request. With ``enrol``, it has the machine's proofs.

    ``seen`` is the last number that the server has accepted, if it has rejected a request.
    """
    from proa.wire import report  # `proactl status` needs only the public key

    try:
        with file_locks.acquire(system.run_dir / "report.lock"):
            path = REPORT_KEY if _public_key_in(system, REPORT_KEY) else _create(system)
            key = _public_key_in(system, path)
            number = _next_number(system, _number(seen))
            options = ("-rawin", "-in", "/dev/stdin", "-inkey", str(system.path(path)))
            signature = openssl("pkeyutl", "-sign", *options, stdin=report.message(number, body))
    except (MachineError, CommandFailed) as error:
        hint = f"if {REPORT_KEY} is damaged, delete it; the machine must then enrol again"
        raise MachineError(Code.UNEXPECTED, f"cannot sign the request: {error}", hint) from None
    proofs = (_token_proof(system, key), _cluster_proof(system, key)) if enrol else ()
    return report.dump(report.Signed(key, number, *proofs), signature)


def _public_key_in(system: System, path: str) -> str:
    """Return the public key in a file, unless it belongs to the original of a copied disk."""
    key, _, owner = system.text(path).partition("\n")[0].partition(" ")
    return key if len(key) == 44 and owner == system.text(_MACHINE_ID) else ""


def _create(system: System) -> str:
    """Make a key and return its path. While the disk is full, it stays in memory."""
    if not _public_key_in(system, _UNSAVED_KEY):
        private = openssl("genpkey", "-algorithm", "ed25519")
        public = openssl("pkey", "-pubout", "-outform", "DER", stdin=private)[-32:]
        first = f"{base64.b64encode(public).decode()} {system.text(_MACHINE_ID)}\n"
        Files().replace(system.path(_UNSAVED_KEY), first + private.decode(), 0o600)
    if not _save(system, REPORT_KEY, system.path(_UNSAVED_KEY).read_text()):
        return _UNSAVED_KEY
    system.path(_UNSAVED_KEY).unlink()
    return REPORT_KEY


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


def _token_proof(system: System, key: str) -> str:
    from proa.wire import report

    token = system.text(ENROL_TOKEN).strip()
    is_valid = report.TOKEN.fullmatch(token)
    return report.token_proof(token, system.text(_MACHINE_ID), key) if is_valid else ""


def _cluster_proof(system: System, key: str) -> str:
    """Return the signature of the key with which this machine has joined a cluster, or ""."""
    from proa.wire import report

    path = system.path(etcd_settings.KEY)
    claim = report.claim(system.text(_MACHINE_ID), key)
    with contextlib.suppress(MachineError, OSError):
        if path.exists():
            return openssl("dgst", "-sha256", "-sign", str(path), stdin=claim).hex()
    return ""
