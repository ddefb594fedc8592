"""Check the targets metadata that a workstation has signed, before a server publishes it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime

from securesystemslib.exceptions import Error as KeyFormatError
from tuf.api.exceptions import RepositoryError as TufError
from tuf.api.metadata import Metadata, Root, TargetFile, Targets

from proa.factory.signing.errors import RELEASE_EXIT, TAKEN_EXIT, PublishError
from proa.factory.signing.keys import KeysError
from proa.factory.signing.targets import payload_of, version_of, withdrawn_versions
from proa.wire import back, version
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES
from proa.wire.publication import MAX_METADATA_VERSION, SHA256

_FILE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]{0,127}")
_INVALID = (TufError, KeyFormatError, ValueError, TypeError, KeyError, AttributeError)


def verify_roots(texts: Sequence[str], now: datetime) -> list[Metadata[Root]]:
    """Return a chain of roots, in which each is signed by its own keys and by the previous ones."""
    roots: list[Metadata[Root]] = []
    for text in texts:
        roots.append(verify_root(text.encode(), roots[-1].signed if roots else None))
    if roots[-1].signed.is_expired(now):
        raise KeysError(
            f"the root expired on {roots[-1].signed.expires:%Y-%m-%d}",
            hint="Renew it with `proa keys renew`.",
        )
    return roots


def verify_root(data: bytes, before: Root | None) -> Metadata[Root]:
    """Return the root that follows ``before``. The keys of both must have signed it."""
    number = before.version + 1 if before else 1
    try:
        root = Metadata[Root].from_bytes(data)
        if not isinstance(root.signed, Root) or root.signed.version != number:
            raise ValueError("it has another type or version")
        for signer in filter(None, (root.signed, before)):
            signer.verify_delegate("root", root.signed_bytes, root.signatures)
    except _INVALID as error:
        raise KeysError(f"root {number} is not valid: {error}") from None
    return root


def verify_targets(text: str, root: Root, now: datetime) -> Targets:
    """Return targets metadata that ``root`` accepts, and that lists only complete releases."""
    try:
        metadata = Metadata[Targets].from_bytes(text.encode())
        if not isinstance(metadata.signed, Targets):
            raise ValueError("it has another type")
        root.verify_delegate("targets", metadata.signed_bytes, metadata.signatures)
    except _INVALID as error:
        raise KeysError(f"the targets metadata has no valid signature: {error}") from None
    if metadata.signed.is_expired(now):
        raise KeysError(
            f"the targets signature expired on {metadata.signed.expires:%Y-%m-%d %H:%M} UTC",
            hint="Check the clocks of this computer and of the server, and --expires-targets.",
        )
    try:
        _check_content(metadata.signed)
    except _INVALID as error:
        raise PublishError(f"invalid targets metadata: {error}", code=RELEASE_EXIT) from None
    return metadata.signed


def _check_content(targets: Targets) -> None:
    if targets.delegations is not None:
        raise ValueError("delegations are not supported")
    if targets.version > MAX_METADATA_VERSION:
        raise ValueError(f"its version exceeds {MAX_METADATA_VERSION}")
    for path, target in targets.targets.items():
        _check_target(path, target)
    for name in {version_of(path) for path in targets.targets}:
        for file in (MANIFEST, *PAYLOAD_FILES):
            if f"{name}/{file}" not in targets.targets:
                raise ValueError(f"{name} has no {file}")
    for name, digest in withdrawn_versions(targets).items():
        version.parse(name)
        if not SHA256.fullmatch(digest):
            raise ValueError(f"the withdrawn version {name} has no sha256")


def _check_target(path: str, target: TargetFile) -> None:
    name, _, file = path.partition("/")
    version.parse(name)
    if not _FILE.fullmatch(file):
        raise ValueError(f"{path!r} is not of the form VERSION/FILE")
    if list(target.hashes) != ["sha256"] or not SHA256.fullmatch(target.hashes["sha256"]):
        raise ValueError(f"{path} has no sha256")
    bytes.fromhex(target.unrecognized_fields.get("custom", {}).get("sha1", ""))
    if file.endswith(".payload"):
        version.parse(payload_of(target).origin or name)


def check_unchanged(old: Targets, new: Targets) -> None:
    """Raise :class:`PublishError` if ``new`` has other content for a version of ``old``."""
    before, after = _fixed_digests(old), _fixed_digests(new)
    for path in sorted(before.keys() & after.keys()):
        if before[path] != after[path]:
            raise PublishError(
                f"the server has {version_of(path)} with different content",
                hint="Published versions cannot change. Build the release with a new version.",
                code=TAKEN_EXIT,
            )


def _fixed_digests(targets: Targets) -> dict[str, str]:
    """Return the sha256 of each file that may never change."""
    withdrawn = {f"{name}/{MANIFEST}": sha for name, sha in withdrawn_versions(targets).items()}
    return withdrawn | {
        path: target.hashes["sha256"]
        for path, target in targets.targets.items()
        if not path.endswith(".payload")
    }


def describe(old: Targets, new: Targets) -> list[str]:
    """Return what the metadata ``new`` changes, as phrases."""
    before, after = ({version_of(path) for path in one.targets} for one in (old, new))
    touched = {
        version_of(path) for path, one in new.targets.items() if old.targets.get(path) != one
    }
    had, has = (back.load(one.unrecognized_fields) for one in (old, new))
    allowed = {name: ", ".join(way.to) for name, way in has.items() if had.get(name) != way}
    return [
        *(f"published {name}" for name in sorted(after - before)),
        *(f"added payloads to {name}" for name in sorted(touched & before)),
        *(f"withdrew {name}" for name in sorted(before - after)),
        *(f"allowed downgrades from {name} to {to}" for name, to in allowed.items()),
        *(f"revoked downgrades from {name}" for name in sorted(had.keys() - has.keys())),
    ] or ["renewed the signatures"]
