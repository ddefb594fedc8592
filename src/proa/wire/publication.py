"""What a workstation and a server exchange to publish releases.

The workstation signs new targets metadata, and uploads it as a :class:`Draft`. Then it submits the
draft, uploads the files that the :class:`Receipt` asks for, and submits it again. Each upload is
named by the sha256 of its content, and is sent in chunks.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass
from datetime import datetime

UPLOADS = ".uploads"
"""The directory of unfinished uploads in the server's repository."""

# The most that nginx accepts by default.
MAX_CHUNK = 1 << 20
MAX_DRAFT = 16 << 20
# Servers route only metadata with nine digits.
MAX_METADATA_VERSION = 999_999_999

SHA256 = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True)
class Draft:
    """Targets metadata, and all roots from the first one, as the text of their files.

    ``base`` is the version of the targets metadata that it replaces, or 0.
    """

    base: int
    targets: str
    roots: tuple[str, ...]


@dataclass(frozen=True)
class Upload:
    """A file that the server lacks. ``path`` is ``VERSION/FILE``; ``size`` is in bytes."""

    path: str
    sha256: str
    size: int


@dataclass(frozen=True)
class Receipt:
    """The result of submitting a draft.

    ``outcome`` is ``published``, ``unchanged`` (the draft is current), ``outdated`` (another draft
    was published since its base) or ``incomplete`` (the files in ``missing`` are needed first).
    ``lost`` are files that were published earlier and are not on the server's disk.
    ``changes`` says what was done, for the audit log.
    """

    outcome: str
    missing: tuple[Upload, ...] = ()
    lost: tuple[Upload, ...] = ()
    changes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Destination:
    """A server's repository, before anything is sent to it.

    ``online_keys`` are the IDs of the keys that the server signs with. ``lost`` are the published
    files that are not on its disk, like ``1.0.0/usr.erofs`` or ``extensions/lxc/1.0.0/usr.erofs``.
    """

    extensions: tuple[str, ...]
    online_keys: tuple[str, ...]
    lost: tuple[str, ...]


@dataclass(frozen=True)
class Revision:
    """A version of the targets metadata of an extension, or of the system if that is empty."""

    extension: str
    version: int
    written: datetime


def dump(draft: Draft) -> bytes:
    """Return a draft as JSON."""
    return json.dumps(asdict(draft)).encode()


def load(data: bytes) -> Draft:
    """Parse a draft, or raise ``ValueError``."""
    match json.loads(data):
        case {"base": int(base), "targets": str(targets), "roots": [_, *_] as roots} if all(
            isinstance(root, str) for root in roots
        ):
            return Draft(base, targets, tuple(roots))
    raise ValueError("it needs the fields base, targets and roots")
