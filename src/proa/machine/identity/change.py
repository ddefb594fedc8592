"""Give this machine a new identity, or its previous one. The machine must reboot afterwards.

Nothing is deleted: the files of an identity are renamed to ``NAME.of-MACHINEID``. A change is
recorded before it begins, and the next boot completes it after a power cut.
"""

from __future__ import annotations

import hmac
import uuid
from pathlib import Path

from proa.machine.identity import decide, evidence, identity_files, suspected_copy
from proa.machine.identity.evidence import Evidence, Record
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.update.state import Store

MACHINE_ID = "/etc/machine-id"

_CREDENTIAL_SECRET = "/var/lib/systemd/credential.secret"  # noqa: S105 (a path)
# systemd's application ID for this file (src/shared/creds-util.c).
_CREDENTIALS = bytes.fromhex("d3acecba0dad4cdfb8c9381528936c58")


def renew(system: System) -> None:
    """Become a new machine, or complete an interrupted change."""
    record = evidence.load(system.root) or Record(Evidence())
    _become(system, record, uuid.uuid4().hex)


def restore(system: System) -> None:
    """Undo the last change, or raise :class:`MachineError` if there was none."""
    record = evidence.load(system.root)
    if record is None or not record.previous:
        raise MachineError(Code.NOTHING_TO_GO_BACK_TO, "this machine has had no other identity")
    _become(system, record, record.previous)


def set_aside(system: System, machine_id: str) -> list[Path]:
    """Return the files of an earlier identity."""
    paths = (*identity_files.paths(system), *identity_files.host_keys(system))
    return [_aside(path, machine_id) for path in paths if _aside(path, machine_id).exists()]


def _become(system: System, record: Record, machine_id: str) -> None:
    if not record.becoming:
        record = Record(record.evidence, previous=system.text(MACHINE_ID), becoming=machine_id)
        evidence.save(system.root, record)
    system.output("systemctl", "stop", *suspected_copy.hold(system))
    if system.text(MACHINE_ID) != record.becoming:
        # Cloud-config handles the host keys of a new instance, as the owner has configured it.
        keys = (
            []
            if decide.INSTANCE in suspected_copy.changes(system)
            else identity_files.host_keys(system)
        )
        for path in (*identity_files.paths(system), *keys):
            if path.exists() and not _aside(path, record.previous).exists():
                system.files.move(path, _aside(path, record.previous))
        # The original sends these reports.
        Store(system).update(events=(), outcome=None, trust="")
        system.files.replace(system.path(MACHINE_ID), f"{record.becoming}\n".encode(), 0o444)
    _keep_credentials(system, record.becoming)
    for path in set_aside(system, record.becoming):
        system.files.move(path, path.with_suffix(""))
    evidence.save(
        system.root, Record(suspected_copy.current_evidence(system), previous=record.previous)
    )


def _aside(path: Path, machine_id: str) -> Path:
    return path.with_name(f"{path.name}.of-{machine_id}")


def _keep_credentials(system: System, machine_id: str) -> None:
    """Keep encrypted credentials readable: systemd deletes a secret of another machine ID."""
    path = system.path(_CREDENTIAL_SECRET)
    if path.exists():
        # As sd_id128_get_machine_app_specific(3) computes it.
        digest = hmac.digest(bytes.fromhex(machine_id), _CREDENTIALS, "sha256")
        owner = uuid.UUID(bytes=digest[:16], version=4).bytes
        system.files.replace(path, owner + path.read_bytes()[16:], 0o400)
