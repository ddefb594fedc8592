"""Control a test machine over SSH: the real :class:`proa.testbed.trial.TrialMachine`."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from proa import paths
from proa.deploy import rolling
from proa.deploy.bundle import Bundle
from proa.deploy.tasks import Result
from proa.machine.system.errors import Code
from proa.progress import Report
from proa.ssh import machines
from proa.ssh.address import Address
from proa.testbed import app_copy, proxy_check, up
from proa.testbed.app_copy import AppCopy, CopyFailed
from proa.testbed.isolation import COUNTER, TABLE, Isolation, ruleset
from proa.testbed.machines import shell
from proa.testbed.machines.machine import CONTROL, Machine, WaitTimedOut, boot_id
from proa.testbed.machines.qemu import Accelerator
from proa.testbed.machines.shell import Shell, ShellError
from proa.testbed.trial import Boot, Image, MachineFailed, MachineVerdict
from proa.wire import apps, variant
from proa.wire.errors import UserError
from proa.wire.health import Verdict
from proa.wire.text import printable

READ_VERSION = ". /etc/os-release; echo $IMAGE_VERSION"
_STATE = f"{READ_VERSION}; sudo cat /var/lib/proa/update/state.json"
_BOOT = f"""\
cat /proc/sys/kernel/random/boot_id; {READ_VERSION}
systemctl show -P ActiveState proa-health.service
"""
_IMAGE = f"""\
cat /usr/share/proa/update.conf && (! test -e {variant.FILE} || echo VARIANTS=yes) &&
(! test -e {apps.TASK_PROGRAM} || echo APPS=yes) &&
(! test -e {proxy_check.PROGRAM} || sha256sum {proxy_check.PROGRAM})
"""

# Nothing removes the rules at a shutdown, and Docker does not start without them.
_ISOLATE = """\
cat >/etc/test-isolation.nft
cat >/etc/systemd/system/test-isolation.service <<END
[Unit]
DefaultDependencies=no
Wants=network-pre.target
Before=network-pre.target docker.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=nft -f /etc/test-isolation.nft
[Install]
WantedBy=sysinit.target
RequiredBy=docker.service
END
systemctl enable test-isolation.service
systemctl restart --job-mode=ignore-dependencies test-isolation.service
"""

_INSTALL_SECONDS = 3600.0
_SECONDS_BETWEEN_QUESTIONS = 90.0

# The old version installs the new one. Its other errors are not caused by what a release contains.
_FAULTS_OF_THE_RELEASE = (Code.NO_ROOM, Code.WRONG_ARCHITECTURE)


def ssh_address(machine: Machine, key: Path) -> Address:
    """Return how `proa deploy` reaches a running test machine."""
    return Address(
        name=machine.record.name,
        destination=f"{shell.USER}@127.0.0.1",
        options=(*shell.options(machine.directory, key), f"-p{machine.record.ssh_port}"),
        is_test_machine=True,
    )


@dataclass(frozen=True)
class _DeploymentListener:
    """Passes the progress of a deployment on. It is a ``deploy.tasks.Listener``."""

    report: Report

    @contextlib.contextmanager
    def working(self, machine: str) -> Iterator[Report]:
        yield self.report

    def note(self, text: str) -> None:
        self.report(text)

    def done(self, result: Result) -> None:
        self.report(apps.summary(result.outcome))


@dataclass(frozen=True)
class Guest:
    """A running machine in QEMU or systemd-nspawn. See ``TrialMachine`` for its methods."""

    machine: Machine
    remote: Shell
    report: Report
    timeout: float
    """How many seconds to wait for a boot or a verdict."""
    reported_verdict: Callable[[str], MachineVerdict | None] | None = None
    """Asks the update server for the verdict on a version. SSH slows an emulated machine down."""
    _deployment_output: list[str] = field(default_factory=list)
    """The last lines of an application that has failed. Its containers are gone."""

    @property
    def platform(self) -> str:
        is_nspawn = self.machine.record.accelerator is Accelerator.NSPAWN
        return "systemd-nspawn" if is_nspawn else "QEMU"

    @property
    def _is_emulated(self) -> bool:
        return self.machine.record.accelerator is Accelerator.TCG

    def wait_for_boot(self, other_than: str = "") -> Boot:
        def judged_boot(remote: Shell) -> Boot | None:
            lines = remote.run(_BOOT, check=False, timeout=60).splitlines()
            if len(lines) < 3 or lines[0] == other_than:
                return None
            boot = Boot(id=lines[0], version=lines[1])
            health = lines[2]
            self.report(f"{boot.version} is running; health check: {health}")
            return boot if health in ("active", "failed") else None

        return self._wait(judged_boot, "end of the health check")

    def image(self) -> Image:
        lines = self._wait(lambda remote: remote.run(_IMAGE), "answer").splitlines()
        return Image(
            has_server="SERVER=disabled" not in lines,
            knows_variants="VARIANTS=yes" in lines,
            has_apps="APPS=yes" in lines,
            proxy=next((line[:64] for line in lines if line.endswith(proxy_check.PROGRAM)), ""),
        )

    def probe_proxy(self) -> proxy_check.Observed:
        self.report("sending unusual requests through the proxy")
        command = shlex.join(proxy_check.command())
        output = self.remote.run(command, stdin=proxy_check.configuration().encode(), timeout=3600)
        return dict(json.loads(output.splitlines()[-1]))

    def make_copy(
        self, task: apps.Task, bundle: Bundle, isolation: Isolation, archive: Path
    ) -> AppCopy:
        try:
            return app_copy.make(self.remote, task, bundle, isolation, archive, self.report)
        except CopyFailed as error:
            self._deployment_output.append(error.output)
            raise

    def isolate(self, isolation: Isolation) -> None:
        rules = ruleset(isolation, self.machine.record.server_port)
        self.remote.run(f"sudo sh -ec {shlex.quote(_ISOLATE)}", stdin=rules.encode(), timeout=600)

    def rejected_packets(self) -> int:
        listing = self.remote.run(f"sudo nft list counter {TABLE} {COUNTER}", check=False)
        counted = re.search(r"packets (\d+)", listing)
        return int(counted[1]) if counted else 0

    def deploy(self, task: apps.Task, bundle: Bundle) -> apps.Outcome:
        listener = _DeploymentListener(self.report)
        with machines.connected([ssh_address(self.machine, self.remote.key)]) as connected:
            (result,) = rolling.deploy(connected, task, bundle.archive, listener)
        self._deployment_output.extend(result.outcome.output)
        return result.outcome

    def problems(self) -> list[str]:
        end = self.machine.seconds() + (600 if self._is_emulated else 120)

        def settled_problems(remote: Shell) -> list[str] | None:
            output = remote.run("sudo proactl health --json", check=False, timeout=600)
            try:
                reasons = [printable(reason) for reason in json.loads(output)["reasons"]]
            except (ValueError, KeyError, TypeError):
                reasons = [f"`proactl health` fails: {printable(output[-200:])}"]
            self.report(f"waiting: {reasons[0]}" if reasons else "healthy")
            return reasons if not reasons or self.machine.seconds() > end else None

        return self._wait(settled_problems, "result of the health checks")

    def install(self, group: str, version: str) -> None:
        answer = self._stage(group)
        if answer["code"] == Code.FAILED_BEFORE:  # the machine's own timer was faster
            return
        if answer["code"]:
            raise _installation_error(version, answer)
        if answer["version"] != version and self.remote.run(READ_VERSION) != version:
            hint = f"check SERVER in its update.conf, or start again with `{paths.command()} down`"
            raise UserError(f"the machine was not offered {version}", hint=hint)
        # Start the version even if somebody is logged in, or reboots are off.
        if answer["staged"] and not answer.get("reboot", "").startswith("it starts"):
            self._request_reboot()

    def _stage(self, group: str) -> Mapping[str, Any]:
        """Run ``proactl update`` when the machine is not busy, and return its JSON."""
        edit = f"-e '1i GROUP={group}' -e '1i REBOOT_DELAY=0' -e '/^GROUP=/d;/^REBOOT_DELAY=/d'"
        command = f"sudo sed -i {edit} /etc/proa/update.conf && sudo proactl update --json"

        def update(remote: Shell) -> Mapping[str, Any] | None:
            output = remote.run(command, timeout=_INSTALL_SECONDS, check=False)
            start = re.search(r"^\{", output, re.MULTILINE)
            if start is None:
                raise UserError(f"cannot run `proactl update` on the machine:\n{output}")
            answer: Mapping[str, Any] = json.JSONDecoder().raw_decode(output, start.start())[0]
            if answer["code"] not in (Code.BUSY, Code.ON_TRIAL):
                return answer
            self.report(f"waiting: {answer['error']}")
            time.sleep(5)
            return None

        # Not _wait(): the old version still runs, so silence says nothing about the new one.
        return self.machine.wait_until(self.remote, update, what="update", timeout=_INSTALL_SECONDS)

    def verdict(self, version: str) -> MachineVerdict:
        self.report(f"waiting for the verdict on {version}")
        self.remote.close()
        last_question = time.monotonic()

        def find_verdict(remote: Shell) -> MachineVerdict | None:
            nonlocal last_question
            if self.reported_verdict:
                reported = self.reported_verdict(version)
                if reported or time.monotonic() < last_question + _SECONDS_BETWEEN_QUESTIONS:
                    return reported
                last_question = time.monotonic()
            return _read_verdict(remote, version)

        return self._wait(find_verdict, f"verdict on {version}")

    def reboot(self) -> Boot:
        old = self._wait(boot_id, "answer")
        self._request_reboot()
        return self.wait_for_boot(other_than=old)

    def _request_reboot(self) -> None:
        with contextlib.suppress(ShellError):  # the reboot ends the connection
            self.remote.run("sudo systemctl reboot", timeout=30)
        self.remote.close()

    def roll_back(self) -> None:
        try:
            self.remote.run("sudo proactl rollback", timeout=600)
        except ShellError as error:
            if error.is_connection:
                raise
            raise MachineFailed(printable(error.output)) from None

    def log(self) -> str:
        journal = ""
        with contextlib.suppress(ShellError):
            journal = self.remote.run("sudo journalctl --no-pager -n 3000", check=False, timeout=60)
        console = CONTROL.sub("", self.machine.serial_since())
        return "\n".join([console, journal, *self._deployment_output, ""])

    def _wait[T](self, probe: Callable[[Shell], T | None], what: str) -> T:
        """Return the first result of ``probe``. Fail early if the machine no longer answers."""
        longest_silence = up.BOOT_TIMEOUT / (1 if self._is_emulated else 5)
        silent_since: float | None = None

        def ask(remote: Shell) -> T | None:
            nonlocal silent_since
            if silent_since is not None and self.machine.seconds() > silent_since + longest_silence:
                minutes = round(longest_silence / 60)
                raise MachineFailed(f"the machine has not answered for {minutes} minutes")
            try:
                result = probe(remote)
            except ShellError:
                if silent_since is None:
                    silent_since = self.machine.seconds()
                raise
            silent_since = None
            if result is None and self._is_emulated:
                time.sleep(3)  # SSH slows an emulated processor down
            return result

        try:
            return self.machine.wait_until(self.remote, ask, what=what, timeout=self.timeout)
        except WaitTimedOut as error:
            raise MachineFailed(error.message) from None


def _installation_error(version: str, answer: Mapping[str, Any]) -> UserError:
    message = f"the machine cannot install {version}: {answer['error']}"
    hint = answer.get("hint")
    if answer["code"] == Code.WRONG_ARCHITECTURE:
        hint = f"start again with a new machine: {paths.command()} down"
    if answer["code"] in _FAULTS_OF_THE_RELEASE:
        return MachineFailed(message, hint=hint)
    return UserError(message, hint=hint)


def _read_verdict(remote: Shell, version: str) -> MachineVerdict | None:
    """Return the verdict on a version from the machine itself, which may be unable to report."""
    running, _, text = remote.run(_STATE, check=False).partition("\n")
    try:
        state = json.loads(text[text.index("{") :])
    except ValueError:  # the machine is shutting down
        return None
    if outcome := verdict_in(state, version):
        verdict, reason = outcome
        return MachineVerdict(verdict, printable(reason), running)
    if running != version and not state["candidate"]:
        hint = f"`{paths.command()} ssh proactl status` shows why"
        raise UserError(f"{version} is no longer staged", hint=hint)
    return None


def verdict_in(state: Mapping[str, Any], version: str) -> tuple[Verdict, str] | None:
    """Return the verdict on a version and its reason from the updater's state, if it has one."""
    if (outcome := state.get("outcome")) and outcome["version"] == version:
        return Verdict(outcome["verdict"]), outcome["sentence"]
    # Older releases record only failures. A version is held if the owner has rolled it back.
    for verdict, avoided in ((Verdict.BAD, "failed"), (Verdict.INCONCLUSIVE, "held")):
        if version in state.get(avoided, {}):
            return verdict, state[avoided][version]["reason"]
    return None
