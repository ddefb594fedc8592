"""Operations that publish what a workstation has signed and uploaded."""

from __future__ import annotations

import logging

from proa.server import metadata, uploads
from proa.server.fleet.context import USAGE_EXIT, Fleet, Publisher
from proa.server.store.database import Unavailable
from proa.wire.errors import UserError
from proa.wire.manifest import EXTENSIONS, SHORT_NAME
from proa.wire.publication import Destination, Receipt

KEYS_EXIT = 3
_log = logging.getLogger("proa.server")


def destination(fleet: Fleet) -> Destination:
    """Show what a workstation must know before it signs a draft."""
    parts = metadata.parts(fleet.repository)
    lost = (
        f"{EXTENSIONS}/{name}/{path}" if name else path
        for name, part in parts.items()
        for path in part.lost()
    )
    return Destination(tuple(filter(None, parts)), publisher(fleet).key_ids(), tuple(lost))


def submit_draft(fleet: Fleet, draft: str, extension: str = "") -> Receipt:
    """Publish the uploaded draft with the sha256 `draft`, or list the files that it still needs."""
    if extension and not SHORT_NAME.fullmatch(extension):
        raise UserError(f"{extension!r} is not the name of an extension", code=USAGE_EXIT)
    content = uploads.read_draft(fleet.repository, draft)
    receipt = publisher(fleet).accept(extension, content, fleet.now)
    if receipt.outcome != "incomplete":
        uploads.discard(fleet.repository, draft)
    if receipt.changes:
        audit(fleet, extension or "system", "; ".join(receipt.changes))
    return receipt


def audit(fleet: Fleet, subject: str, text: str) -> None:
    """Add a change of the repository to the audit log."""
    try:
        with fleet.store.write() as db:
            fleet.log(db, "repository", subject, text)
    except Unavailable as error:
        # Machines already see the change, so the publisher must not be told that it has failed.
        _log.error("not in the audit log: %s: %s: %s: %s", fleet.actor, subject, text, error)


def publisher(fleet: Fleet) -> Publisher:
    """Return what changes the repository, or say why the server cannot do that."""
    if fleet.publisher is None:
        raise UserError(
            "the server cannot publish, because it has no online keys",
            hint="Copy keys/online to the server, and run `proa serve --online-keys DIR`.",
            code=KEYS_EXIT,
        )
    return fleet.publisher
