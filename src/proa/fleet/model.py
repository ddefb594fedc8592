"""What a fleet's directory asks for, and the steps that get the machines there."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from proa.wire.tasks import Directory, Settings, Task

if TYPE_CHECKING:  # the server's libraries are slow to import
    from proa.server.store.clusters import ClusterMachine


@dataclass(frozen=True, kw_only=True)
class DesiredApp:
    """An application as the directory has it now."""

    name: str
    machines: tuple[str, ...]
    source_hash: str
    """It is "" if this computer cannot read the application's files."""
    known_revision: int = 0
    """The newest revision whose changes the directory has."""
    attempted: tuple[str, ...] = ()
    """The hashes that this computer has sent since its last good deployment."""
    user: str = ""
    """Who runs the command, as the history names them."""
    skip_reason: str = ""
    """Why this computer must not deploy it."""
    copy_mark: str = ""
    """Identifies the copy that the autopilot should have."""


@dataclass(frozen=True, kw_only=True)
class Desired:
    """All that the directory asks for."""

    settings: Mapping[str, Settings]
    """Those of each machine. The first machine comes first, and the others as they were added."""
    deployed: int = 0
    """The count of changes that the directory has."""
    cloud_config: bytes = field(default=b"", repr=False)
    kubernetes: tuple[str, ...] = ()
    """The recipe's minor versions."""
    apps: tuple[DesiredApp, ...] = ()
    marks: Mapping[Directory, str] = field(default_factory=dict)
    """Those of the first machine's directories that this computer has the content of."""
    proa_version: str = ""
    may_overwrite: bool = False
    """Whether changes that the directory lacks may be undone."""

    @property
    def first(self) -> str:
        return next(iter(self.settings))


@dataclass(frozen=True, kw_only=True)
class Registration:
    """What the update server knows about the fleet's cluster."""

    has_cluster: bool = False
    authority: str = ""
    """The certificate of its authority. A server of release 0.3.0 does not send it."""
    tokens: frozenset[str] = frozenset()
    """The IDs of its join tokens."""
    machines: tuple[ClusterMachine, ...] = ()
    is_private: bool = False


@dataclass(frozen=True)
class RunTask:
    """Give a machine a task that needs nothing else. Without ``what``, no line is printed."""

    machine: str
    what: str
    task: Task


@dataclass(frozen=True)
class SendSettings:
    """Give a machine its settings. It has none, or damaged ones, if ``replaces`` is None."""

    machine: str
    settings: Settings
    replaces: Settings | None
    what = "the update settings"

    @property
    def changed_fields(self) -> list[str]:
        earlier = vars(self.replaces or self.settings)
        return [name for name, value in vars(self.settings).items() if value != earlier[name]]


@dataclass(frozen=True)
class SendCloudConfig:
    """Try a cloud-config, and keep it if the machine works and still admits the owner."""

    machine: str
    document: bytes = field(repr=False)
    replaces: str
    what = "cloud-config.yaml"


@dataclass(frozen=True, kw_only=True)
class JoinCluster:
    """Get a join token from the update server, and give it to a machine."""

    machine: str
    leaves: bool = False
    """Whether it is still in a cluster that the server does not know."""
    is_private: bool = True
    """Whether the cluster uses the private network. One that began with Kubernetes does not."""
    size: int = 1
    """How many members form the cluster, if the server has to create it."""
    kubernetes: str = ""
    replaces_version: bool = False
    waits: bool = True
    """False if the cluster cannot work before later steps."""

    @property
    def what(self) -> str:
        return "the settings for Kubernetes" if self.kubernetes else "the settings for the cluster"


@dataclass(frozen=True)
class ChangeCluster:
    """Let a member remove a machine, or change the number of members."""

    machine: str
    what: str
    task: Task


@dataclass(frozen=True)
class DeleteCluster:
    """Let the update server forget a cluster that is lost, or no longer needed."""

    machine: str
    what = "the end of the cluster"


@dataclass(frozen=True)
class LeaveCluster:
    """Take the last machine out of a cluster that the update server no longer knows."""

    machine: str
    what = "the removal of the old cluster's settings"


ClusterStep = JoinCluster | ChangeCluster | DeleteCluster | LeaveCluster


@dataclass(frozen=True)
class ClusterPlan:
    """The steps for the cluster in their order, and why others are not possible now."""

    steps: tuple[ClusterStep, ...] = ()
    warning: str = ""


@dataclass(frozen=True)
class SendDirectory:
    """Replace one of the first machine's directories."""

    machine: str
    what: str
    directory: Directory
    replaces: str


@dataclass(frozen=True)
class SendCopy:
    """Give the autopilot a copy of an application, unless its deployment has failed."""

    machine: str
    app: str
    what = ""


@dataclass(frozen=True)
class SkipMachine:
    """Report a machine that does not answer."""

    machine: str
    reason: str
    what = SendCloudConfig.what


@dataclass(frozen=True)
class ConnectMachines:
    """Give all machines the fleet's map, and check that they reach each other."""

    outdated: tuple[str, ...]
    """The machines whose peers change."""
    what = "the private network"


@dataclass(frozen=True)
class DeployApp:
    """Deploy an application to one machine after another."""

    app: str
    replaces: Mapping[str, int]
    """The revision on each of its machines."""


@dataclass(frozen=True)
class RecordRevision:
    """Note in the directory that the machines already run its files as this revision."""

    app: str
    revision: int


MachineStep = (
    RunTask | SendSettings | SendCloudConfig | ClusterStep | SendDirectory | SendCopy | SkipMachine
)
Step = MachineStep | ConnectMachines | DeployApp | RecordRevision


@dataclass(frozen=True)
class Plan:
    """The steps in their order."""

    steps: tuple[Step, ...]
    skipped: tuple[str, ...] = ()
    """Why applications are left out, one sentence each."""
    is_complete: bool = True
    """Whether the applications that are left out are known to be unchanged."""
