"""Replace a machine's cloud-config. It is kept only if the machine works and admits the owner."""

from __future__ import annotations

import contextlib
import hashlib
import json

from proa.fleet import access
from proa.fleet.directory import Fleet
from proa.machine.cloudconfig import seed
from proa.machine.system import CONFIG_TRIAL
from proa.ssh.connection import Remote, Unreachable
from proa.wire.errors import UserError
from proa.wire.text import printable

# In a unit, so that a lost connection does not end it. It never gets half a document.
_TRY = """
umask 077
file=$(mktemp -p /run)
cat > "$file"
exec < "$file"
size=$(stat -c %s "$file")
rm "$file"
[ "$size" = {size} ] && systemd-run --quiet --pipe --collect -u proa-own-config \\
    /usr/lib/proa/own-config
"""
_SECONDS = 7200


def is_current(remote: Remote, document: bytes) -> bool:
    """Return whether a machine has this document. While a trial is open, that may not last."""
    found = remote.run(f"[ -e {CONFIG_TRIAL} ] || sha256sum < /{seed.DIRECTORY}/user-data")
    return found.startswith(hashlib.sha256(document).hexdigest())


def replace(fleet: Fleet, name: str, remote: Remote, document: bytes) -> str:
    """Try a document on a machine. Return why the machine has undone it, or ""."""
    try:
        output = remote.run(_TRY.format(size=len(document)), stdin=document, seconds=_SECONDS)
    except Unreachable as error:  # the document may have cut it off, so no other machine gets it
        return f"{error.message}; the machine undoes it by itself"
    outcome = json.loads(output.splitlines()[-1])
    if not outcome["good"]:
        return printable(outcome["reason"]) or "the machine has got worse"
    try:
        with access.connected(fleet, name) as again:
            again.run("proactl config confirm")
    except UserError as error:
        with contextlib.suppress(UserError):  # then its timer does this
            remote.run("proactl config revert", seconds=600)
        return f"it would lock you out: {error.message}"
    return ""
