"""Run the steps of a tour.

Each step takes the :class:`Tour`, does one thing, checks the result and returns the evidence as
lines of text. It raises :class:`StepFailed` if the result is wrong. Each step needs the steps
before it.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import CompletedProcess
from typing import TYPE_CHECKING, Any

from proa.lab.machines.cluster import Cluster
from proa.progress import Report, ignore
from proa.testbed import process
from proa.testbed.machines.machine import Machine
from proa.testbed.machines.shell import Shell, ShellError
from proa.testbed.process import Process
from proa.testbed.site import Site
from proa.wire.errors import UserError

if TYPE_CHECKING:
    from proa.lab.hosting import Hosting
    from proa.lab.kubernetes import Lab
    from proa.lab.machines.fleet import LabFleet
    from proa.lab.machines.wiring import Search
    from proa.lab.provider import Provider
    from proa.lab.services.inbox import Inbox
    from proa.lab.services.mirror import Mirror


class StepFailed(UserError):
    """The machine did not do what the step expects."""


@dataclass(frozen=True)
class Builder:
    """A build machine, the ``mirror`` that it uses, and the ``inbox`` of its owner."""

    site: Site
    mirror: Mirror
    inbox: Inbox

    @property
    def settings(self) -> Path:
        return self.site.home / "autopilot.toml"


@dataclass
class Tour:
    """The state that the steps share.

    ``stranger`` has keys that the machine does not trust. ``emulated`` machines run in QEMU,
    others in systemd-nspawn. ``failed`` is the name of the step that failed. ``services`` are
    closed at the end.
    """

    site: Site
    stranger: Site
    emulated: bool = False
    report: Report = ignore
    server_port: int = 0
    server: Process | None = None
    helper: Process | None = None
    machine: Machine | None = None
    shell: Shell | None = None
    cluster: Cluster | None = None
    builder: Builder | None = None
    hosting: Hosting | None = None
    provider: Provider | None = None
    fleet: LabFleet | None = None
    capture: Search | None = None
    inbox: Inbox | None = None
    kubernetes: Lab | None = None
    services: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    failed: str = ""
    exact_releases: bool = False
    """Whether its releases must also have the comments of this checkout."""
    later_releases: tuple[str, ...] = ()
    """The versions to build in the background after the first step has begun."""

    def current(self) -> tuple[Machine, Shell]:
        """Return the machine and a shell on it."""
        if self.machine is None or self.shell is None:
            raise StepFailed("no machine runs: an earlier step has failed")
        return self.machine, self.shell

    def machines(self) -> Cluster:
        """Return the machines of a tour that has several."""
        if self.cluster is None:
            raise StepFailed("no cluster runs: an earlier step has failed")
        return self.cluster

    def kubernetes_lab(self) -> Lab:
        """Return the mirror and the registry of a tour with Kubernetes."""
        if self.kubernetes is None:
            raise StepFailed("no mirror of Kubernetes runs: an earlier step has failed")
        return self.kubernetes

    def run(self, command: str, timeout: float = 300.0, *, check: bool = True) -> str:
        """Run a command on the machine."""
        return self.current()[1].run(command, timeout=timeout, check=check)

    def status(self) -> dict[str, Any]:
        """Return the output of ``proactl status``."""
        document: dict[str, Any] = json.loads(self.run("sudo proactl status --json"))
        return document

    def server_record(self) -> dict[str, Any]:
        """Return the update server's record of the machine."""
        guest, _ = self.current()
        for entry in json.loads(self.site.proa("machines", "--json")):
            if entry["alias"] == guest.record.name:
                return dict(entry)
        raise StepFailed(f"the update server does not know machine {guest.record.name!r}")


@dataclass(frozen=True)
class Step:
    """A step of the tour."""

    name: str
    title: str
    act: Callable[[Tour], list[str]]


@dataclass(frozen=True)
class Result:
    """The result of a step. ``error`` is empty if it succeeded."""

    name: str
    title: str
    ok: bool
    seconds: float
    evidence: tuple[str, ...]
    error: str = ""


def perform(tour: Tour, step: Step) -> Result:
    """Run a step and measure its time."""
    started = time.monotonic()
    cycles = tour.machine.power_cycles if tour.machine else 0
    try:
        evidence = step.act(tour)
        error = ""
    except (UserError, ShellError) as failure:
        evidence, error = [], getattr(failure, "message", str(failure))
        tour.failed = step.name
    if tour.machine and (more := tour.machine.power_cycles - cycles) > 0:
        evidence.append(
            f"(the emulated machine hung while it booted, so the power was cut {more} times)"
        )
    seconds = time.monotonic() - started
    return Result(step.name, step.title, not error, seconds, tuple(evidence), error)


@contextlib.contextmanager
def stage(cache: Path, *, keep: bool, emulated: bool = False) -> Iterator[Tour]:
    """Provide a directory for a tour; stop all its processes and remove it afterwards.

    With ``keep``, the files stay.
    """
    cache.mkdir(parents=True, exist_ok=True)
    home = Path(tempfile.mkdtemp(prefix="tour-", dir=cache))
    tour = Tour(Site(home, cache), Site(home / "stranger", cache), emulated)
    try:
        yield tour
    finally:
        switch_off(tour)
        for helper in (tour.server, tour.helper):
            if helper is not None:
                process.stop(helper, grace=30)
        tour.services.close()
        if not keep:
            shutil.rmtree(home, ignore_errors=True)


def serial_tail(tour: Tour, lines: int = 40) -> list[str]:
    """Return the last lines of the machine's console, or of the journals of a fleet."""
    if tour.fleet is not None:
        return tour.fleet.journals(lines).splitlines()
    if tour.machine is None:
        return []
    return tour.machine.serial_since().splitlines()[-lines:]


@contextlib.contextmanager
def requesting(domain: str) -> Iterator[None]:
    """Fail the step if a request to a domain fails."""
    try:
        yield
    except OSError as error:
        raise StepFailed(f"https://{domain}: {error}") from None


def expect(holds: bool, otherwise: str) -> None:
    """Fail the step unless the condition holds."""
    if not holds:
        raise StepFailed(otherwise)


def transcript(
    typed: str, result: CompletedProcess[str], expected: Sequence[str], status: int = 0
) -> list[str]:
    """Return a command and its output as evidence. Fail the step unless both are as expected."""
    results = (line for line in result.stdout.splitlines() if not line.startswith("▸"))
    shown = [typed, *(f"  {line}" for line in results)]
    problems = [f"it does not print {text!r}" for text in expected if text not in result.stdout]
    if result.returncode != status:
        problems.append(f"it has exited with {result.returncode} instead of {status}")
    expect(not problems, "\n".join([*shown, *problems]))
    return shown


def switch_off(tour: Tour) -> None:
    """Cut the power of all machines of the tour."""
    if tour.cluster is not None:
        tour.cluster.stop()
        tour.cluster = None
    if tour.shell is not None:
        tour.shell.close()
    if tour.machine is not None:
        tour.machine.cut_power()
    tour.machine = tour.shell = None
