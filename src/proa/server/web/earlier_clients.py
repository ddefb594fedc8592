"""Keep new values of enumerations away from clients that would reject the whole answer.

The clients of 0.2.0 and 0.3.0 do that, and so do those generated from their OpenAPI documents. They
do not name their version, so all get the values that both releases know. Later clients accept any
value, and send the header ``operations.ALL_VALUES``.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Mapping
from enum import Enum
from typing import Any

from proa.server.model import Stage
from proa.server.monitoring.issue import IssueKind
from proa.server.updates.conditions import Concern
from proa.wire.app_report import AppHealth, WarningKind

SUBSTITUTES: Mapping[type[Enum], Mapping[str, Enum]] = {
    Stage: {Stage.ABSENT: Stage.HEALTHY},
    AppHealth: {AppHealth.MOVED: AppHealth.UNKNOWN},
}
"""What earlier clients get instead of a new value."""

_ISSUE_KINDS = """
    database-damaged database-failing repository-unreadable rollout-stopped rollout-paused
    rollout-needs-approval rollout-overdue rollout-blocked no-release signature-expired
    signature-expiring release-unavailable release-waiting channel-empty machines-unhealthy
    disk-problem no-machine-running machines-missing app-backup-failed app-backup-overdue
    app-certificate app-not-deployed app-update-failed update-rolled-back update-deferred
    update-failed unknown-group release-rejected group-blocked variant-missing machines-behind
    machines-ahead lock-held enrolment-refused pending-limit-reached machines-pending token-expired
    token-expiring autopilot-overdue security-fix-held cluster-unhealthy join-refused
    certificate-expiring service-down configuration-failed webhook-failing
"""
_WARNING_KINDS = "backup-failed backup-overdue not-deployed update-failed certificate"
_CONCERNS = """
    unhealthy disk-problem update-failed unknown-group missing stopped-release update-deferred
    not-approved
"""

KNOWN: Mapping[type[Enum], frozenset[str]] = {
    IssueKind: frozenset(_ISSUE_KINDS.split()),
    WarningKind: frozenset(_WARNING_KINDS.split()),
    Concern: frozenset(_CONCERNS.split()),
}
"""The values of 0.3.0, which never change. Other values without a substitute are left out."""


class LeftOut(Exception):
    """A value is unknown to earlier clients, and has no substitute."""


def translate(value: Any) -> Any:
    """Return the result of an operation with only the values that earlier clients know.

    A field whose value is left out becomes None if that is its default. Otherwise, the nearest
    list or dictionary loses the entry.
    """
    if isinstance(value, Enum):
        return _member(value)
    if isinstance(value, dict):
        return _dictionary(value)
    if type(value) in (list, tuple):
        kept = []
        for item in value:
            with contextlib.suppress(LeftOut):
                kept.append(translate(item))
        return type(value)(kept)
    return _record(value) if dataclasses.is_dataclass(value) else value


def _member(member: Enum) -> Enum:
    enumeration = type(member)
    member = SUBSTITUTES.get(enumeration, {}).get(member.value, member)
    if enumeration in KNOWN and member.value not in KNOWN[enumeration]:
        raise LeftOut(member)
    return member


def _dictionary(entries: Mapping[Any, Any]) -> dict[Any, Any]:
    kept: dict[Any, Any] = {}
    for key, value in entries.items():
        with contextlib.suppress(LeftOut):
            key_type, item = translate(key), translate(value)
            # Only counts have an enumeration as their key.
            kept[key_type] = kept[key_type] + item if key_type in kept else item
    return kept


def _record(record: Any) -> Any:
    values = {}
    for field in dataclasses.fields(record):
        try:
            values[field.name] = translate(getattr(record, field.name))
        except LeftOut:
            if field.default is not None:
                raise
            values[field.name] = None
    return type(record)(**values)
