"""Keep the metadata of one part of a repository from being published as that of another.

The parts are the system and its extensions. All have the same keys, and their signed metadata is
public. So a draft names its part, and one that does not must not have another part's releases.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from tuf.api.metadata import Metadata, Root, Targets

from proa.factory.signing import retention
from proa.factory.signing.errors import PublishError
from proa.factory.signing.storage import find, load_state
from proa.wire import removed
from proa.wire.errors import ErrorKind
from proa.wire.manifest import EXTENSIONS
from proa.wire.text import printable

FIELD = "x-proa-part"
"""In targets metadata: the name of its extension, or "" for the system."""


def mark(targets: Targets, part: Path) -> None:
    """Name the part in a draft. ``part`` is its directory in the copy of a server's repository."""
    targets.unrecognized_fields[FIELD] = part.name if part.parent.name == EXTENSIONS else ""


def check(
    repository: Path, extension: str, old: Targets, new: Targets, roots: Sequence[Metadata[Root]]
) -> None:
    """Raise :class:`PublishError` unless ``new`` may follow ``old`` as the metadata of a part."""
    if FIELD in new.unrecognized_fields:
        if (signed_for := str(new.unrecognized_fields[FIELD])) != extension:
            raise _wrong_part(_name(signed_for), extension)
        return
    # Releases up to 0.2.0 do not name the part, and neither does publishing on the server's host.
    had = retention.known(old)
    has = retention.known(new)
    added = has.items() - had.items()
    others = {path.name: path for path in find(repository, f"{EXTENSIONS}/*")}
    others[""] = repository
    for name, path in others.items():
        state = load_state(path, roots) if name != extension and added else None
        if state and added & retention.known(state.targets).items():
            raise _wrong_part(_name(name), extension)
    is_forgotten = all(removed.is_forgotten(new.unrecognized_fields, name) for name in had)
    if not is_forgotten and not had.items() & has.items():
        raise _wrong_part("another repository", extension)


def _wrong_part(signed_for: str, extension: str) -> PublishError:
    return PublishError(
        printable(f"cannot publish the metadata of {signed_for} as that of {_name(extension)}"),
        hint="If you did not cause this, revoke the token: `proa token revoke NAME`.",
        kind=ErrorKind.INVALID_RELEASE,
    )


def _name(extension: str) -> str:
    return f"the extension {extension}" if extension else "the system"
