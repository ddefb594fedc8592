"""Do not blame a release for the machines that an autoscaler replaced while the server was down.

The server's clock stands still during an outage, and it hears of no shutdown. So the machines that
were trying a version seem to have died within minutes. The ages of the machines tell how many would
have gone anyway: as many as had joined in the same length of time before the outage.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from sqlalchemy import Connection

from proa.server.model import Rollout, stamp
from proa.server.store import channels, machines
from proa.server.updates import attrition
from proa.server.updates.attrition import Turnover

_SINCE_OUTAGE = timedelta(hours=2)
"""When machines have had their time to return from an outage, it has ended less than this ago."""


def settle_replaced(db: Connection, rollout: Rollout, now: datetime) -> None:
    """Do not count the machines lost in an outage against a rollout, if turnover explains them.

    Call this after an outage of the server, just before machines can count as missing again.
    """
    cutoff = stamp(now - _SINCE_OUTAGE)
    expected = machines.expected_in(channels.followers(db, rollout.channel))
    is_lost = expected & machines.last_seen_before(cutoff)
    last_report = machines.last_report(db, is_lost)
    if not last_report:
        return
    began = datetime.fromisoformat(last_report)
    is_old = expected & machines.first_seen_before(cutoff)
    is_young = is_old & ~machines.first_seen_before(stamp(began - (now - began)))
    old = machines.matching(db, is_old)
    lost = machines.matching(db, is_lost)
    turnover = Turnover(
        machines=sum(old.values()),
        joined_before=sum(machines.matching(db, is_young).values()),
        joined_since=sum(machines.matching(db, expected & ~is_old).values()),
    )
    trying = [bucket for bucket in old if attrition.is_trying(bucket, rollout)]
    if turnover.explains(
        lost=sum(lost.get(bucket, 0) for bucket in trying),
        among=sum(old[bucket] for bucket in trying),
    ):
        for bucket in trying:
            machines.update(db, machines.in_bucket(bucket) & is_lost, settled=1)
