"""The operation that lists the activity log."""

from __future__ import annotations

from proa.server.context import RequestContext
from proa.server.store import activity
from proa.server.store.activity import ActivityEntry
from proa.server.updates.inventory import check_page_size


def list_activity(
    context: RequestContext,
    *,
    before: int | None = None,
    limit: int = 50,
    reports: bool = False,
    query: str = "",
) -> list[ActivityEntry]:
    """List the audit log, the newest entry first. `reports` adds the updates of machines.

    `query` is a part of an entry's text, subject or actor, or the beginning of a machine's name.
    Pass the last `id` as `before` to get the next page.
    """
    check_page_size(limit)
    with context.store.read() as db:
        last = None if before is None else max(min(before, 2**62), 0)
        return activity.latest(db, limit, last, reports=reports, text=query)
