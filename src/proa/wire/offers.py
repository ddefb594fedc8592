"""The versions that channels have without an update server, a field of the TUF targets metadata.

::

    "x-proa-channels": {"stable": [
        {"version": "1.1.0", "from": "2027-01-09T00:00:00Z", "until": "2027-01-12T00:00:00Z"},
        {"version": "1.0.0", "from": "2026-12-01T00:00:00Z", "until": "2026-12-01T00:00:00Z"}]}

Each machine has its own moment between the two times. Before it, the next entry applies.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from proa.wire.version import VersionError, parse

FIELD = "x-proa-channels"


@dataclass(frozen=True)
class SignedOffer:
    """A version that reaches the first machine at ``start``, and the last one at ``end``."""

    version: str
    start: datetime
    end: datetime

    def turn_of(self, machine_id: str) -> datetime:
        """Return when a machine gets it. With each version, other machines come first."""
        digest = hashlib.sha256(f"{machine_id} {self.version}".encode()).digest()
        return self.start + (self.end - self.start) * (int.from_bytes(digest[:4]) / 2**32)

    def dump(self) -> dict[str, str]:
        """Return its JSON object."""
        return {"version": self.version, "from": _stamp(self.start), "until": _stamp(self.end)}


Channels = dict[str, list[SignedOffer]]
"""The offers of each channel, the latest first."""


def load(fields: Mapping[str, Any]) -> Channels:
    """Return the channels in the fields of the targets metadata. Invalid ones are ignored."""
    channels = {}
    entries = fields.get(FIELD)
    for name, channel_offers in entries.items() if isinstance(entries, dict) else ():
        with contextlib.suppress(KeyError, TypeError, ValueError, OverflowError, VersionError):
            channels[name] = [_offer(entry) for entry in channel_offers]
    return channels


def dump(channels: Channels) -> dict[str, list[dict[str, str]]]:
    """Return the value of the field."""
    return {
        name: [offer.dump() for offer in channel_offers]
        for name, channel_offers in channels.items()
    }


def with_offer(earlier: Sequence[SignedOffer], new: SignedOffer) -> list[SignedOffer]:
    """Return a channel's offers with a new one, back to the last that all machines have had."""
    kept = [new]
    for offer in earlier:
        if parse(offer.version) < parse(new.version):
            kept.append(offer)
            if offer.end <= new.start:
                break
    return kept


def _offer(entry: Mapping[str, str]) -> SignedOffer:
    start, end = (datetime.fromisoformat(entry[key]).astimezone(UTC) for key in ("from", "until"))
    return SignedOffer(str(parse(entry["version"])), start, end)


def _stamp(moment: datetime) -> str:
    return f"{moment.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
