"""Find out which units of the system and of lingering users run, and who has stopped the others."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime

from proa.machine.health import checks, journal
from proa.machine.system import lingering
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.lingering import User
from proa.machine.system.machine import System
from proa.wire.findings import Cause, Finding, Role, State
from proa.wire.record import dataclass, field, replace

JOURNAL = "journal"
"""The part that is broken if the journal cannot be read."""
RESTARTS = 3
RECOVERED = 60
"""After :data:`RESTARTS` failures, a program counts as running only after so many seconds."""
SHORTEST_RUN = 5
"""A program that is restarted and ends within so many seconds does no work."""

_PROPERTIES = (
    *("Id", "Type", "ActiveState", "SubState", "Result", "Job", "InvocationID", "NRestarts"),
    *("UnitFileState", "WantedBy", "RequiredBy", "TriggeredBy", "Transient", "RemainAfterExit"),
    *("FragmentPath", "SourcePath", "DropInPaths", "ExecStart", "ExecMainStatus"),
    *("InactiveExitTimestamp", "ActiveEnterTimestamp", "InactiveEnterTimestamp"),
    *("InactiveExitTimestampMonotonic", "ActiveEnterTimestampMonotonic", "ExecMainExitTimestamp"),
    *("ConditionResult", "ConditionTimestampMonotonic"),
)
_PATTERNS = ("*.service", "*.socket", "*.timer")
_BASIC = "basic.target"
_MULTI_USER = "multi-user.target"
# These start and end all the time, or run the health check.
_IGNORED = re.compile(r".*getty.*|user-runtime-dir@.*|modprobe@.*|proa-(?!cluster|names|script@).*")
_OF_SYSTEMD = re.compile(r"systemd-(?!nspawn@|run).*\.(socket|timer)|systemd-[^@]*\.service")
# In these states, these units have no problem, and have started nothing.
_IDLE_STATES = ("dead", "exited", "listening", "running", "waiting")
_IDLE = re.compile(
    r"(?!docker\.).*\.(socket|timer)|(emergency|rescue|sshd-keygen|sshd@.*)\.service"
)
_ENGINE = re.compile(r"\b(docker|podman|systemd-nspawn|lxc-start)\b")
_ARGUMENTS = re.compile(r"argv\[\]=(.*?) ; ignore_errors")
_OWNERS_ETC = "/.etc/upper"


@dataclass(frozen=True)
class Unit:
    """The properties of a unit, as `systemctl show` prints them."""

    properties: Mapping[str, str]
    user: User | None = None

    def __getitem__(self, name: str) -> str:
        return self.properties.get(name, "")

    @property
    def part(self) -> str:
        return part_of(self["Id"], self.user)

    @property
    def uid(self) -> int | None:
        return self.user.uid if self.user else None

    def time(self, event: str) -> float:
        """Return the time of an event such as ``ActiveEnter`` in seconds since 1970, or 0."""
        if not (match := re.search(r"\d{4}-\S+ \S+", self[f"{event}Timestamp"])):
            return 0
        return datetime.fromisoformat(match[0]).replace(tzinfo=UTC).timestamp()

    def monotonic(self, event: str) -> float:
        return int(self[f"{event}TimestampMonotonic"] or 0) / 1e6

    @property
    def is_enabled(self) -> bool:
        enabled = self["UnitFileState"] in ("enabled", "enabled-runtime", "generated")
        return enabled and bool(self["WantedBy"] or self["RequiredBy"])

    @property
    def is_active(self) -> bool:
        return self["ActiveState"] in ("active", "reloading", "refreshing")

    @property
    def is_of_release(self) -> bool:
        """Return whether a release may add, change and remove this unit."""
        if self["Id"] in checks.SERVICES or self["Id"].startswith("user@"):
            return True
        return self["FragmentPath"].startswith("/usr/") and not _ENGINE.search(self["ExecStart"])

    @property
    def is_script(self) -> bool:
        """Return whether this unit runs a script of the cloud-config."""
        return self["Id"].startswith("proa-script@")

    @property
    def is_job(self) -> bool:
        """Return whether its commands end, although what they have started may keep running."""
        is_oneshot = self["Type"] == "oneshot"
        return is_oneshot or (self["RemainAfterExit"] == "yes" and self["SubState"] == "exited")

    def was_starting_at(self, time: float) -> bool:
        """Return whether the commands of this job were running at a time."""
        began = self.time("InactiveExit")
        ends = (self.time(event) for event in ("ActiveEnter", "ExecMainExit"))
        ended = max(*ends, 0 if self.is_active else self.time("InactiveEnter"))
        return 0 < began <= time and (self["ActiveState"] == "activating" or time <= ended)


@dataclass(frozen=True)
class Survey:
    """The loaded units, and what is known about this boot. Times are in seconds since 1970."""

    units: Sequence[Unit] = ()
    users: Sequence[User] = ()
    """The lingering users whose services run."""
    logged: Sequence[journal.JournalEntry] = ()
    began: float = 0
    began_monotonic: float = 0
    finished: float | None = 0
    """When the boot has finished, or None if it has not."""
    errors: Mapping[str, str] = field(default_factory=dict)
    """What could not be read, by part."""

    def is_after_boot(self, time: float) -> bool:
        return self.finished is not None and time > self.finished

    def named(self, *names: str) -> list[Unit]:
        """Return those of the system's units that are loaded, in the order of ``names``."""
        loaded = {unit["Id"]: unit for unit in self.units if unit.user is None}
        return [loaded[name] for name in names if name in loaded]

    def entries(self, unit: Unit) -> list[journal.JournalEntry]:
        """Return the stops and failures of a unit in this boot."""
        return [
            entry for entry in self.logged if entry.unit == unit["Id"] and entry.uid == unit.uid
        ]

    def was_stopped(self, unit: Unit) -> bool:
        """Return whether somebody has stopped or restarted a unit in this boot."""
        return any(entry.is_stop for entry in self.entries(unit))

    def starters(self, time: float) -> list[Unit]:
        """Return the jobs that may have started something at a time, the likeliest first."""
        jobs = (unit for unit in self.units if unit.is_job and unit.was_starting_at(time))
        running = (job for job in jobs if job.is_script or not job.is_of_release)
        return sorted(running, key=lambda job: -job.time("InactiveExit"))


def part_of(name: str, user: User | None) -> str:
    return f"unit {name} (user {user.name})" if user else f"unit {name}"


def starts_at_boot(starters: Sequence[Unit]) -> bool:
    """Return whether an enabled job has started something, and has left it running."""
    return bool(starters) and starters[0].is_enabled and starters[0]["ActiveState"] != "activating"


# --- Asking systemd -----------------------------------------------------------------------------


def survey(system: System, *, with_idle: bool = True) -> Survey:
    """Ask systemd for the units that may belong to the workload, or raise :class:`MachineError`.

    Without ``with_idle``, idle units that matter only in a comparison are left out.
    """
    units = {unit["Id"]: unit for unit in _show(system, None, with_idle=with_idle)}
    basic = units.pop(_BASIC)
    multi_user = units.pop(_MULTI_USER)
    all_units = list(units.values())
    active = {unit["Id"] for unit in all_units if unit.is_active}
    users = [user for user in lingering.users(system) if user.manager in active]
    errors = {}
    for user in users:
        try:
            all_units += _show(system, user)
        except MachineError as error:
            errors[part_of(user.manager, None)] = f"{user.manager}: {error.message}"
    began = basic.monotonic("ActiveEnter")
    try:  # last, so that it explains all these states
        logged = journal.stops_and_failures(system, began)
    except MachineError as error:
        logged = []
        errors[JOURNAL] = error.message
    return Survey(
        units=all_units,
        users=users,
        logged=logged,
        began=basic.time("ActiveEnter"),
        began_monotonic=began,
        finished=multi_user.time("ActiveEnter") if multi_user.is_active else None,
        errors=errors,
    )


def _show(system: System, user: User | None, *, with_idle: bool = True) -> list[Unit]:
    options = ("--all", "--plain", "--no-legend", "--full")
    lines = _systemctl(system, user, "list-units", *options, *_PATTERNS).splitlines()
    rows = [row for row in map(str.split, lines) if len(row) > 3]
    # Each unit that is shown takes time.
    names = [
        name
        for name, loaded, _, state, *_ in rows
        if loaded == "loaded" and not _IGNORED.fullmatch(name) and checks.lasting_name(name) == name
        if state.startswith("auto-restart") or not _OF_SYSTEMD.fullmatch(name)
        if with_idle or state not in _IDLE_STATES or not _IDLE.fullmatch(name)
    ]
    if user is None:
        names += [_BASIC, _MULTI_USER]
    if not names:
        return []
    properties = f"--property={','.join(_PROPERTIES)}"
    shown = _systemctl(system, user, "show", "--timestamp=us+utc", properties, "--", *names)
    return [Unit(_properties(block), user) for block in shown.split("\n\n")]


def _systemctl(system: System, user: User | None, verb: str, *arguments: str) -> str:
    command = ["systemctl", verb, *arguments]
    if user is not None:
        command = lingering.unconfined(["systemctl", "--user", verb, *arguments], user)
    result = system.run(command, 60)
    if result.code != 0:
        raise MachineError(Code.UNEXPECTED, f"systemctl {verb}: {checks.last_line(result)}")
    return result.output


def _properties(block: str) -> dict[str, str]:
    properties: dict[str, str] = {}
    for key, _, value in (line.partition("=") for line in block.split("\n")):
        properties[key] = properties.get(key, "") + value  # each command has a line
    return properties


# --- Findings -----------------------------------------------------------------------------------


def observe(system: System, boot: Survey) -> dict[str, Finding]:
    """Return the findings for all units."""
    findings = dict(_stopped_and_unloaded(boot))
    for unit in boot.units:
        if finding := of_unit(unit, boot, system.monotonic()):
            edited = _edited(system, unit)
            findings[unit.part] = replace(
                finding,
                parent=part_of(unit.user.manager, None) if unit.user else "",
                run=unit["InvocationID"],
                definition=str(edited) if edited else _command(unit),
                defined_after_boot=boot.is_after_boot(edited or _started_by_user(unit)),
            )
    for part, problem in boot.errors.items():
        findings[part] = Finding(State.BROKEN, problem)
    return findings


def _stopped_and_unloaded(boot: Survey) -> Iterator[tuple[str, Finding]]:
    """Yield the units that the owner has stopped, and that systemd has forgotten since."""
    loaded = {unit.part for unit in boot.units}
    users = {user.uid: user for user in boot.users}
    stopped = Finding(
        State.STOPPED, role=Role.TEMPORARY, cause=Cause.STOPPED, stopped_by_owner=True
    )
    for entry in boot.logged:
        is_known = entry.uid is None or entry.uid in users
        if entry.is_stop and is_known and entry.unit.endswith((".service", ".socket", ".timer")):
            part = part_of(entry.unit, None if entry.uid is None else users[entry.uid])
            if part not in loaded and not _IGNORED.fullmatch(entry.unit):
                yield part, stopped


def _edited(system: System, unit: Unit) -> float:
    """Return when the owner last changed the files of a unit in /etc, or 0."""
    paths = (unit["FragmentPath"], unit["SourcePath"], *unit["DropInPaths"].split())
    files = (system.path(_OWNERS_ETC + path[4:]) for path in paths if path.startswith("/etc/"))
    return max((file.stat().st_mtime for file in files if file.exists()), default=0)


def _started_by_user(unit: Unit) -> float:
    """Stand in for the time of a file in a home directory, which the health check cannot read."""
    is_own = unit.user is not None and unit["FragmentPath"].startswith(f"{unit.user.home}/")
    return unit.time("InactiveExit") if is_own else 0


def _command(unit: Unit) -> str:
    import hashlib  # a command may contain a password

    return hashlib.sha256(str(_ARGUMENTS.findall(unit["ExecStart"])).encode()).hexdigest()[:16]


def of_unit(unit: Unit, boot: Survey, now: float) -> Finding | None:
    """Return the finding for a unit, or None if it is no part of the workload."""
    is_transient = unit["Transient"] == "yes"
    is_service = unit["Id"].endswith(".service")
    if unit.is_script or (is_transient and (unit["TriggeredBy"] or not is_service)):
        return None  # such as the timer of a health check of Podman
    logged = boot.entries(unit)
    finding = _by_state(unit, boot, now, failures=sum(not entry.is_stop for entry in logged))
    last_stop = max((entry.monotonic for entry in logged if entry.is_stop), default=0)
    if last_stop > unit.monotonic("InactiveExit") and not unit.is_active:
        if finding is None or not finding.is_down:
            finding = Finding(State.STOPPED, role=Role.TEMPORARY, cause=Cause.STOPPED)
        return replace(finding, stopped_by_owner=True)
    has_generated_name = is_transient or ("@" in unit["Id"] and not unit.is_enabled)
    if finding and has_generated_name and not unit.is_of_release:
        return _with_starter(unit, finding, boot)
    return finding


def _by_state(unit: Unit, boot: Survey, now: float, failures: int) -> Finding | None:
    state = unit["ActiveState"]
    role = Role.PERMANENT if unit.is_enabled else Role.TEMPORARY
    # Users' units count only if they are in the record, which earlier releases did not put them in.
    broken_role = Role.PERMANENT if unit.user else Role.SYSTEM
    has_process = unit.is_active and unit["SubState"] == "running" and bool(unit["Type"])
    age = now - unit.monotonic("ActiveEnter") if has_process else None
    waits = unit["SubState"].startswith("auto-restart")
    restarts = int(unit["NRestarts"] or 0)
    seconds = 0 if state in ("activating", "deactivating") and failures >= RESTARTS else age
    if keeps_failing(min(restarts, failures), seconds) or (waits and unit["Result"] != "success"):
        return Finding(State.BROKEN, role=broken_role, age=age, cause=Cause.RESTARTING)
    if unit.is_of_release:
        return _of_release(unit, waits=waits)
    if waits or (restarts and not failures and age is not None):
        # A job that repeats itself.
        is_working = age is not None and age >= SHORTEST_RUN
        age = age if age is not None and age >= RECOVERED else None
        return Finding(State.RUNNING if is_working else State.FINISHED, role=role, age=age)
    if state == "failed":
        return Finding(State.FAILED, role=broken_role, cause=Cause.FAILED)
    has_run = unit.monotonic("InactiveExit") >= boot.began_monotonic > 0
    if unit.is_job:
        return _of_job(unit, has_run=has_run)
    if unit.is_active:
        return Finding(State.RUNNING, role=role, age=age)
    if state in ("activating", "deactivating") or unit["Job"]:
        return Finding(State.STARTING, role=role, cause=Cause.STARTING)
    if has_run:
        return Finding(State.FINISHED, role=role)
    return Finding(State.STOPPED, role=role, cause=Cause.NOT_STARTED)


def keeps_failing(failures: int, age: float | None) -> bool:
    """Return whether a program that has been restarted after failures has not recovered yet."""
    needed = RECOVERED if failures >= RESTARTS else SHORTEST_RUN
    return failures > 0 and age is not None and age < needed


def _of_release(unit: Unit, *, waits: bool) -> Finding | None:
    """Return the finding for a unit that matters only for its ports and containers."""
    if waits:
        return Finding(State.BROKEN, cause=Cause.RESTARTING) if not unit.user else None
    if checks.waits_for_cluster(unit["Id"], unit["SubState"]):  # a trial waits for it
        return Finding(State.STARTING, role=Role.TEMPORARY, cause=Cause.STARTING)
    is_running = unit.is_active and (unit["SubState"] == "running" or unit["Id"] in checks.SERVICES)
    return Finding(State.RUNNING, role=Role.TEMPORARY) if is_running else None


def _of_job(unit: Unit, *, has_run: bool) -> Finding | None:
    """Return the finding for a job, which counts only if it fails."""
    if unit.is_active:
        return Finding(State.RUNNING, role=Role.TEMPORARY)
    if unit["ActiveState"] != "inactive" or not has_run:
        return None
    # `systemctl reset-failed` hides a failure, but keeps its status.
    return FAILED_EARLIER if int(unit["ExecMainStatus"] or 0) else _FINISHED


FAILED_EARLIER = Finding(State.STOPPED, role=Role.TEMPORARY, cause=Cause.FAILED)
_FINISHED = Finding(State.FINISHED, role=Role.TEMPORARY)


def _with_starter(unit: Unit, finding: Finding, boot: Survey) -> Finding:
    """Identify a unit that may have another name next time by its command and its starter."""
    starters = [job for job in boot.starters(unit.time("InactiveExit")) if job is not unit]
    template = unit["Id"].partition("@")[0] if "@" in unit["Id"] else ""
    scope = part_of(template, unit.user)
    role = finding.role if template else Role.TEMPORARY
    if starts_at_boot(starters) and finding.is_up and not unit.is_job:
        role = Role.PERMANENT
    return replace(
        finding,
        role=role,
        aliases=(f"{scope} {_command(unit)}", *(f"{scope} of {job.part}" for job in starters)),
        started_by_unit=bool(starters),
    )


def failed_earlier(system: System, boot: Survey) -> dict[str, Finding]:
    """Return the owner's jobs that run now, or have not run in this boot, and failed last time."""
    return {
        unit.part: FAILED_EARLIER
        for unit in boot.units
        if unit["Id"].endswith(".service") and (unit["Type"] == "oneshot" or unit["TriggeredBy"])
        if not (unit.is_of_release or unit.is_script or unit["Transient"] == "yes")
        if unit["ActiveState"] == "activating" or not unit.monotonic("InactiveExit")
        if journal.last_run_failed(system, unit["Id"], unit.uid)
    }
