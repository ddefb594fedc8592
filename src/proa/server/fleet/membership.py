"""Choose the machines of a rollout's waves. Those that are not chosen are in the last one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from sqlalchemy import Connection

from proa.server.fleet import waves
from proa.server.model import Cell, Rollout, Stage, State, Status, Trust
from proa.server.store import channels, machines, search


def cells(db: Connection, rollout: Rollout) -> dict[Cell, int]:
    """Return the counts of the machines that follow a rollout's channel."""
    return machines.cells(db, channels.followers(db, rollout.channel))


def reachable(db: Connection, rollout: Rollout) -> Counter[str]:
    """Return how many machines a new rollout can be planned with, by the variant that they get."""
    found = Counter[str]()
    for cell, number in _candidates(cells(db, rollout), rollout, after=-1).items():
        found[waves.variant_of(cell, rollout)] += number
    return found


def has_others(db: Connection, rollout: Rollout) -> bool:
    """Return whether machines need the version that are missing or not approved."""
    others = (one for one in cells(db, rollout) if one.missing or one.trust is Trust.PENDING)
    return any(waves.needs(one, rollout) for one in others)


def assign(db: Connection, rollout: Rollout, seconds: int) -> None:
    """Choose the machines of all waves but the last one."""
    found = _candidates(cells(db, rollout), rollout, after=-1)
    canaries, sizes = rollout.rules.canaries, rollout.sizes[:-1]
    ranked = search.lowest_ranks(db, found, rollout.version, sum(sizes) + len(canaries))
    covered = {waves.variant_of(one, rollout) for one in machines.get(db, canaries).values()}
    scouts = (_scout(db, found, rollout, name) for name in rollout.untried if name not in covered)
    ids = list(dict.fromkeys([*canaries, *filter(None, scouts), *ranked]))
    for wave, size in enumerate(sizes, start=1):
        _admit(db, ids[:size], rollout, wave, seconds)
        del ids[:size]


def fill(db: Connection, rollout: Rollout, seconds: int) -> dict[Cell, int]:
    """Replace the machines that the open wave has lost. Return the new counts."""
    found = _replace_scouts(db, rollout, seconds)
    vacant = waves.vacancies(rollout, waves.tally(found, rollout))
    if not vacant or not (candidates := _candidates(found, rollout, after=rollout.wave)):
        return found
    _dismiss_absent(db, (cell for cell in found if _is_in_open_wave(cell, rollout)), rollout)
    ids = search.lowest_ranks(db, candidates, rollout.version, vacant)
    _admit(db, ids, rollout, rollout.wave, seconds)
    return cells(db, rollout)


def _replace_scouts(db: Connection, rollout: Rollout, seconds: int) -> dict[Cell, int]:
    """Choose a scout for each untried variant that has none. Return the new counts."""
    found, wave = cells(db, rollout), waves.scout_wave(rollout)
    if not rollout.untried or rollout.state not in (State.RUNNING, State.DONE):
        return found
    counts = waves.by_variant(found, rollout)
    present = waves.scouted(rollout, counts, (*waves.REACHABLE, Stage.SILENT))
    # One that never reboots must not hold the rollout up again and again.
    later = [c for c in _candidates(found, rollout, after=wave) if c.stage is not Stage.DELAYED]
    for name in rollout.untried:
        if name not in present and (scout := _scout(db, later, rollout, name)):
            own = (c for c in found if waves.variant_of(c, rollout) == name)
            _dismiss_absent(
                db, (c for c in own if (c.rollout, c.wave) == (rollout.id, wave)), rollout
            )
            _admit(db, [scout], rollout, wave, seconds)
            found = cells(db, rollout)
    return found


def _scout(db: Connection, found: Iterable[Cell], rollout: Rollout, variant: str) -> str:
    """Return the ID of the machine that should try a variant first, or ""."""
    own = (cell for cell in found if waves.variant_of(cell, rollout) == variant)
    return next(iter(search.lowest_ranks(db, own, rollout.version, 1)), "")


def _dismiss_absent(db: Connection, found: Iterable[Cell], rollout: Rollout) -> None:
    """Take machines that are being replaced out of their wave, or they would enlarge it later."""
    for cell in found:
        _, stage = waves.place(cell, rollout) or (0, Stage.UNREACHABLE)
        if cell.stage in waves.NOT_STARTED and stage is Stage.UNREACHABLE:
            machines.update(db, machines.in_cell(cell), rollout=0, wave=0, stage=Stage.NONE)


def delay(db: Connection, rollout: Rollout, seconds: int) -> None:
    """Move the machines that take too long to start the version to the last wave.

    They lose the offer until then. Otherwise, all of them might start it in one reboot window.
    """
    if rollout.state not in (State.RUNNING, State.DONE):
        return
    rules = rollout.rules
    for cell in cells(db, rollout):
        _, stage = waves.place(cell, rollout) or (0, Stage.NONE)
        if _is_awaited(cell, rollout) and stage in (Stage.OFFERED, Stage.STAGED):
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


def _is_awaited(cell: Cell, rollout: Rollout) -> bool:
    """Return whether others wait for these machines, and the owner has not chosen them."""
    is_open = rollout.state is State.RUNNING and _is_in_open_wave(cell, rollout)
    is_chosen = waves.has_canaries(rollout, cell.wave)
    return not is_chosen and (is_open or waves.is_scout(cell, rollout))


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
