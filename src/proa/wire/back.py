"""The owner's signed permission to downgrade from a version, a field of the TUF targets metadata.

::

    "x-proa-back": {"1.2.0": {"to": ["1.1.0", "1.0.0"], "until": "2027-01-09T00:00:00Z"}}

Until then, machines that run 1.2.0 install one of the older versions if the server offers it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

FIELD = "x-proa-back"


@dataclass(frozen=True)
class WayBack:
    """The older versions that machines may downgrade ``to``, newest first, and ``until`` when."""

    to: tuple[str, ...]
    until: datetime

    def dump(self) -> dict[str, Any]:
        """Return the JSON object of this permission."""
        return {"to": list(self.to), "until": f"{self.until.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"}


def load(fields: Mapping[str, Any]) -> dict[str, WayBack]:
    """Return the permissions in the fields of the targets metadata. Invalid ones are ignored."""
    ways = {}
    entries = fields.get(FIELD)
    for version, entry in entries.items() if isinstance(entries, dict) else ():
        with contextlib.suppress(KeyError, TypeError, ValueError):
            until = datetime.fromisoformat(entry["until"])
            if isinstance(entry["to"], list) and until.tzinfo:
                ways[version] = WayBack(tuple(map(str, entry["to"])), until)
    return ways
