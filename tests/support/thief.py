"""Sign a test repository with a build machine's key, without the checks of commands or servers."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tuf.api.metadata import Targets

from proa.factory.signing import keys, storage
from proa.factory.signing.signer import Lifetimes, Signer, next_metadata
from proa.factory.signing.targets import verify_release
from proa.wire.publication import Draft

_CENTURY = timedelta(days=36500)


def _signer(stolen: Path) -> Signer:
    """Return a signer that ignores the revocation, and whose signatures last a century."""
    roots = [root.signed for root in keys.roots(stolen) if keys.builder_id(root.signed)]
    return Signer(stolen, ["targets"], roots, datetime.now(UTC), Lifetimes(targets=_CENTURY))


def draft(repository: Path, stolen: Path, edit: Callable[[Targets], object]) -> Draft:
    """Return a draft of the next targets metadata, signed with the key in ``stolen``."""
    state, signer = storage.current_state(repository), _signer(stolen)
    edit(targets := next_metadata(Targets, state))
    signer.sign(targets)
    roots = tuple(keys.dump(root).decode() for root in keys.roots(stolen))
    return Draft(state.targets.version, signer.files[0][1].decode(), roots)


def plant(repository: Path, stolen: Path, online: Path, release: Path, skip: int = 0) -> None:
    """Add a release to a repository, with valid signatures of the ``online`` keys."""
    state, signer = storage.current_state(repository), _signer(stolen)
    targets = next_metadata(Targets, state)
    targets.version += skip
    for name, target in verify_release(release)[1].items():
        storage.copy_target(release / name, target, repository)
        targets.targets[target.path] = target
    server = Signer(online, keys.ONLINE, [state.root], datetime.now(UTC), Lifetimes())
    server.sign_online(signer.sign(targets), state)
    storage.write_metadata(repository, [*signer.files, *server.files])
