"""Roll back by hand to the version in the other slot."""

from __future__ import annotations

import dataclasses

from proa.machine.boot import Loaders, slot
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, running
from proa.machine.update import progress
from proa.machine.update.state import Avoided, Candidate, State, Store
from proa.machine.update.trial import Phase, Trial, Trigger, expect_reboot


def rollback(system: System, *, force: bool = False) -> str:
    """Make the version in the other slot start at the next reboot; return it.

    It is put on trial, unless the running version is on trial itself: then the other one is
    committed. The running version is put on hold, so that the updater does not install it again.
    A version that failed on this machine is started only with ``force``.
    """
    with progress.lock(system):
        store, loaders, disk = Store(system), Loaders(system), slot.find(system)
        running_version, target = str(running(system).version), disk.passive.name
        trial = Trial(system)
        state, entry = store.load(), loaders.entries().get(target)
        new = state.candidate
        if new is not None and new.slot == target and new.kind == "update":
            if trial.phase is not Phase.STAGED:
                message = f"the update to {new.version} has not ended yet"
                raise MachineError(Code.NOTHING_TO_GO_BACK_TO, message, "see `proactl status`")
            raise MachineError(
                Code.NOTHING_TO_GO_BACK_TO,
                f"slot {target} holds the staged update {new.version}, which has replaced the "
                "previous version",
                f"to start {new.version}, run `reboot`",
            )
        if disk.passive.empty or entry is None:
            raise MachineError(
                Code.NOTHING_TO_GO_BACK_TO,
                f"slot {target} holds no version to roll back to",
                "it holds the previous version after the first update",
            )
        version = entry.version or "unknown"
        used_up = entry.used_up and version not in {*state.held, *state.inconclusive}
        if (used_up or version in state.failed) and not force:
            reason = (
                state.failed[version].reason if version in state.failed else "no tries are left"
            )
            raise MachineError(
                Code.FAILED_BEFORE,
                f"{version} in slot {target} failed on this machine: {reason}",
                "to start it anyway, run `proactl rollback --force`",
            )
        if trial.phase.uncommitted and not entry.used_up:
            if not trial.advance(Trigger.ROLLBACK):
                raise MachineError(
                    Code.NO_ROOM, f"cannot write {store.path}", "free some space on / (`df -h`)"
                )
            return version
        prepared = Candidate(version, target, running_version, system.now(), kind="rollback")
        on_hold = Avoided(system.now(), f"rolled back by the owner to {version}")

        def change(state: State) -> State:
            others = {v: reason for v, reason in state.held.items() if v != version}
            return dataclasses.replace(
                state.with_candidate(prepared), held={**others, running_version: on_hold}
            )

        store.change(change)
        loaders.rearm(target, disk.running)
        store.update(candidate=dataclasses.replace(prepared, armed=True))
        expect_reboot(system)
        return version
