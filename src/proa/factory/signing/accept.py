"""Publish a workstation's draft in a server's repository, with the online keys."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

from tuf.api.metadata import Metadata, MetaFile, Root, TargetFile, Targets

from proa import paths
from proa.factory import atomic
from proa.factory.signing import drafts, keys, parts, sweep
from proa.factory.signing.errors import PublishError
from proa.factory.signing.signer import DEFAULT_LIFETIMES, Signer, accepted_roots, with_roots
from proa.factory.signing.storage import (
    State,
    copy_target,
    find,
    load_state,
    locked,
    target_path,
    write_metadata,
)
from proa.factory.signing.targets import version_of
from proa.wire import manifest
from proa.wire.errors import ErrorKind
from proa.wire.manifest import EXTENSIONS, MANIFEST, ManifestError
from proa.wire.publication import UPLOADS, Draft, Receipt, Revision, Upload


@dataclass(frozen=True)
class Publisher:
    """The repository of a server, and the directory with its online keys."""

    repository: Path
    online_keys: Path

    def key_ids(self) -> tuple[str, ...]:
        """Return the IDs of the online keys."""
        return tuple(key for role in keys.ONLINE for key in keys.key_ids(self.online_keys, role))

    def accept(self, extension: str, draft: Draft, now: datetime) -> Receipt:
        """Verify a draft, and publish it if all its new files have been uploaded."""
        roots = drafts.verify_roots(draft.roots, now)
        targets = drafts.verify_targets(draft.targets, roots[-1].signed, now)
        part = self.repository / EXTENSIONS / extension if extension else self.repository
        with locked(self.repository), locked(part) if extension else contextlib.nullcontext():
            self._check_same_keys(roots)
            state = load_state(part, roots)
            old = state.targets if state else Targets()
            if state and targets == old and state.root.version == len(roots):
                return self._complete(part, old, targets, [])
            current = old.version if state else 0
            if draft.base != current or targets.version <= current:
                return Receipt("outdated")
            drafts.check_unchanged(old, targets)
            parts.check(self.repository, extension, old, targets, roots)
            _, signers = drafts.read_revision(draft.targets.encode(), [roots[-1].signed])
            if keys.builder_id(roots[-1].signed) in signers:
                drafts.check_builder(old, targets, current)
            metadata = self._sign(draft.targets.encode(), targets.version, state, roots, now)
            receipt = self._complete(part, old, targets, metadata)
            return _with_revocation(receipt, state, roots[-1].signed)

    def sweep(self, in_use: Collection[str], now: datetime) -> int:
        """Delete the files that the repository no longer needs, and return their size."""
        return sweep.sweep(self.repository, in_use, now)

    def revisions(self) -> list[Revision]:
        """Return the versions of the targets metadata that are on disk."""
        return sweep.revisions(self.repository)

    def _check_same_keys(self, roots: Sequence[Metadata[Root]]) -> None:
        """Require all roots that the server has, so that a replaced key cannot add an extension."""
        patterns = ("metadata/*.root.json", f"{EXTENSIONS}/*/metadata/*.root.json")
        for path in (path for pattern in patterns for path in find(self.repository, pattern)):
            root = Metadata[Root].from_file(str(path)).signed
            if root.version > len(roots) or roots[root.version - 1].signed != root:
                raise PublishError(
                    f"the server's repository has other keys: root {root.version} does not match",
                    hint="Pass the keys that it was created with, and their newest root (--keys).",
                    kind=ErrorKind.OTHER_REPOSITORY,
                )

    def _sign(
        self,
        targets: bytes,
        number: int,
        state: State | None,
        roots: Sequence[Metadata[Root]],
        now: datetime,
    ) -> list[tuple[str, bytes]]:
        accepted = accepted_roots(state, roots)
        signer = Signer(self.online_keys, keys.ONLINE, accepted, now, DEFAULT_LIFETIMES)
        signer.sign_online(MetaFile.from_data(number, targets, ["sha256"]), state)
        return with_roots([(f"{number}.targets.json", targets), *signer.files], state, roots)

    def _complete(
        self, part: Path, old: Targets, new: Targets, metadata: Sequence[tuple[str, bytes]]
    ) -> Receipt:
        """Move the uploaded files into place. Write ``metadata`` unless a new file is missing."""
        added = [target for path, target in new.targets.items() if old.targets.get(path) != target]
        kept = [target for path, target in new.targets.items() if old.targets.get(path) == target]
        needed = [target for target in added if not _is_intact(target_path(part, target), target)]
        absent = [target for target in kept if not _has_size(target_path(part, target), target)]
        ready = [target for target in (*needed, *absent) if self._is_uploaded(target)]
        lost = _uploads(target for target in absent if target not in ready)
        if missing := _uploads(target for target in needed if target not in ready):
            return Receipt("incomplete", missing, lost)
        for folder in ("targets", "metadata"):
            atomic.sweep(part / folder)
        for target in ready:
            copy_target(self._upload(target), target, part)
        for name in {version_of(target.path) for target in added}:
            _check_manifest(part, name, new)
        if metadata:
            write_metadata(part, metadata)
        for target in ready:
            self._upload(target).unlink(missing_ok=True)
        repaired = sorted({version_of(target.path) for target in absent if target in ready})
        changes = drafts.describe(old, new) if metadata else []
        changes += [f"uploaded lost files of {name}" for name in repaired]
        return Receipt("published" if metadata else "unchanged", (), lost, tuple(changes))

    def _upload(self, target: TargetFile) -> Path:
        return self.repository / UPLOADS / target.hashes["sha256"]

    def _is_uploaded(self, target: TargetFile) -> bool:
        """Return whether the upload of a target is complete. Delete it if it is damaged."""
        path = self._upload(target)
        if _is_intact(path, target):
            return True
        if paths.exists(path) and path.stat().st_size >= target.length:
            path.unlink()
        return False


def _with_revocation(receipt: Receipt, state: State | None, root: Root) -> Receipt:
    """Write to the audit log if the new root lacks the key of the build machine."""
    before = keys.builder_id(state.root) if state else None
    if receipt.outcome != "published" or before in (None, keys.builder_id(root)):
        return receipt
    return replace(receipt, changes=(*receipt.changes, "revoked the build machine's key"))


def _has_size(path: Path, target: TargetFile) -> bool:
    return paths.is_file(path) and path.stat().st_size == target.length


def _is_intact(path: Path, target: TargetFile) -> bool:
    return _has_size(path, target) and atomic.digest(path).sha256 == target.hashes["sha256"]


def _uploads(targets: Iterable[TargetFile]) -> tuple[Upload, ...]:
    return tuple(Upload(target.path, target.hashes["sha256"], target.length) for target in targets)


def _check_manifest(part: Path, name: str, targets: Targets) -> None:
    """Reject a release whose manifest would make the repository unreadable for the server."""
    try:
        with target_path(part, targets.targets[f"{name}/{MANIFEST}"]).open("rb") as file:
            version = manifest.load(file.read(manifest.MAX_BYTES + 1)).version
        if str(version) != name:
            raise ManifestError(f"it is the manifest of {version}")
    except (ManifestError, FileNotFoundError) as error:
        raise PublishError(
            f"invalid manifest of {name}: {error}", kind=ErrorKind.INVALID_RELEASE
        ) from None
