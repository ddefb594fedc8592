"""Sign the next version of a repository's metadata."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from tuf.api.metadata import (
    Metadata,
    MetaFile,
    Root,
    Snapshot,
    Targets,
    Timestamp,
)

from proa.factory.signing import keys
from proa.factory.signing.storage import Role, State


@dataclass(frozen=True)
class Lifetimes:
    """The lifetimes of signatures. They limit how long a mirror can hide updates."""

    targets: timedelta = timedelta(days=90)
    snapshot: timedelta = timedelta(days=7)
    timestamp: timedelta = timedelta(days=1)


DEFAULT_LIFETIMES = Lifetimes()


def next_metadata(kind: type[Role], state: State | None) -> Role:
    """Return a copy of the current metadata with the next version number, or the first metadata."""
    if state is None:
        return kind()
    signed: Role = copy.deepcopy(getattr(state, kind.type))
    signed.version += 1
    return signed


class Signer:
    """Signs metadata, and collects the ``files`` to write, as pairs of a name and the content."""

    def __init__(
        self,
        keys_dir: Path,
        roles: Iterable[str],
        accepted_roots: Sequence[Root],
        now: datetime,
        lifetimes: Lifetimes,
        passphrase: bytes | None = None,
    ) -> None:
        self.files: list[tuple[str, bytes]] = []
        self._now, self._lifetimes = now, lifetimes
        self._keys = {
            role: keys.signers(keys_dir, role, accepted_roots, passphrase=passphrase)
            for role in roles
        }

    def sign(self, signed: Role) -> MetaFile:
        """Sign metadata with a new expiry date, and return the reference for other metadata."""
        role = signed.type
        signed.expires = keys.expiry(self._now, getattr(self._lifetimes, role))
        data = keys.dump(keys.sign(signed, self._keys[role]))
        number = "" if role == Timestamp.type else f"{signed.version}."
        self.files.append((f"{number}{role}.json", data))
        return MetaFile.from_data(signed.version, data, ["sha256"])


def sign_all(
    targets: Targets,
    state: State | None,
    roots: Sequence[Metadata[Root]],
    keys_dir: Path,
    now: datetime,
    lifetimes: Lifetimes,
    passphrase: bytes | None,
) -> list[tuple[str, bytes]]:
    """Return the metadata files that publish ``targets``, in the order to write them."""
    newest = roots[-1].signed
    if newest.expires <= now:
        raise keys.KeysError(
            f"cannot sign: the root in {keys_dir} expired on {newest.expires:%Y-%m-%d}",
            hint="Renew it with `proa keys renew`.",
        )
    # After a rotation, the published root and the new ones accept the signatures.
    accepted = roots[state.root.version - 1 :] if state else roots[-1:]
    roles = (Targets.type, *keys.ONLINE)
    accepted_roots = [root.signed for root in accepted]
    signer = Signer(keys_dir, roles, accepted_roots, now, lifetimes, passphrase)
    snapshot = next_metadata(Snapshot, state)
    snapshot.meta = {"targets.json": signer.sign(targets)}
    timestamp = next_metadata(Timestamp, state)
    timestamp.snapshot_meta = signer.sign(snapshot)
    signer.sign(timestamp)
    new_roots = [
        (f"{root.signed.version}.root.json", keys.dump(root))
        for root in roots[state.root.version if state else 0 :]
    ]
    return [*signer.files, *new_roots] if state else [*new_roots, *signer.files]
