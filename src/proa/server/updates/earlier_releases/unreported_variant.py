"""Handle machines whose release does not report its variant.

Such a machine runs the default variant of its release. It always downloads the default variant of
the next release, even if that has another kernel. So only the server can keep it from losing its
drivers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sqlalchemy import Connection

from proa.server.model import Bucket, Machine
from proa.server.repository.catalogue import Catalogue
from proa.server.store import machines
from proa.wire import variant


def applies(machine: Bucket | Machine) -> bool:
    """Return whether a machine has not reported its variant."""
    return not (machine.reports_variant and machine.variant)


def infer(version: str, catalogue: Catalogue) -> str:
    """Return the variant of such a machine, or "" if its version is not published."""
    return catalogue.default_variant(version)


def infer_missing(db: Connection, buckets: Mapping[Bucket, int], catalogue: Catalogue) -> None:
    """Store the variant of the machines whose version was published after their last report."""
    for bucket in buckets:
        if not bucket.variant and (inferred := infer(bucket.version, catalogue)):
            machines.update(db, machines.in_bucket(bucket), variant=inferred)


def received(machine: Bucket | Machine, available: Sequence[str]) -> str:
    """Return the default variant of a release if it is safe for a machine, or else ""."""
    if machine.variant:
        return variant.choose(machine.variant, available[:1])
    # A release has several kernels because some machines need the generic one. This may be one.
    flavours = set(map(variant.flavour, available))
    is_risky = len(flavours) > 1 and variant.flavour(available[0]) != variant.GENERIC
    return available[0] if available and not is_risky else ""


def is_vouched_for(machine: Machine) -> bool:
    """Return whether the owner has pinned a machine whose variant is unknown."""
    return bool(machine.pin) and not machine.variant


def blocker(machine: Bucket | Machine, version: str, available: Sequence[str]) -> str:
    """Return why a version does not fit a machine."""
    if not machine.variant:
        return f"{version} has several variants, and it is unknown which one {machine.version} is"
    if variant.choose(machine.variant, available):
        return (
            f"{machine.version} can only update to the default variant of {version}, "
            f"which is {available[0]} and not {machine.variant}"
        )
    return f"{version} lacks the variant {machine.variant}"


def remedy(machine: Bucket | Machine, version: str) -> str:
    """Return what the owner can do about the :func:`blocker`, as a sentence."""
    if not machine.variant:
        return (
            f"Publish {machine.version}, or pin virtual machines to {version} and unpin them "
            "after the update."
        )
    flavour = variant.flavour(machine.variant)
    return (
        f'Publish one release whose recipe has `flavour = "{flavour}"`, pin such machines to it, '
        "and unpin them after the update."
    )
