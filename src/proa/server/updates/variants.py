"""Decide which variant a machine gets, or explain why it gets none. Pure functions."""

from __future__ import annotations

from collections.abc import Sequence

from proa.server.model import Bucket, Machine
from proa.server.updates.earlier_releases import unreported_variant
from proa.wire import variant


def received(machine: Bucket | Machine, available: Sequence[str]) -> str:
    """Return the variant that a machine would install, or "" if it must not be offered any."""
    if unreported_variant.applies(machine):
        return unreported_variant.received(machine, available)
    return variant.choose(machine.variant, available)


def fits(machine: Bucket | Machine, available: Sequence[str]) -> bool:
    """Return whether a release with the ``available`` variants may be offered to a machine.

    An empty list means that its variants are unknown, and fits all machines.
    """
    return not available or bool(received(machine, available))


def blocker(machine: Bucket | Machine, version: str, available: Sequence[str]) -> str:
    """Return why a version does not fit a machine."""
    if unreported_variant.applies(machine):
        return unreported_variant.blocker(machine, version, available)
    return f"{version} lacks the variant {machine.variant}"


def remedy(machine: Bucket | Machine, version: str, available: Sequence[str]) -> str:
    """Return what the owner can do about the :func:`blocker`, as a sentence."""
    if unreported_variant.applies(machine):
        return unreported_variant.remedy(machine, version)
    architecture = variant.architecture(machine.variant)
    if architecture not in map(variant.architecture, available):
        return f'Ship a release whose recipe has "{architecture}" in `architectures` below `[os]`.'
    flavour = variant.flavour(machine.variant)
    return f'Ship a release whose recipe has "{flavour}" in `flavours` below `[kernel]`.'
