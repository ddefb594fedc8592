"""Find out whether the running version could install the next one.

The health check asks, and ``proa-update.service`` answers. So the answer covers everything that an
update depends on: the unit, the owner's drop-ins, the settings, the libraries and the keys.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

from proa.machine.system import downloads
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, running
from proa.machine.update import pace, settings, static
from proa.machine.update.server import Postponed, Server
from proa.machine.update.state import Store
from proa.wire import findings, health
from proa.wire.findings import Condition, Finding, Kind, State

PART = "updater"
UNIT = "proa-update.service"
TIMEOUTS = downloads.Timeouts(connect=10, slow_for=10, retries=0)
_QUESTION = "/run/proa/probe"
_ANSWER = "/run/proa/probe.json"
# All other errors may end without a change on this machine.
_FINAL = (Code.SWITCHED_OFF, Code.METADATA_UNTRUSTED)


def finding(state: State, reason: str) -> Finding:
    """Return the finding for an updater that does not work."""
    return Finding(state, f"the machine cannot update: {reason}")


def prerequisites(system: System) -> Condition:
    """Return the findings for what an update needs, but an update check does not."""
    enabled = system.run(["systemctl", "is-enabled", "--quiet", pace.TIMER], 60).code == 0
    verifies = system.path("/usr/sbin/veritysetup").exists()
    return {
        f"{PART} {name}": Finding(State.HEALTHY) if works else finding(State.FAILED, reason)
        for name, works, reason in (
            ("timer", enabled, f"{pace.TIMER} is not enabled"),
            ("tools", verifies, "veritysetup is missing"),
        )
    }


class Probe:
    """Checks the parts of the updater that were recorded ``before``, until they work."""

    def __init__(self, system: System, before: Condition) -> None:
        self._system = system
        self._parts = [part for part in before if Kind.of(part) is Kind.UPDATER]
        self._findings: Condition = {}

    def __call__(self) -> Condition:
        if self._parts and (not self._findings or health.problems(self._findings)):
            observed = {**prerequisites(self._system), PART: self._ask()}
            self._findings = {part: observed[part] for part in self._parts if part in observed}
        return self._findings

    def _ask(self) -> Finding:
        system = self._system
        system.run_dir.mkdir(parents=True, exist_ok=True)
        system.path(_ANSWER).unlink(missing_ok=True)
        system.path(_QUESTION).touch()
        system.run(["systemctl", "reset-failed", UNIT], 60)  # also its limit of starts
        result = system.run(["systemctl", "start", UNIT], 300)
        system.path(_QUESTION).unlink(missing_ok=True)
        if answered := findings.load(system.text(_ANSWER)):
            return answered[PART]
        return finding(State.BROKEN, f"{UNIT} {'fails' if result.code else 'does not run'}")


def answer(system: System) -> bool:
    """Answer the health check if it has asked; return whether it has."""
    if not system.path(_QUESTION).exists():
        return False
    try:
        _try_update(system)
        result = Finding(State.HEALTHY)
    except MachineError as error:
        result = finding(State.FAILED if error.code in _FINAL else State.UNREACHABLE, error.message)
    except OSError as error:
        result = finding(State.BROKEN, str(error))
    except Exception as error:  # a missing library, or a bug
        result = finding(State.FAILED, f"{type(error).__name__}: {error}")
    system.path(_ANSWER).write_text(findings.dump({PART: result}))
    return True


def _try_update(system: System) -> None:
    """Ask the server for an update, and verify the signatures of its repository."""
    config = settings.read(system)
    store = Store(system)
    if config.server == settings.DISABLED:
        raise MachineError(Code.SWITCHED_OFF, "it has no update server (SERVER=disabled)")
    own = static.repository_of(config.server)
    if own.startswith("file:"):
        _verify_last_metadata(system)  # the owner may have removed the disk
    elif static.base_of(config.server):
        _verify(system, [own])
    else:
        offer = None
        with contextlib.suppress(Postponed):
            offer = Server(system, config, running(system), TIMEOUTS).check(store)
        _verify(system, offer.bases if offer else (*store.load().repositories, own))


def _verify_last_metadata(system: System) -> None:
    with tempfile.TemporaryDirectory(dir=system.run_dir) as directory:
        try:
            _verify(system, [static.copy_of_last_metadata(system, Path(directory))])
        except MachineError as error:
            if error.code != Code.METADATA_EXPIRED:  # the next disk has newer signatures
                raise


def _verify(system: System, bases: Sequence[str]) -> None:
    """Raise :class:`MachineError` unless one of these repositories has valid signatures."""
    from proa.machine.update import trust  # large

    errors = []
    # In a copy: wrong keys in this version must not replace those that the old one trusts.
    with tempfile.TemporaryDirectory(dir=system.run_dir) as metadata:
        for name in ("root.json", "anchor.sha256"):
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(system.state_dir / "tuf" / name, f"{metadata}/{name}")
        for base in dict.fromkeys(bases):
            try:
                trust.Repository(system, base, TIMEOUTS, metadata)
                return
            except MachineError as error:
                errors.append(error)
    raise errors[0]
