"""The kernel arguments of this machine, and the trial of new ones.

Theory of operation. The owner's files list the wanted arguments, and the ESP has the committed
ones. If they differ, the reboot manager adds a boot entry for the running slot with the wanted
ones. It has three tries, and then the slot's own entry boots again. ``judging`` commits the
arguments or ends their trial. The other slot is not needed, and keeps its version.

A boot never tries a version and arguments together: the version comes first. As in ``trial``, the
phase is never stored.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Collection, Iterable, Sequence

from proa.machine.boot import Loaders, secure
from proa.machine.boot.entry import TRIES
from proa.machine.health import checks
from proa.machine.system import cmdline
from proa.machine.system.disk import listing
from proa.machine.system.machine import System
from proa.machine.system.progress import Report, ignore
from proa.machine.update import KERNEL_ARGUMENTS, trial
from proa.machine.update.state import MAX_REASON, ArgumentTrial, Store
from proa.wire import findings
from proa.wire.findings import Condition, Finding, Role, State
from proa.wire.record import dataclass, replace

_MAX_LENGTH = 1024  # half of the kernel's limit
_ONLINE = "check of the network"


class ArgumentPhase(enum.Enum):
    """The phase of the wanted arguments."""

    COMMITTED = "committed"
    STAGED = "staged"  # they are tried at an intended reboot
    ARMED = "armed"  # they have a boot entry, which has not booted yet
    ON_TRIAL = "on trial"
    RETURNED = "rolled back"  # the previous ones run again, but the boot entry is still there
    FAILED = "failed"


@dataclass(frozen=True)
class ArgumentStatus:
    """The kernel arguments in `proactl status --json`."""

    condition: str
    """The value of their phase."""
    committed: tuple[str, ...]
    wanted: tuple[str, ...]
    reason: str
    """Why the wanted arguments failed, or ""."""
    warnings: tuple[str, ...]

    @property
    def phase(self) -> ArgumentPhase:
        return ArgumentPhase(self.condition)


# --- Decisions ----------------------------------------------------------------------------------


def choose(
    lines: Iterable[str], committed: tuple[str, ...], built_in: Collection[str], blocker: str
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the arguments that the machine should add, and warnings about the others.

    Each word is an argument, or ``-`` and one that must not exist. A repeated line counts once.
    ``built_in`` are those of the boot image. ``blocker`` is why the machine cannot add any.
    """
    added = []
    removed = []
    warnings = []
    for word in " ".join(dict.fromkeys(lines)).split():
        try:
            if word.startswith("-"):
                removed.append(word[1:])
            else:
                added.append(cmdline.checked(word))
        except ValueError as error:
            warnings.append(f"the kernel argument {word!r} {error}; ignored")
    warnings += (
        f"the kernel argument {word} cannot be removed from the boot image; "
        "remove it from kernel.cmdline in the recipe"
        for word in removed
        if word in built_in
    )
    wanted = tuple(word for word in added if word not in removed)
    missing = " ".join(word for word in wanted if word not in built_in)
    if len(" ".join(wanted)) > _MAX_LENGTH:
        warnings.append(f"the kernel arguments have more than {_MAX_LENGTH} characters; ignored")
        wanted = committed
    elif blocker and missing:
        warnings.append(f"cannot add the kernel arguments {missing}: {blocker}")
    if blocker or not (missing or committed):
        wanted = committed
    return wanted, tuple(warnings)


def marker(tried: ArgumentTrial) -> str:
    """Return the kernel argument that identifies the boots of this trial."""
    return f"proa.trial={tried.armed_in[-1][:8]}"


def failure(tried: ArgumentTrial, boot_id: str) -> str:
    """Return why arguments are not tried again, or ""."""
    if not tried.failure and len(tried.armed_in) >= TRIES and boot_id not in tried.armed_in:
        return f"their trial did not start in {TRIES} reboots"
    return tried.failure


def phase_of(
    wanted: tuple[str, ...],
    committed: tuple[str, ...],
    tried: ArgumentTrial | None,
    left: int | None,
    running: Collection[str],
    boot_id: str,
) -> ArgumentPhase:
    """Derive the phase. ``left`` is the number of tries of the trial's boot entry, or None."""
    if left is not None:
        if tried and marker(tried) in running:
            return ArgumentPhase.ON_TRIAL
        return ArgumentPhase.RETURNED if left < TRIES else ArgumentPhase.ARMED
    if wanted == committed:
        return ArgumentPhase.COMMITTED
    has_failed = tried and tried.arguments == wanted and failure(tried, boot_id)
    return ArgumentPhase.FAILED if has_failed else ArgumentPhase.STAGED


# --- The machine --------------------------------------------------------------------------------


class Arguments:
    """The kernel arguments of this machine. ``report`` gets one line per event."""

    def __init__(self, system: System, report: Report = ignore) -> None:
        self._system = system
        self._report = report
        self._store = Store(system)
        self._loaders = Loaders(system)
        self._trial = trial.Trial(system, report)

    @property
    def tried(self) -> ArgumentTrial | None:
        return self._store.load().arguments

    @property
    def phase(self) -> ArgumentPhase:
        return self.view().phase

    def view(self) -> ArgumentStatus:
        """Read the owner's files, the ESP and the record of the last trial."""
        system = self._system
        tried = self.tried
        blocker = self._blocker()
        lists = (path for path in listing(system.path(KERNEL_ARGUMENTS)) if path.is_file())
        lines = []
        for path in lists:
            lines += path.read_text("ascii", "replace").splitlines()
        running = system.text("/proc/cmdline").split()
        built_in = running
        if lines and (image := self._loaders.image(self._trial.slot)):
            from proa.wire import pe  # most machines add no arguments

            with contextlib.suppress(pe.PeError):  # an update must be able to replace it
                built_in = pe.read_text(image, ".cmdline").split()
        committed = () if blocker else self._loaders.arguments(self._trial.slot)
        wanted, warnings = choose(lines, committed, built_in, blocker)
        left = self._loaders.argument_tries()
        phase = phase_of(wanted, committed, tried, left, running, system.boot_id)
        reason = failure(tried, system.boot_id) if tried and phase is ArgumentPhase.FAILED else ""
        return ArgumentStatus(
            condition=phase.value,
            committed=committed,
            wanted=wanted,
            reason=reason,
            warnings=warnings,
        )

    def _blocker(self) -> str:
        """Return why this machine cannot add kernel arguments, or ""."""
        if self._system.in_memory:
            return "this system runs in memory; add them where the machine boots it"
        if secure.is_enabled(self._system):
            return "Secure Boot allows only signed ones; add them to kernel.cmdline in the recipe"
        return ""

    def report_problems(self) -> None:
        view = self.view()
        for warning in view.warnings:
            self._report(f"warning: {warning}")
        if view.reason:
            self._report(f"kernel arguments: {describe(view)}")

    @property
    def on_trial(self) -> bool:
        return self.phase is ArgumentPhase.ON_TRIAL

    @property
    def are_armed(self) -> bool:
        return self.phase is ArgumentPhase.ARMED

    @property
    def are_due(self) -> bool:
        """Return whether the machine should reboot for new arguments."""
        is_staged = self.phase in (ArgumentPhase.STAGED, ArgumentPhase.ARMED)
        return is_staged and self._trial.phase is trial.Phase.COMMITTED

    @property
    def changed_at(self) -> float:
        """Return when the owner's files were last changed, in seconds since 1970, or 0."""
        directory = self._system.path(KERNEL_ARGUMENTS)
        return directory.stat().st_mtime if directory.exists() else 0

    def arm(self, condition: Condition) -> None:
        """Try the wanted arguments at the reboot that is about to begin."""
        system = self._system
        view = self.view()
        running = self._trial.slot
        entry = self._loaders.entries().get(running)
        if view.phase is not ArgumentPhase.STAGED or (entry and entry.left is not None):
            return  # after a quiet update, the next boot is a trial of the version's kernel
        last = self.tried
        earlier = last.armed_in if last and last.arguments == view.wanted else ()
        boots = tuple(dict.fromkeys((*earlier, system.boot_id)))
        network = self._online() if checks.is_online(system) else {}
        before = findings.dump({**condition, **network})
        tried = ArgumentTrial(
            arguments=view.wanted, time=system.now(), armed_in=boots, before=before
        )
        self._store.update(arguments=tried)
        self._store.reserve()
        try:
            self._loaders.try_arguments(running, (*view.wanted, marker(tried)))
        except OSError as error:
            self._record_failure(f"cannot write their boot entry: {error.strerror}")
            self._loaders.commit_arguments(running, view.committed)
            raise
        self._report(f"this reboot tries the kernel arguments: {listed(view.wanted)}")

    def network(self, before: Condition) -> Condition:
        """Report a lost network. Without its driver, the health check sees no link that fails."""
        return self._online() if _ONLINE in before else {}

    def _online(self) -> Condition:
        if checks.is_online(self._system):
            return {_ONLINE: Finding(State.HEALTHY, role=Role.PERMANENT)}
        return {_ONLINE: Finding(State.UNHEALTHY, "no network: no link has an address")}

    def commit(self) -> None:
        """Keep the arguments that are on trial."""
        if tried := self.tried:
            self._loaders.commit_arguments(self._trial.slot, tried.arguments)
            self._record(None)
            self._report(f"the kernel arguments are committed: {listed(tried.arguments)}")

    def fail(self, reason: str) -> None:
        """End the trial without success. The caller reboots."""
        self._record_failure(reason)
        self._loaders.fail_arguments()
        self._report(f"the kernel arguments are unhealthy: {reason}; rebooting (rolling back)")

    def settle(self) -> None:
        """Remove the boot entry of a trial that is over or has not begun, and prepare the next."""
        view = self.view()
        tried = self.tried
        phase = view.phase
        if phase is ArgumentPhase.ON_TRIAL:
            return
        if phase is ArgumentPhase.RETURNED and tried and not tried.failure:
            self._record_failure(self._rollback_reason(tried))
        if phase in (ArgumentPhase.ARMED, ArgumentPhase.RETURNED):
            # This also undoes a commit that a power cut has interrupted.
            self._loaders.commit_arguments(self._trial.slot, view.committed)
        if tried and (tried.arguments != view.wanted or view.wanted == view.committed):
            self._record(None)
        if self.are_due:
            trial.expect_reboot(self._system)

    def _rollback_reason(self, tried: ArgumentTrial) -> str:
        from proa.machine.update import boot_log  # rarely needed, and slow to import

        if self._loaders.argument_tries():
            return "the boot loader or the firmware has ignored them"
        finish = f"the health check did not finish in any of {TRIES} boots"
        panic = boot_log.read(self._system, tried.time).cause
        return f"{finish}: {panic}" if panic else finish

    def _record_failure(self, reason: str) -> None:
        if tried := self.tried:
            self._record(replace(tried, failure=reason[:MAX_REASON]))

    def _record(self, tried: ArgumentTrial | None) -> None:
        self._trial.record(lambda state: replace(state, arguments=tried))


def listed(arguments: Sequence[str]) -> str:
    return " ".join(arguments) or "none"


def describe(view: ArgumentStatus) -> str:
    """Describe the committed arguments, and the phase of the wanted ones."""
    committed = listed(view.committed)
    wanted = listed(view.wanted)
    if view.phase is ArgumentPhase.COMMITTED:
        return committed
    result = f"has failed: {view.reason}" if view.reason else f"is {view.condition}"
    return f"{committed}; the change to {wanted} {result}"
