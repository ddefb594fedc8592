"""Decide which releases a repository keeps, and remove the others from its targets metadata."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime

from tuf.api.metadata import Targets

from proa.factory.signing.errors import PublishError
from proa.factory.signing.targets import set_withdrawn, version_of, withdrawn_versions
from proa.wire import back, offers, removed
from proa.wire.errors import ErrorKind
from proa.wire.manifest import MANIFEST
from proa.wire.version import parse

NEWEST = 5
"""How many of the newest releases are kept by default."""

RECORDS = 200
"""How many removed and withdrawn releases keep their manifests."""


def published(targets: Targets) -> dict[str, str]:
    """Return the published versions with the sha256 of their manifests, the oldest first."""
    names = sorted({version_of(path) for path in targets.targets}, key=parse)
    return {name: targets.targets[f"{name}/{MANIFEST}"].hashes["sha256"] for name in names}


def retired(targets: Targets) -> dict[str, str]:
    """Return the removed and the withdrawn versions with the sha256 of their manifests."""
    return removed.load(targets.unrecognized_fields) | withdrawn_versions(targets)


def known(targets: Targets) -> dict[str, str]:
    """Return all listed versions with the sha256 of their manifests."""
    return retired(targets) | published(targets)


def check_not_forgotten(targets: Targets, name: str) -> None:
    """Raise :class:`PublishError` if ``name`` may have been another release's version."""
    fields = targets.unrecognized_fields
    if removed.is_forgotten(fields, name) and name not in known(targets):
        raise PublishError(
            f"cannot publish {name}: versions up to {fields[removed.FORGOTTEN]} are used up",
            hint="Build the release with a higher version.",
            kind=ErrorKind.VERSION_TAKEN,
        )


def revive(targets: Targets, name: str) -> None:
    """Stop listing a version as removed, because it is published again."""
    fields = targets.unrecognized_fields
    removed.save(fields, {k: v for k, v in removed.load(fields).items() if k != name})


def reasons_to_keep(
    targets: Targets, in_use: Mapping[str, Sequence[str]], newest: int, now: datetime
) -> dict[str, list[str]]:
    """Return the published versions that stay, the oldest first, with the reasons."""
    names = list(published(targets))
    reasons = defaultdict(list, {name: list(uses) for name, uses in in_use.items()})
    ways = back.load(targets.unrecognized_fields).items()
    for name in {version for left, way in ways if way.until > now for version in (left, *way.to)}:
        reasons[name].append("permission to go back")
    for channel, channel_offers in offers.load(targets.unrecognized_fields).items():
        for offer in channel_offers:
            reasons[offer.version].append(f"offered to {channel}")
    for name in names[-newest:]:
        reasons[name].append(f"one of the newest {newest}" if newest > 1 else "the newest")
    return {name: reasons[name] for name in names if reasons[name]}


def surplus_of_extension(extension: Targets, system: Targets) -> list[str]:
    """Return the versions of an extension whose release is gone.

    A version that the system never had stays at first: extensions are published before it.
    """
    kept = published(system)
    gone = retired(system)
    oldest = min(map(parse, kept), default=None)
    return [
        name for name in published(extension) if name in gone or (oldest and parse(name) < oldest)
    ]


def remove(targets: Targets, names: Collection[str], in_use: Collection[str]) -> None:
    """List published versions as removed. Forget the oldest records, unless they are in use."""
    fields = targets.unrecognized_fields
    digests = {name: sha for name, sha in published(targets).items() if name in names}
    removed.save(fields, removed.load(fields) | digests)
    drop_files(targets, names)
    _forget(targets, in_use)
    for name in (
        back.load(fields).keys() - published(targets).keys() - withdrawn_versions(targets).keys()
    ):
        del fields[back.FIELD][name]


def drop_files(targets: Targets, names: Collection[str]) -> None:
    """Remove all targets of some versions."""
    targets.targets = {
        path: target for path, target in targets.targets.items() if version_of(path) not in names
    }


def _forget(targets: Targets, in_use: Collection[str]) -> None:
    records = retired(targets)
    fields = targets.unrecognized_fields
    # An old series that is still published must be able to get new versions.
    oldest = min(map(parse, published(targets)), default=None)
    surplus = sorted(records, key=parse)[:-RECORDS]
    names = [
        version
        for version in surplus
        if version not in in_use and not (oldest and parse(version) > oldest)
    ]
    if not names:
        return
    fields[removed.FORGOTTEN] = max(names[-1], fields.get(removed.FORGOTTEN, names[-1]), key=parse)
    removed.save(fields, {k: v for k, v in removed.load(fields).items() if k not in names})
    set_withdrawn(targets, {k: v for k, v in withdrawn_versions(targets).items() if k not in names})
