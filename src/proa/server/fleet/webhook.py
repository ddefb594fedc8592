"""Send the alerts of the activity log to a URL, each at least once and in order."""

from __future__ import annotations

import httpx

from proa.server.store import activity, settings
from proa.server.store.database import Store
from proa.wire.errors import UserError

_SENT = "webhook"
"""The setting with the ID of the last entry that was sent."""
_SECONDS = 10


def check_url(url: str) -> None:
    """Raise :class:`UserError` unless alerts can be sent to a URL. It may contain a secret."""
    try:
        parsed = httpx.URL(url)
    except httpx.InvalidURL:
        parsed = httpx.URL()
    if parsed.scheme not in ("http", "https") or not parsed.host:
        raise UserError("the webhook is not an http or https URL", code=2)


def begin(store: Store) -> None:
    """Leave out the alerts from before the first webhook."""
    with store.write() as db:
        if settings.get(db, _SENT) is None:
            settings.save(db, _SENT, max((one.id for one in activity.alerts(db, 0)), default=0))


def deliver(store: Store, url: str) -> None:
    """Send the new alerts, or raise :class:`UserError`."""
    with store.read() as db:
        alerts = activity.alerts(db, int(settings.get(db, _SENT) or 0))
    for alert in alerts:
        # Slack, Mattermost and Rocket.Chat show the field "text".
        text = f"Proa, channel {alert.subject}: {alert.text}"
        document = {"id": alert.id, "at": alert.at, "channel": alert.subject, "text": text}
        try:
            status = httpx.post(url, json=document, timeout=_SECONDS).status_code
        except httpx.HTTPError as error:
            raise UserError(f"cannot reach the webhook: {type(error).__name__}") from None
        if not httpx.codes.is_success(status):
            raise UserError(f"the webhook has answered with status {status}")
        with store.write() as db:
            settings.save(db, _SENT, max(alert.id, int(settings.get(db, _SENT) or 0)))
