"""Try a new cloud-config with /usr/lib/proa/own-config, and keep or undo it."""

from __future__ import annotations

import hashlib
import json
import subprocess
import tempfile

from proa.machine.system import CONFIG_TRIAL, disk, file_locks
from proa.machine.system.machine import System
from proa.machine.tasks import check_replaces
from proa.machine.tasks.upload import Upload
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import EndTrial, TryCloudConfig

SEED = "/var/lib/proa/seed"

# In a unit, so that a lost connection does not end it.
_TRY = ("systemd-run", "--quiet", "--pipe", "--collect", "--unit=proa-own-config")
_PROGRAM = "/usr/lib/proa/own-config"


def digest(system: System) -> str:
    """Return the sha256 of the machine's document, or "" while a trial may still undo it."""
    if system.path(CONFIG_TRIAL).exists():
        return ""
    return hashlib.sha256(disk.read(system.path(f"{SEED}/user-data")) or b"").hexdigest()


def try_document(system: System, task: TryCloudConfig, upload: Upload) -> str:
    """Apply the uploaded document. Return why it was undone, or "" if it is on trial."""
    try:
        lock = file_locks.acquire(system.run_dir / "fleet-config.lock", timeout=0)
    except BlockingIOError:
        message = "another command is changing the cloud-config"
        hint = "wait for it, get its changes with git, and repeat this command"
        raise UserError(message, hint=hint, kind=ErrorKind.WRONG_STATE) from None
    with lock, tempfile.TemporaryFile(dir=system.run_dir) as document:
        upload.copy_to(document)
        document.seek(0)
        check_replaces("the cloud-config", digest(system), task.replaces)
        result = subprocess.run([*_TRY, _PROGRAM], stdin=document, capture_output=True, check=False)
    if result.returncode != 0:
        reason = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise UserError(f"cannot try the cloud-config: {reason}")
    outcome = json.loads(result.stdout.splitlines()[-1])
    return "" if outcome["good"] else outcome["reason"] or "the machine is no longer healthy"


def end_trial(system: System, task: EndTrial) -> None:
    """Keep or undo the document. Keeping fails if the trial's time has run out."""
    system.output("proactl", "config", "confirm" if task.keep else "revert")
