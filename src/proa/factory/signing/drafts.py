"""Check the targets metadata that a workstation has signed, before a server publishes it.

A *draft* has that metadata, all roots, and the version of the metadata that it replaces. Extensions
are published before their release. The server signs snapshot and timestamp (:mod:`.accept`) if:

1. Each root is signed by the previous one, and the chain includes all roots that the server has.
   An empty server accepts any chain that lists its online keys.
2. The targets metadata is signed by a key in the newest root, and neither has expired.
3. It replaces the current version, and has a higher one.
4. Each path has the form ``VERSION/FILE``, each release is complete, and no published file
   changes, except payloads.
5. Each new file has arrived with the signed size and sha256.
6. With the key of a build machine, the version of the metadata rises by exactly one, and all used
   release versions stay used.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime

from securesystemslib.exceptions import Error as KeyFormatError
from tuf.api.exceptions import RepositoryError as TufError
from tuf.api.metadata import Metadata, Root, TargetFile, Targets

from proa.factory.signing import retention
from proa.factory.signing.errors import PublishError
from proa.factory.signing.keys import KeysError
from proa.factory.signing.storage import signers_of
from proa.factory.signing.targets import WITHDRAWN, payload_of, version_of, withdrawn_versions
from proa.wire import back, offers, removed, variant, version
from proa.wire.errors import ErrorKind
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
        raise PublishError(
            f"invalid targets metadata: {error}", kind=ErrorKind.INVALID_RELEASE
        ) from None
    return metadata.signed


def read_revision(data: bytes, roots: Sequence[Root]) -> tuple[Targets, frozenset[str]]:
    """Return earlier targets metadata with the keys that signed it, or no keys if it is invalid."""
    try:
        metadata = Metadata[Targets].from_bytes(data)
        _check_content(metadata.signed)
        return metadata.signed, signers_of(metadata, roots)
    except _INVALID:
        return Targets(), frozenset()


def _check_content(targets: Targets) -> None:
    if targets.delegations is not None:
        raise ValueError("delegations are not supported")
    if targets.version > MAX_METADATA_VERSION:
        raise ValueError(f"its version exceeds {MAX_METADATA_VERSION}")
    for path, target in targets.targets.items():
        _check_target(path, target)
    paths = (path.partition("/") for path in targets.targets)
    variants = {(name, variant.split(file)[0]) for name, _, file in paths}
    for name, other in variants | {(name, "") for name, _ in variants}:
        for base_name in (MANIFEST, *PAYLOAD_FILES):
            file = variant.file_name(other, base_name)
            if f"{name}/{file}" not in targets.targets:
                raise ValueError(f"{name} has no {file}")
    fields = targets.unrecognized_fields
    for kind, field in (("withdrawn", WITHDRAWN), ("removed", removed.FIELD)):
        for name, digest in fields.get(field, {}).items():
            version.parse(name)
            if not SHA256.fullmatch(digest):
                raise ValueError(f"the {kind} version {name} has no sha256")
    version.parse(fields.get(removed.FORGOTTEN, "0.0.0"))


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
    for name in retention.published(new):
        retention.check_not_forgotten(old, name)
    before = _fixed_digests(old)
    after = _fixed_digests(new)
    for path in sorted(before.keys() & after.keys()):
        if before[path] != after[path]:
            raise PublishError(
                f"the server has {version_of(path)} with different content",
                hint="Published versions cannot change. Build the release with a new version.",
                kind=ErrorKind.VERSION_TAKEN,
            )


def check_builder(old: Targets, new: Targets, current: int) -> None:
    """Raise :class:`KeysError` if a build machine's key may not replace ``old`` with ``new``.

    Otherwise, a thief could use up the metadata's version numbers, or reuse a release's version.
    """
    hint = "Run this command with the offline keys."
    if new.version != current + 1:
        raise KeysError("a build machine's key cannot skip versions of the metadata", hint=hint)
    unlisted = retention.known(old).keys() - retention.known(new).keys()
    for name in filter(None, (*unlisted, old.unrecognized_fields.get(removed.FORGOTTEN))):
        if not removed.is_forgotten(new.unrecognized_fields, name):
            raise KeysError(f"a build machine's key cannot free the version {name}", hint=hint)


def _fixed_digests(targets: Targets) -> dict[str, str]:
    """Return the sha256 of each file that may never change."""
    retired = {f"{name}/{MANIFEST}": sha for name, sha in retention.retired(targets).items()}
    return retired | {
        path: target.hashes["sha256"]
        for path, target in targets.targets.items()
        if not path.endswith(".payload")
    }


def describe(old: Targets, new: Targets) -> list[str]:
    """Return what the metadata ``new`` changes, as phrases. There is at least one."""
    return changes(old, new) or ["renewed the signatures"]


def changes(old: Targets, new: Targets) -> list[str]:
    """Return what the metadata ``new`` changes, as phrases."""
    before = retention.published(old)
    after = retention.published(new)
    withdrawn = withdrawn_versions(new).keys() - withdrawn_versions(old).keys()
    gone = [name for name in before if name not in after and name not in withdrawn]
    forgotten = [targets.unrecognized_fields.get(removed.FORGOTTEN) for targets in (old, new)]
    return [
        *(f"published {name}" for name in after if name not in before),
        *_changed_files(old, new, before.keys() & after.keys()),
        *(f"withdrew {name}" for name in sorted(withdrawn, key=version.parse)),
        *([f"removed {', '.join(gone)}"] if gone else []),
        *(
            [f"forgot versions up to {forgotten[1]}"]
            if forgotten[1] not in (None, forgotten[0])
            else []
        ),
        *_changed_permissions(old, new),
        *_changed_offers(old, new),
    ]


def _changed_files(old: Targets, new: Targets, names: Collection[str]) -> Iterator[str]:
    had = old.targets
    has = new.targets
    for phrase, paths in (
        ("added {} to {}", has.keys() - had.keys()),
        ("replaced {} of {}", {path for path in has.keys() & had.keys() if has[path] != had[path]}),
        ("dropped {} of {}", had.keys() - has.keys()),
    ):
        changed = {(version_of(path), path.endswith(".payload")) for path in paths}
        for name, is_payload in sorted(entry for entry in changed if entry[0] in names):
            yield phrase.format("payloads" if is_payload else "files", name)


def _changed_permissions(old: Targets, new: Targets) -> Iterator[str]:
    had, has = (back.load(targets.unrecognized_fields) for targets in (old, new))
    for name, way in has.items():
        if had.get(name) != way:
            yield f"allowed downgrades from {name} to {', '.join(way.to)}"
    yield from (f"revoked downgrades from {name}" for name in sorted(had.keys() - has.keys()))


def _changed_offers(old: Targets, new: Targets) -> Iterator[str]:
    before = offers.load(old.unrecognized_fields)
    after = offers.load(new.unrecognized_fields)
    for name in sorted(before.keys() | after.keys()):
        if before.get(name) != (channel_offers := after.get(name)):
            yield f"offered {channel_offers[0].version if channel_offers else 'nothing'} to {name}"
