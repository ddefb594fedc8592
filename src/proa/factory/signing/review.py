"""Find what a build machine's key has changed in the targets metadata, and undo it.

The owner's own signatures prove nothing about earlier changes, because each one covers the whole
list of releases. So every revision is compared with the one before it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from tuf.api.metadata import Root, Targets

from proa.factory.signing import keys, retention
from proa.factory.signing.targets import set_withdrawn, version_of, withdrawn_versions
from proa.wire import back, offers, removed, variant
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES


@dataclass(frozen=True)
class Signed:
    """A revision of the targets metadata, with the IDs of the keys whose signatures are valid."""

    targets: Targets
    signers: frozenset[str]
    written: datetime


@dataclass(frozen=True)
class Change:
    """The metadata before and after a signature. ``old`` is empty if nothing older is known."""

    old: Targets
    new: Targets
    written: datetime


def suspect_keys(roots: Sequence[Root], published: Root) -> set[str]:
    """Return the newest key of a build machine, and the one that the repository still accepts."""
    created = [key_id for root in roots if (key_id := keys.builder_id(root))]
    return {*created[-1:], *filter(None, [keys.builder_id(published)])}


def changes_by(suspects: Collection[str], history: Iterable[Signed]) -> list[Change]:
    """Return the changes in a history that one of ``suspects`` has signed.

    Further signatures do not matter: a thief may also have a key that was replaced earlier.
    """
    changes = []
    old = Targets()
    for earlier in history:
        if not earlier.signers.isdisjoint(suspects):
            changes.append(Change(old, earlier.targets, earlier.written))
        old = earlier.targets
    return changes


def undo(targets: Targets, changes: Sequence[Change], withdraw: Collection[str] = ()) -> None:
    """Withdraw the releases that ``changes`` have published, and drop their other additions.

    This never publishes anything: the files of a release that they have withdrawn may be gone.
    """
    paths = {
        path
        for change in changes
        for path, target in change.new.targets.items()
        if change.old.targets.get(path) != target
    }
    essential = {path for path in paths if variant.file_of(path) in (MANIFEST, *PAYLOAD_FILES)}
    _restore_records(targets, changes)
    _withdraw(targets, {*map(version_of, essential), *withdraw})
    targets.targets = {
        path: target for path, target in targets.targets.items() if path not in paths
    }
    _revoke_permissions(targets, changes)
    _restore_offers(targets, changes)


def drop_unknown(targets: Targets) -> None:
    """Remove everything that Proa does not write itself, because no review shows it."""
    known_fields = (back.FIELD, offers.FIELD, removed.FIELD, removed.FORGOTTEN)
    withdrawn = withdrawn_versions(targets)
    fields = targets.unrecognized_fields
    targets.unrecognized_fields = {name: fields[name] for name in known_fields if name in fields}
    set_withdrawn(targets, withdrawn)
    targets.delegations = None


def _withdraw(targets: Targets, names: Collection[str]) -> None:
    versions = retention.known(targets)
    digests = {name: versions[name] for name in names if name in versions}
    set_withdrawn(targets, withdrawn_versions(targets) | digests)
    retention.drop_files(targets, digests)
    for name in digests:
        retention.revive(targets, name)


def _restore_records(targets: Targets, changes: Sequence[Change]) -> None:
    """List the versions again that the changes have forgotten, or no longer call withdrawn."""
    fields = targets.unrecognized_fields
    for change in reversed(changes):
        before = change.old.unrecognized_fields
        after = change.new.unrecognized_fields
        if before.get(removed.FORGOTTEN) != after.get(removed.FORGOTTEN):
            fields.pop(removed.FORGOTTEN, None)
            fields |= {name: before[name] for name in before.keys() & {removed.FORGOTTEN}}
        had, has, current = map(retention.known, (change.old, change.new, targets))
        lost = {name: had[name] for name in had.keys() - has.keys() - current.keys()}
        removed.save(fields, removed.load(fields) | lost)
        _withdraw(targets, withdrawn_versions(change.old).keys() - withdrawn_versions(change.new))


def _revoke_permissions(targets: Targets, changes: Sequence[Change]) -> None:
    ways = back.load(targets.unrecognized_fields)
    for change in changes:
        had, has = (back.load(targets.unrecognized_fields) for targets in (change.old, change.new))
        for name in [name for name, way in has.items() if had.get(name) != way == ways.get(name)]:
            del ways[name]
    targets.unrecognized_fields[back.FIELD] = {name: way.dump() for name, way in ways.items()}


def _restore_offers(targets: Targets, changes: Sequence[Change]) -> None:
    """Undo the changes of each channel, unless the owner has changed it since."""
    fields = targets.unrecognized_fields
    for change in reversed(changes):
        before = offers.load(change.old.unrecognized_fields)
        after = offers.load(change.new.unrecognized_fields)
        for name in before.keys() | after.keys():
            current = offers.load(fields)
            if before.get(name) != after.get(name) == current.get(name):
                fields[offers.FIELD] = offers.dump(current | {name: before.get(name, [])})
