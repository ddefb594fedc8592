"""Ask the update server for a version, and deliver events to it. The protocol is Omaha.

``docs/reference/updates.md`` lists everything that is sent.
"""

from __future__ import annotations

import contextlib
import dataclasses
from dataclasses import dataclass

from proa.machine.disks import status as disks
from proa.machine.system import downloads, http
from proa.machine.system.assignments import assignments
from proa.machine.system.disk import Files
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import Running, System
from proa.machine.update import figure_upload, observation, progress, signing, static, windows
from proa.machine.update.observation import Observation
from proa.machine.update.offer import Offer, own_variant
from proa.machine.update.settings import Config
from proa.machine.update.state import Store, UpdaterState
from proa.wire import health, health_report, omaha, report
from proa.wire.version import VersionError, parse

_OUR_APP = omaha.bare_app_id(omaha.DEFAULT_APP_ID)
# The server is busy, or a proxy cannot reach it. Cloudflare's proxy uses those from 520 on.
_UNAVAILABLE = (408, 429, 502, 503, 504, *range(520, 527), 530)
_LEFT = "/run/proa/left"
"""Exists when this machine has reported that it is shutting down."""
SIGNED = "signed"
"""The trust of a server that knows this machine's key."""


class Postponed(MachineError):
    """The server is reachable, but has postponed its decision about an update."""


@dataclass(frozen=True)
class Server:
    """A client for the update server."""

    system: System
    config: Config
    running: Running
    timeouts: downloads.Timeouts = downloads.TIMEOUTS
    scheduled: bool = False
    """True if a timer has started the request, not the owner."""
    leaving: bool = False
    """True for the last request before a shutdown."""
    only_health: bool = False
    """True to send the health without an update check, which could end a download's offer."""
    version: str = ""
    """The version that the owner has chosen from a repository without a server."""

    def check(self, store: Store) -> Offer | None:
        """Ask for an update without running the health checks; return None if there is none."""
        return self.offer_in(self.answer(store, self._unobserved()))

    def answer(self, store: Store, observed: Observation) -> omaha.AppResponse:
        """Send an update check with the machine's health, and deliver queued events."""
        trouble = int(disks.alarm(self.system).trouble)
        answer = self._ask(store, observed)
        if answer.send_health:
            with contextlib.suppress(MachineError):
                answer = self._ask(store, dataclasses.replace(observed, delivered=""))
        delivered = "" if answer.send_health else observed.digest
        if (delivered, trouble) != (observed.delivered, observed.delivered_disks):
            last = observation.load(self.system)
            known = dataclasses.replace(last, delivered=delivered, delivered_disks=trouble)
            observation.save(self.system, known)
        return answer

    def leave(self, store: Store) -> None:
        """Send the last request before a shutdown. It waits for no other request."""
        self._check_allowed()
        self.system.run_dir.mkdir(parents=True, exist_ok=True)
        Files().replace(self.system.path(_LEFT), "")
        state = store.load()
        request = self._request(state, self._unobserved())
        answer = self._exchange(request, enrol=state.trust != SIGNED)
        store.change(lambda now: _answered(now, state.events, answer))

    def offer_in(self, answer: omaha.AppResponse) -> Offer | None:
        """Return the offer in the answer to an update check, or None if there is no update."""
        if answer.status == omaha.UNKNOWN_GROUP and static.base_of(self.config.server):
            raise MachineError(
                Code.BAD_ANSWER,
                f"{http.shown(self.config.server)} has no channel {self.config.group!r}",
                "sign one with `proa repo offer`, or set GROUP in /etc/proa/update.conf",
            )
        if answer.status == omaha.UNKNOWN_GROUP:
            raise MachineError(
                Code.BAD_ANSWER,
                f"{http.shown(self.config.server)} has no group {self.config.group!r}",
                "set GROUP in /etc/proa/update.conf to a group or channel of that server",
            )
        if reason := omaha.NOT_NOW.get(answer.status):
            # Not "no update", which would remove a version that is staged.
            raise Postponed(Code.BAD_ANSWER, f"the update server offers no update now: {reason}")
        return _offer(self.config.server, answer)

    def deliver(self, store: Store) -> None:
        """Deliver queued events. If that fails, they stay queued."""
        if store.load().events and not static.base_of(self.config.server):
            with contextlib.suppress(MachineError):
                self._ask(store, None)

    def report(self, store: Store) -> str | None:
        """Report the machine's state, with the reason why it does not reboot yet.

        Returns why the group must not start the version on offer, or "", or None without an answer.
        """
        try:
            return self._ask(store, None).blocked
        except MachineError:
            return None

    def _unobserved(self) -> Observation:
        """Return an unknown health. What was worse at the last check still counts."""
        last = observation.load(self.system)
        return dataclasses.replace(last, health=health_report.UNKNOWN, problems={})

    def _check_allowed(self) -> None:
        """Raise :class:`MachineError` if this machine cannot send a request."""
        url = self.config.server
        if self.system.identity_is_held:
            message = "this machine may be a copy, so it does not contact the update server"
            raise MachineError(Code.SERVER_UNREACHABLE, message, "see `proactl identity`")
        if not url.lower().startswith(("http://", "https://")):
            raise MachineError(
                Code.SERVER_UNREACHABLE,
                "SERVER is not an http or https URL",
                "set SERVER in /etc/proa/update.conf, such as http://updates.example/v1/update/",
            )

    def _ask(self, store: Store, observed: Observation | None) -> omaha.AppResponse:
        """Send a request. With an observation, it is an update check, unless ``only_health``."""
        if static.base_of(self.config.server):
            running = self.running.version
            return static.answer(self.system, self.config, running, self.timeouts, self.version)
        self._check_allowed()
        with signing.turn(self.system):
            state = store.load()
            enrol = state.trust != SIGNED
            answer = self._exchange(self._request(state, observed), enrol=enrol)
            if not enrol and answer.trust not in (SIGNED, ""):
                # The server has lost this machine's key, but it has the events now.
                again = self._request(dataclasses.replace(state, events=()), observed)
                with contextlib.suppress(MachineError):
                    answer = self._exchange(again, enrol=True)
            with contextlib.suppress(OSError):  # the disk is full, so the events are sent again
                store.change(lambda now: _answered(now, state.events, answer))
        return answer

    def _exchange(self, request: omaha.Request, *, enrol: bool) -> omaha.AppResponse:
        url = self.config.server
        try:
            data = self._post(omaha.dump_request(request), enrol=enrol)
        except http.FetchError as error:
            raise _failed(error) from None
        try:
            apps = omaha.load_response(data).apps
        except omaha.OmahaError as error:
            raise _unusable(url, error.message) from None
        ours = [app for app in apps if omaha.bare_app_id(app.app_id) == _OUR_APP]
        if not ours:
            raise _unusable(url, "it does not mention this system")
        if ours[0].status not in ("ok", omaha.UNKNOWN_GROUP, *omaha.NOT_NOW):
            raise _unusable(url, f"its status is {ours[0].status!r}")
        if request.apps[0].figures:
            figure_upload.acknowledge(self.system, ours[0])
        return ours[0]

    def _post(self, body: bytes, *, enrol: bool) -> bytes:
        """Sign and send a request. If the server has seen its number, continue above that."""

        def send(seen: str) -> bytes:
            signed = signing.header(self.system, body, enrol=enrol, seen=seen)
            # After signing: the server rejects a request that was signed before the last one.
            if not self.leaving and _has_left(self.system):
                raise MachineError(Code.SERVER_UNREACHABLE, "this machine is shutting down")
            headers = {"Content-Type": omaha.CONTENT_TYPE, report.HEADER: signed}
            return downloads.post(self.config.server, body, headers, omaha.MAX_BYTES, self.timeouts)

        try:
            return send("")
        except http.FetchError as error:
            if error.status != 409 or report.LAST_NUMBER.lower() not in error.headers:
                raise
            return send(error.headers[report.LAST_NUMBER.lower()])

    def _waits_for(self, state: UpdaterState) -> str:
        """Return what keeps this machine from completing an update, or ""."""
        if self.system.now() < self.running.built:
            return omaha.WRONG_CLOCK
        blocked = state.blocked.reason if state.blocked else ""
        candidate = state.candidate
        if candidate is None:
            if state.check and state.check.code == Code.OLDER_VERSION:
                return state.check.result
            return blocked
        if candidate.version == str(self.running.version):
            return blocked if candidate.passed_in else omaha.ON_TRIAL
        return omaha.RETURNED if state.after else progress.reboot_waits_for(self.system)

    def _request(self, state: UpdaterState, observed: Observation | None) -> omaha.Request:
        system = self.system
        version = str(self.running.version)
        candidate = state.candidate
        staged = candidate.version if candidate and candidate.version != version else ""
        waits_for = self._waits_for(state)
        oem = assignments(
            system.text("/etc/oem-release") or system.text("/usr/share/oem/oem-release")
        )
        alarm = disks.alarm(system)
        app = omaha.AppRequest(
            app_id=omaha.DEFAULT_APP_ID,
            version=version,
            track=self.config.group,
            boot_id=f"{{{system.boot_id}}}",
            machine_id=system.text("/etc/machine-id"),
            machine_alias=self.config.machine_alias,
            oem=oem.get("ID", ""),
            oem_version=oem.get("VERSION_ID", ""),
            aleph_version=state.aleph_version or version,
            board=f"{system.architecture}-usr",
            events=state.events,
            next_version=staged,
            waits_for=waits_for,
            variant=own_variant(system),
            signs_lock=True,
            disk_problem=alarm.text,
            disk_trouble=alarm.trouble,
            leaving=self.leaving,
            window_in=windows.seconds_until_open(system, self.config.reboot_windows),
        )
        if observed:
            app = _with_health(app, observed)
        if observed and not self.only_health:
            figures = "" if self.leaving else figure_upload.pending(system)
            app = dataclasses.replace(app, ping=True, update_check=True, figures=figures)
        return omaha.Request(
            apps=(app,),
            os_sp=f"{version}_{system.hardware}",
            install_source="scheduler" if self.scheduled else "ondemandupdate",
        )


def _has_left(system: System) -> bool:
    """Return whether this machine has reported a shutdown, and that has not been cancelled."""
    if not system.path(_LEFT).exists():
        return False
    state = system.run(["systemctl", "is-system-running"], 60).output.strip()
    return state not in ("running", "degraded")


def _with_health(app: omaha.AppRequest, observed: Observation) -> omaha.AppRequest:
    return dataclasses.replace(
        app,
        worse=observed.worse,
        health=observed.health,
        health_problem=health.listed(observed.problems),
        health_digest=observed.digest,
        health_report="" if observed.digest == observed.delivered else observed.report,
    )


def _answered(
    state: UpdaterState, sent: tuple[omaha.Event, ...], answer: omaha.AppResponse
) -> UpdaterState:
    # More events may have been queued since: drop only those that were sent.
    unsent = state.events[len(sent) :] if state.events[: len(sent)] == sent else state.events
    return dataclasses.replace(
        state, events=unsent, trust=answer.trust, enrolment_problem=answer.enrolment_problem
    )


def _offer(server: str, app: omaha.AppResponse) -> Offer | None:
    check = app.update_check
    if check is None:
        raise _unusable(server, "it lacks the result of the update check")
    if check.status == "noupdate":
        return None
    try:
        version = parse(check.version)
    except VersionError as error:
        raise _unusable(server, str(error)) from None
    bases = []
    for codebase in check.codebases:
        base, separator, rest = codebase.rpartition("/targets/")
        is_allowed = static.base_of(server) or not base.startswith("file:")
        if separator and is_allowed and rest.strip("/") == str(version):
            bases.append(f"{base}/")
    if not bases:
        raise _unusable(
            server,
            f"{version} is offered at {check.codebases[0]}, which is not a Proa repository "
            f"(…/targets/{version}/)",
        )
    return Offer(version, _behind_tls(server, bases), app.blocked)


def _behind_tls(server: str, bases: list[str]) -> tuple[str, ...]:
    """Add the repository of an https server that offers only http: it may not know its address."""
    own = f"{server.partition('/v1/update')[0].rstrip('/')}/repository/"
    if not server.startswith("https://") or any(base.startswith("https://") for base in bases):
        return tuple(bases)
    same_address = http.shown(own).replace("https", "http", 1) in bases
    return (own, *bases) if same_address else (*bases, own)


def _failed(error: http.FetchError) -> MachineError:
    """Return the error for a request that got no answer, or an HTTP error."""
    hint = error.hint or "check SERVER in update.conf, and whether it needs a proxy"
    if error.status is None:
        return MachineError(
            Code.SERVER_UNREACHABLE, f"cannot reach the update server: {error}", hint
        )
    later = "the next check tries again; if this lasts, see the logs of the server and its proxy"
    if error.status in _UNAVAILABLE:
        return MachineError(
            Code.SERVER_UNREACHABLE, f"the update server is not available: {error}", later
        )
    if error.status >= 500:
        return MachineError(Code.BAD_ANSWER, f"the update server failed: {error}", later)
    if error.status == 403:
        hint = "check SERVER in update.conf, and that no proxy changes the signed request"
    return MachineError(Code.BAD_ANSWER, f"the update server rejected the request: {error}", hint)


def _unusable(server: str, problem: str) -> MachineError:
    return MachineError(
        Code.BAD_ANSWER,
        f"unexpected response from the update server {http.shown(server)}: {problem}",
        "check that SERVER in update.conf is the URL of an Omaha server (…/v1/update/)",
    )
