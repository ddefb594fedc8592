"""Sign the next version of a repository's metadata."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import takewhile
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
from proa.factory.signing.storage import State


@dataclass(frozen=True)
class Lifetimes:
    """The lifetimes of signatures. They limit how long a mirror can hide updates."""

    targets: timedelta = timedelta(days=90)
    snapshot: timedelta = timedelta(days=7)
    timestamp: timedelta = timedelta(days=1)


DEFAULT_LIFETIMES = Lifetimes()

_EPOCH = datetime(2026, 1, 1, tzinfo=UTC)


def unseen_version(now: datetime) -> int:
    """Return a version number for metadata that is higher than any that was used before ``now``.

    It counts seconds, because a restored repository does not know which numbers came after it.
    """
    return int((now - _EPOCH).total_seconds())


def next_metadata[Role: (Root, Snapshot, Targets, Timestamp)](
    kind: type[Role], state: State | None
) -> Role:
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
        self._now = now
        self._lifetimes = lifetimes
        self._keys = {
            role: keys.signers(keys_dir, role, accepted_roots, passphrase=passphrase)
            for role in roles
        }

    def sign[Role: (Root, Snapshot, Targets, Timestamp)](self, signed: Role) -> MetaFile:
        """Sign metadata with a new expiry date, and return the reference for other metadata."""
        role = signed.type
        signed.expires = keys.expiry(self._now, getattr(self._lifetimes, role))
        data = keys.dump(keys.sign(signed, self._keys[role]))
        number = "" if role == Timestamp.type else f"{signed.version}."
        self.files.append((f"{number}{role}.json", data))
        return MetaFile.from_data(signed.version, data, ["sha256"])

    def sign_online(self, targets: MetaFile, state: State | None, at_least: int = 0) -> None:
        """Sign the snapshot and the timestamp that make the metadata ``targets`` current."""
        snapshot = next_metadata(Snapshot, state)
        timestamp = next_metadata(Timestamp, state)
        # They follow the targets metadata when it skips version numbers.
        for signed in (snapshot, timestamp):
            signed.version = max(signed.version, targets.version, at_least)
        snapshot.meta = {"targets.json": targets}
        timestamp.snapshot_meta = self.sign(snapshot)
        self.sign(timestamp)


def sign_all(
    targets: Targets,
    state: State | None,
    roots: Sequence[Metadata[Root]],
    keys_dir: Path,
    now: datetime,
    lifetimes: Lifetimes,
    passphrase: bytes | None,
    draft: bool = False,
    revoking: bool = False,
) -> list[tuple[str, bytes]]:
    """Return the metadata files that publish ``targets``, in the order to write them.

    A ``draft`` has only the targets metadata: a server signs the rest.
    """
    newest = roots[-1].signed
    if newest.expires <= now:
        raise keys.KeysError(
            f"cannot sign: the root in {keys_dir} expired on {newest.expires:%Y-%m-%d}",
            hint="Renew it with `proa keys renew`.",
        )
    roles = (Targets.type, *(() if draft else keys.ONLINE))
    signer = Signer(keys_dir, roles, accepted_roots(state, roots), now, lifetimes, passphrase)
    if state and not revoking:
        _check_reviewed(state, newest)
    reference = signer.sign(targets)
    if draft:
        return signer.files
    signer.sign_online(reference, state)
    return with_roots(signer.files, state, roots)


def _check_reviewed(state: State, newest: Root) -> None:
    """Do not approve by accident what a revoked key has signed."""
    builder = keys.builder_id(state.root)
    if builder in state.signers and builder != keys.builder_id(newest):
        raise keys.KeysError(
            "cannot sign: the repository is signed with a build machine's key that you revoked",
            hint="Run `proa keys revoke-builder` with the same --server or --repo first.",
        )


def accepted_roots(state: State | None, roots: Sequence[Metadata[Root]]) -> list[Root]:
    """Return the roots that must accept new signatures: the published one, and newer ones."""
    return [root.signed for root in (roots[state.root.version - 1 :] if state else roots[-1:])]


def with_roots(
    files: Sequence[tuple[str, bytes]], state: State | None, roots: Sequence[Metadata[Root]]
) -> list[tuple[str, bytes]]:
    """Return metadata files and the roots that are not published, in the order to write them."""
    new = roots[state.root.version if state else 0 :]
    root_files = [(f"{root.signed.version}.root.json", keys.dump(root)) for root in new]
    # A root that replaces no key comes first: a key that it adds may be the only one that signs.
    early = len(list(takewhile(lambda root: not state or _keeps(state.root, root.signed), new)))
    return [*root_files[:early], *files, *root_files[early:]]


def _keeps(old: Root, new: Root) -> bool:
    return all(set(old.roles[role].keyids) <= set(new.roles[role].keyids) for role in keys.ROLES)
