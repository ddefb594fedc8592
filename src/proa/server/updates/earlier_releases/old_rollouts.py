"""Handle rollouts that a server up to 0.2.0 has stored."""

from __future__ import annotations

from sqlalchemy import Connection

from proa.server.model import Rollout
from proa.server.repository.catalogue import Catalogue
from proa.server.store import channels
from proa.server.updates import waves


def is_done_without_final_wave(rollout: Rollout) -> bool:
    """Return whether a rollout was done before servers opened a wave for latecomers."""
    return rollout.was_done and not rollout.final_wave


def add_variants(db: Connection, rollout: Rollout, catalogue: Catalogue) -> Rollout:
    """Store the variants of a rollout's release if it lacks them. Return the rollout."""
    release = catalogue.releases.get(rollout.version)
    if release and release.variants != rollout.variants:
        return channels.save_rollout(db, waves.with_variants(rollout, release.variants))
    return rollout
