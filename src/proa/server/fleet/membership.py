"""Choose the machines of a rollout's waves. Those that are not chosen are in the last one."""

from __future__ import annotations

from sqlalchemy import Connection

from proa.server.fleet import waves
from proa.server.model import Cell, Rollout, Stage, State, Status, Trust
from proa.server.store import channels, machines, search


def cells(db: Connection, rollout: Rollout) -> dict[Cell, int]:
    """Return the counts of the machines that follow a rollout's channel."""
    return machines.cells(db, channels.followers(db, rollout.channel))


def reachable(db: Connection, rollout: Rollout) -> int:
    """Return how many machines a new rollout can be planned with."""
    return sum(_candidates(cells(db, rollout), rollout, after=-1).values())


def has_others(db: Connection, rollout: Rollout) -> bool:
    """Return whether machines need the version that are missing or not approved."""
    others = (one for one in cells(db, rollout) if one.missing or one.trust is Trust.PENDING)
    return any(waves.needs(one, rollout) for one in others)


def assign(db: Connection, rollout: Rollout, seconds: int) -> None:
    """Choose the machines of all waves but the last one."""
    found = _candidates(cells(db, rollout), rollout, after=-1)
    canaries, sizes = rollout.rules.canaries, rollout.sizes[:-1]
    ranked = search.lowest_ranks(db, found, rollout.version, sum(sizes) + len(canaries))
    ids = [*canaries, *(one for one in ranked if one not in canaries)]
    for wave, size in enumerate(sizes, start=1):
        _admit(db, ids[:size], rollout, wave, seconds)
        del ids[:size]


def fill(db: Connection, rollout: Rollout, seconds: int) -> dict[Cell, int]:
    """Replace the machines that the open wave has lost. Return the new counts."""
    found = cells(db, rollout)
    vacant = waves.vacancies(rollout, waves.tally(found, rollout))
    if not vacant or not (candidates := _candidates(found, rollout, after=rollout.wave)):
        return found
    # Those that are replaced must not enlarge the wave when they return.
    for cell in found:
        if _is_in_open_wave(cell, rollout) and cell.stage in waves.NOT_STARTED:
            _, stage = waves.place(cell, rollout) or (0, Stage.UNREACHABLE)
            if stage is Stage.UNREACHABLE:
                machines.update(db, machines.in_cell(cell), rollout=0, wave=0, stage=Stage.NONE)
    ids = search.lowest_ranks(db, candidates, rollout.version, vacant)
    _admit(db, ids, rollout, rollout.wave, seconds)
    return cells(db, rollout)


def delay(db: Connection, rollout: Rollout, seconds: int) -> None:
    """Move the machines that take too long to start the version to the last wave.

    They lose the offer until then. Otherwise, all of them might start it in one reboot window.
    """
    if rollout.state is not State.RUNNING or waves.has_canaries(rollout, rollout.wave):
        return
    rules = rollout.rules
    for cell in cells(db, rollout):
        _, stage = waves.place(cell, rollout) or (0, Stage.NONE)
        if _is_in_open_wave(cell, rollout) and stage in (Stage.OFFERED, Stage.STAGED):
            cannot_download = cell.status is Status.FAILED
            patience = rules.patience_seconds
            limit = seconds - (min(rules.silent_seconds, patience) if cannot_download else patience)
            if rollout.opened < limit:
                late = machines.in_cell(cell) & machines.in_stage_before(limit)
                if stage is Stage.STAGED:  # releases that cannot sign do not unstage either
                    late &= machines.has_key()
                new = {"wave": rollout.last_wave, "stage": Stage.DELAYED, "stage_since": seconds}
                machines.update(db, late, **new)


def excuse(db: Connection, rollout: Rollout) -> int:
    """Let the bad and doubtful results so far count no more. Return their number."""
    results = (Stage.BAD, *waves.DOUBTS)
    return sum(
        machines.update(db, machines.in_cell(cell), stage=Stage.EXCUSED)
        for cell in cells(db, rollout)
        if (found := waves.place(cell, rollout)) and found[1] in results
    )


def _is_in_open_wave(cell: Cell, rollout: Rollout) -> bool:
    return (cell.rollout, cell.wave) == (rollout.id, rollout.wave)


def _candidates(found: dict[Cell, int], rollout: Rollout, after: int) -> dict[Cell, int]:
    """Return the reachable machines that wait for a later wave than ``after``."""
    places = ((cell, waves.place(cell, rollout)) for cell in found)
    return {
        cell: found[cell]
        for cell, place in places
        if place and place[0] > after and place[1] in waves.NOT_STARTED
    }


def _admit(db: Connection, ids: list[str], rollout: Rollout, wave: int, seconds: int) -> None:
    new = {"rollout": rollout.id, "wave": wave, "stage": Stage.WAITING, "stage_since": seconds}
    machines.change(db, ids, **new, problem="")
