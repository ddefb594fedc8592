"""Handle machines up to 0.2.0, which report only what has become worse since an update."""

from __future__ import annotations

from proa.wire import omaha
from proa.wire.omaha import AppRequest
from proa.wire.text import printable


def problem(app: AppRequest) -> str:
    """Return the health problem that such a machine has reported, or ""."""
    if app.health or not app.worse:
        return ""
    return printable(app.worse[: omaha.MAX_HEALTH_PROBLEM])
