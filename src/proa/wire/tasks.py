"""What a workstation asks of a fleet's machines, and the state that they report.

The workstation sends a :class:`Task` as one line of JSON, followed by its archive if it has one.
The machine answers with lines of JSON: progress, and then a result or an error. Tasks about an
application are in :mod:`proa.wire.apps`, and :mod:`proa.machine.tasks` performs those here.
"""

from __future__ import annotations

import json
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, is_dataclass
from enum import Enum, StrEnum
from typing import Any

from proa.wire.errors import ErrorKind, UserError
from proa.wire.fleet_map import FleetMap
from proa.wire.text import printable

VERSION = 4
"""Raise it when a record here changes. A machine whose release has a lower number runs the
workstation's copy of :mod:`proa.machine.tasks`, so a new setting needs no new release."""

PROGRAM = "/usr/lib/proa/task"
"""Takes the workstation's :data:`VERSION` as its argument, and a task on standard input."""
TOO_OLD = 91
"""Its exit status if it has a lower version."""

SERVER_HOME = "/var/lib/proa-server"
BUILDER_HOME = "/var/lib/proa-builder"
AUTOPILOT_UNIT = "proa-autopilot.service"
MARK = ".mark"
"""The file with which a directory that a workstation has sent identifies its content."""

WATCH_FILE = "/etc/proa/fleet/watch.json"
"""Has the :class:`Watch` of a machine that watches the first one."""

HEARTBEAT_SECONDS = 20
RELEASE = b"release\n"


@dataclass(frozen=True, kw_only=True)
class Settings:
    """What `proa deploy` and `proa install` give every machine, besides the cloud-config.

    :func:`proa.fleet.desired.settings` chooses them, and :mod:`proa.machine.tasks.settings` turns
    them into files. A new field needs a default, which stands for what machines had before.
    """

    name: str
    """The machine's name in the fleet."""
    is_first: bool
    generation: int
    """It grows with each new first machine."""
    server_url: str
    update_url: str
    """Where this machine checks for updates."""
    certificate: str
    channel: str
    open_ports: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class WebhookMessage:
    """A POST request that a machine may send later."""

    url: str = field(repr=False)
    headers: Mapping[str, str]
    body: str
    has_time: bool
    """Whether the body is JSON whose fields ``id`` and ``at`` the sender must set."""


@dataclass(frozen=True, kw_only=True)
class Watch:
    """What a machine needs to report that the first machine is down."""

    earlier: tuple[str, ...]
    """The hosts of the machines that report it instead, if one of them is up."""
    machine_down: WebhookMessage
    server_down: WebhookMessage
    back: WebhookMessage


class Directory(StrEnum):
    """The directories of a first machine that a workstation replaces as a whole."""

    SOURCE = f"{BUILDER_HOME}/source"
    RECIPE = f"{BUILDER_HOME}/fleet"
    ENVIRONMENT = f"{BUILDER_HOME}/settings"
    AUTOPILOT_KEYS = f"{BUILDER_HOME}/home/keys"
    ONLINE_KEYS = f"{SERVER_HOME}/keys/online"
    SERVER_DATA = SERVER_HOME


# --- The state ---


@dataclass(frozen=True, kw_only=True)
class AppState:
    """An application on one machine."""

    revision: int = 0
    """The revision that runs, or 0."""
    was_removed: bool = False
    source_hash: str = ""
    """Identifies the files, variables and settings that it was deployed from, if that is known."""
    source_revision: int = 0
    """The first revision with that source. Automatic updates do not change it."""
    user: str = ""
    """Who has deployed that revision, if it is still in the history."""


@dataclass(frozen=True, kw_only=True)
class ClusterState:
    """A machine's part in a cluster, and in Kubernetes."""

    is_configured: bool = False
    is_owners: bool = False
    """Whether the owner has declared the cluster, or another etcd. Then a fleet leaves it alone."""
    joined_through: str = ""
    """The server's URL, if it has joined as a part of the fleet and not by itself."""
    token: str = ""
    """The ID of the join token with which it renews its certificate."""
    authority: str = field(default="", repr=False)
    name: str = ""
    """Its name in the cluster, once it has joined."""
    is_member: bool = False
    members: tuple[str, ...] = ()
    size: int = 0
    """How many members there should be. Only a member with a quorum knows this and the next two."""
    machines: tuple[str, ...] = ()
    is_used: bool = True
    """Whether etcd has keys, services or settings of the owner."""
    kubernetes: str = ""
    """The minor version that it runs or waits for."""
    is_node: bool = False
    control_planes: int = 0
    """How many the cluster aims for. Only a first machine whose Kubernetes answers knows that."""


@dataclass(frozen=True, kw_only=True)
class NetworkState:
    """A machine's part in the fleet's private network."""

    fleet_map: FleetMap = field(default_factory=FleetMap)
    public_key: str = ""
    """It has none until the fleet gets a second machine."""
    addresses: tuple[str, ...] = ()
    """Those with which it reaches other networks."""


@dataclass(frozen=True, kw_only=True)
class ServerState:
    """What a first machine has."""

    marks: Mapping[Directory, str] = field(default_factory=dict)
    copies: Mapping[str, str] = field(default_factory=dict)
    """The marks of the autopilot's copies of applications."""
    proa_version: str = ""
    """The version of Proa that the autopilot runs."""
    has_autopilot_login: bool = False
    roots: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The repository's root metadata, by file name."""
    webhooks: Mapping[str, str] = field(default_factory=dict)
    """The marks of those that have accepted a test message, by their variable."""


@dataclass(frozen=True, kw_only=True)
class State:
    """What a machine has and runs."""

    machine_id: str = ""
    hostname: str = ""
    version: str = ""
    architecture: str = ""
    variant: str = ""
    memory: int = 0
    """In bytes."""
    fleet_id: str = ""
    """The fleet for which it was installed."""
    name: str = ""
    generation: int = 0
    settings: Settings | None = None
    """None if it has none, or if its files no longer match them."""
    deployed: int = 0
    """The fleet's count of changes when this machine got its last one."""
    cloud_config: str = ""
    """The document's sha256, or "" while a configuration is on trial."""
    watch: str = ""
    """The sha256 of its :data:`WATCH_FILE`, or ""."""
    apps: Mapping[str, AppState] = field(default_factory=dict)
    cluster: ClusterState = ClusterState()
    network: NetworkState = NetworkState()
    server: ServerState = ServerState()


# --- Tasks for every machine ---


class Task:
    """A request to a machine. It rejects one whose ``replaces`` is not what it has."""


@dataclass(frozen=True)
class GetState(Task):
    """Return the :class:`State`."""

    wait_for_boot: bool = False


@dataclass(frozen=True)
class Configure(Task):
    """Apply the settings. A machine that is no longer the first one stops its update server."""

    settings: Settings
    replaces: Settings | None


@dataclass(frozen=True)
class CountChange(Task):
    """Set :attr:`State.deployed`, which keeps older checkouts from undoing a change."""

    deployed: int
    replaces: int


@dataclass(frozen=True)
class SetWatch(Task):
    """Store a :class:`Watch` as JSON. Without one, stop watching the first machine."""

    document: str = field(repr=False)


@dataclass(frozen=True)
class TryCloudConfig(Task):
    """Apply the document in the archive. Return why it was undone, or "" if it is on trial."""

    replaces: str


@dataclass(frozen=True)
class EndTrial(Task):
    """Keep or undo the cloud-config that is on trial."""

    keep: bool


@dataclass(frozen=True)
class CheckForUpdates(Task):
    """Contact the update server, with a token for enrolment. Return the output of the check."""

    token: str = field(repr=False)


@dataclass(frozen=True)
class FinishEnrolment(Task):
    """Delete that token, and begin the regular checks."""


@dataclass(frozen=True)
class CreateKey(Task):
    """Return the public key for the private network. A machine creates its key only once."""


@dataclass(frozen=True)
class MergeMap(Task):
    """Merge a map into the machine's own, and apply it. Return the result as JSON."""

    fleet_map: FleetMap
    repairs: bool = False
    """Whether to apply it even if it has not changed."""


@dataclass(frozen=True)
class CheckPeers(Task):
    """Return those of some machines that do not answer in the private network, as words."""

    names: tuple[str, ...]
    seconds: int


@dataclass(frozen=True, kw_only=True)
class JoinCluster(Task):
    """Join the fleet's cluster, or use a new token for it. Maybe also run Kubernetes."""

    join: str = field(repr=False)
    server_url: str
    leaves: bool = False
    """Whether to leave an earlier cluster first. The result is that of :class:`LeaveCluster`."""
    is_private: bool = False
    """Whether to join with the address in the private network."""
    members: tuple[str, ...] = ()
    """The addresses of the members, one of which it must reach."""
    kubernetes: str = ""
    """The minor version."""
    replaces_version: bool = False
    """Whether it waits for a version that the recipe no longer has."""
    waits: bool = False
    """Whether to wait until etcd lists the machine."""


@dataclass(frozen=True)
class LeaveCluster(Task):
    """Leave the fleet's cluster. Return the directory that keeps etcd's data, or ""."""


@dataclass(frozen=True)
class RemoveFromCluster(Task):
    """Remove another machine, by its name in the cluster."""

    name: str
    restores: bool = False
    """Whether to continue as the only member if there is no quorum."""


@dataclass(frozen=True)
class ResizeCluster(Task):
    """Set the number of members. With 1, this machine stays a member."""

    size: int


@dataclass(frozen=True)
class ReserveApp(Task):
    """Wait until no other command changes an application on several machines.

    The reservation lasts while the workstation sends a line every :data:`HEARTBEAT_SECONDS`.
    """

    app: str
    user: str


@dataclass(frozen=True)
class HoldRequests(Task):
    """Let an application's requests wait until the workstation sends :data:`RELEASE`.

    The first result says that they wait, and the second has their ``Delays``. The hold also ends
    without the heartbeat.
    """

    app: str


@dataclass(frozen=True)
class RecordSource(Task):
    """Add the hash of its source to a revision. Release 0.3.0 does not store it by itself."""

    app: str
    revision: int
    source_hash: str


# --- Tasks for the first machine ---


@dataclass(frozen=True)
class ReplaceDirectory(Task):
    """Replace a directory with the content of the archive."""

    directory: Directory
    replaces: str
    """Its mark."""


@dataclass(frozen=True)
class ReplaceCopy(Task):
    """Give the autopilot the archive as its copy of an application."""

    app: str


@dataclass(frozen=True)
class RemoveCopy(Task):
    """Delete the autopilot's copy of an application."""

    app: str


@dataclass(frozen=True)
class SetCertificate(Task):
    """Give the update server a certificate with its key, and stop it."""

    pem: str = field(repr=False)


@dataclass(frozen=True)
class StartServer(Task):
    """Start the update server unless it runs."""


@dataclass(frozen=True)
class StartAutopilot(Task):
    """Start a run of the autopilot."""

    environment: str = field(default="", repr=False)
    """The variables with its login, if it needs a new one."""


@dataclass(frozen=True, kw_only=True)
class TryWebhook(Task):
    """Post a test message, or get a URL without a body. Return why that has failed, or ""."""

    variable: str
    mark: str
    url: str = field(repr=False)
    headers: Mapping[str, str]
    body: str
    proxies: Mapping[str, str] = field(repr=False)
    """The variables of server.env that override the machine's proxy."""


@dataclass(frozen=True)
class CreateLogin(Task):
    """Return a new token of an administrator."""

    name: str


@dataclass(frozen=True)
class DownloadRelease(Task):
    """Send a tar archive with the repository's metadata and the files of a version."""

    version: str


@dataclass(frozen=True)
class DownloadRoots(Task):
    """Send a tar archive with the public roots of the autopilot's keys."""


# --- On the wire ---


def dump(task: Task, archive_size: int = 0) -> bytes:
    """Return the line that begins a task."""
    values = asdict(typing.cast(Any, task))
    return encode({"task": type(task).__name__, "size": archive_size, "values": values})


def load(line: bytes) -> tuple[Task, int]:
    """Return the task in a line, and the size of its archive."""
    kinds = {kind.__name__: kind for kind in Task.__subclasses__()}
    try:
        document = json.loads(line)
        return decode(kinds[document["task"]], document["values"]), int(document["size"])
    except (ValueError, KeyError, TypeError):
        raise UserError("the machine cannot read the task") from None


def encode(event: Mapping[str, object]) -> bytes:
    """Return a line of JSON."""
    return json.dumps(event).encode() + b"\n"


def error_event(error: UserError) -> dict[str, object]:
    """Return the event that :func:`follow` raises again."""
    is_outdated = error.kind is ErrorKind.WRONG_STATE
    return {"error": error.message, "hint": error.hint or "", "is_outdated": is_outdated}


def follow(lines: Iterable[bytes], machine: str, progress: Callable[[str], None]) -> Any:
    """Pass on the progress of a task. Return its result, or None if the lines end before it."""
    for line in lines:
        try:
            event = dict(json.loads(line))
        except (ValueError, TypeError):
            continue  # a login script has printed it
        if "result" in event:
            return event["result"]
        if "error" in event:
            raise UserError(
                f"{machine}: {printable(str(event['error']))}",
                hint=printable(str(event.get("hint", ""))) or None,
                kind=ErrorKind.WRONG_STATE if event.get("is_outdated") else ErrorKind.FAILED,
            )
        if "progress" in event:
            progress(printable(str(event["progress"])))
    return None


def decode[T](record: type[T], document: object) -> T:
    """Return a record from JSON, or raise TypeError or ValueError. Unknown fields are ignored."""
    return typing.cast(T, _value(record, document))


def _value(kind: Any, value: Any) -> Any:
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if origin is types.UnionType:
        return None if value is None else _value(arguments[0], value)
    if origin is tuple:
        return tuple(_value(arguments[0], item) for item in value)
    if origin is Mapping:
        items = dict(value).items()
        if issubclass(arguments[0], Enum):  # a later release may know more
            items = {key: item for key, item in items if key in list(arguments[0])}.items()
        return {_value(arguments[0], key): _value(arguments[1], item) for key, item in items}
    if isinstance(kind, type) and is_dataclass(kind):
        hints = typing.get_type_hints(kind)
        names = {known.name for known in fields(kind)} & dict(value).keys()
        return kind(**{name: _value(hints[name], value[name]) for name in names})
    if issubclass(kind, Enum):
        return kind(value)
    if not isinstance(value, kind):
        raise TypeError(f"expected {kind.__name__}")
    return value
