"""The record of a problem that needs a person."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum


class Level(StrEnum):
    """How urgent something is."""

    BAD = "bad"
    WARN = "warn"
    GOOD = "good"


class IssueKind(StrEnum):
    """What is wrong. Within a level, problems are listed in this order."""

    DATABASE_DAMAGED = "database-damaged"
    DATABASE_FAILING = "database-failing"
    SUPERVISOR_FAILING = "supervisor-failing"
    REPOSITORY_UNREADABLE = "repository-unreadable"
    ROLLOUT_STOPPED = "rollout-stopped"
    ROLLOUT_PAUSED = "rollout-paused"
    ROLLOUT_NEEDS_APPROVAL = "rollout-needs-approval"
    ROLLOUT_OVERDUE = "rollout-overdue"
    ROLLOUT_BLOCKED = "rollout-blocked"
    NO_RELEASE = "no-release"
    SIGNATURE_EXPIRED = "signature-expired"
    SIGNATURE_EXPIRING = "signature-expiring"
    RELEASE_UNAVAILABLE = "release-unavailable"
    RELEASE_WAITING = "release-waiting"
    CHANNEL_EMPTY = "channel-empty"
    DISK_FULL = "disk-full"
    APP_DOWN = "app-down"
    MACHINES_UNHEALTHY = "machines-unhealthy"
    DISK_PROBLEM = "disk-problem"
    DISK_FILLING = "disk-filling"
    MEMORY_SHORT = "memory-short"
    NO_MACHINE_RUNNING = "no-machine-running"
    MACHINES_MISSING = "machines-missing"
    APP_RAN_TWICE = "app-ran-twice"
    APP_OUT_OF_MEMORY = "app-out-of-memory"
    APP_HUNG = "app-hung"
    APP_JOB_FAILED = "app-job-failed"
    APP_BACKUP_FAILED = "app-backup-failed"
    APP_BACKUP_OVERDUE = "app-backup-overdue"
    APP_DRILL_FAILED = "app-drill-failed"
    APP_CERTIFICATE = "app-certificate"
    APP_NOT_DEPLOYED = "app-not-deployed"
    APP_UPDATE_FAILED = "app-update-failed"
    APPS_UNLISTED = "apps-unlisted"
    UPDATE_ROLLED_BACK = "update-rolled-back"
    UPDATE_DEFERRED = "update-deferred"
    UPDATE_FAILED = "update-failed"
    UNKNOWN_GROUP = "unknown-group"
    RELEASE_REJECTED = "release-rejected"
    GROUP_BLOCKED = "group-blocked"
    VARIANT_MISSING = "variant-missing"
    MACHINES_BEHIND = "machines-behind"
    MACHINES_AHEAD = "machines-ahead"
    LOCK_HELD = "lock-held"
    ENROLMENT_REFUSED = "enrolment-refused"
    PENDING_LIMIT_REACHED = "pending-limit-reached"
    MACHINES_PENDING = "machines-pending"
    TOKEN_EXPIRED = "token-expired"  # noqa: S105 - not a secret
    TOKEN_EXPIRING = "token-expiring"  # noqa: S105 - not a secret
    AUTOPILOT_OVERDUE = "autopilot-overdue"
    AUTOPILOT_FAILING = "autopilot-failing"
    SECURITY_FIX_HELD = "security-fix-held"
    KUBERNETES_ENDED = "kubernetes-ended"
    KUBERNETES_ENDING = "kubernetes-ending"
    CLUSTER_UNHEALTHY = "cluster-unhealthy"
    JOIN_REFUSED = "join-refused"
    CERTIFICATE_EXPIRING = "certificate-expiring"
    SERVICE_DOWN = "service-down"
    CONFIGURATION_FAILED = "configuration-failed"
    WEBHOOK_FAILING = "webhook-failing"
    HEARTBEAT_FAILING = "heartbeat-failing"


@dataclass(frozen=True)
class Issue:
    """A problem that needs a person."""

    level: Level
    text: str
    """What is wrong, and its cause."""
    topic: str
    """The dashboard's page with the details."""
    filters: dict[str, str] = field(default_factory=dict)
    """The parameters for that page."""
    id: str = ""
    """Stays the same while the problem lasts, even if its kind, level or machines change."""
    kind: IssueKind | None = None
    command: str = ""
    """What to run next."""
    channel: str = ""
    """Empty unless the problem concerns one channel."""
    machines: int = 0
    """The number of affected machines."""
    occurrence: str = ""
    """Changes if the problem has ended and begun again. It is empty for most kinds."""
    causes: dict[str, str] = field(default_factory=dict)
    """The first affected machines by name, each with its cause."""
