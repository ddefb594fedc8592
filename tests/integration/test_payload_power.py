"""After a power cut at any step of an update, the old or the new version boots.

Every write, flush, rename and unlink of the update is a step. The power is cut before each of
them. The disk then contains none, all, some, or parts of the writes that were not flushed. The
machine boots through models of both boot loaders, which verify every byte that they load
(``support/machine.py``). Then the update runs again and must succeed.

``PROA_POWER_CUTS`` is the number of power cuts at each step (default: 1), each with other lost
writes. ``-s`` shows the counts.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections import Counter
from pathlib import Path

import pytest

from proa.machine.update.state import MAX_DEATHS, Store
from support.machine import Firmware, Machine, PowerCut
from support.payload_machine import Network, Pair, only, serve, stage_release

FIRMWARES: tuple[Firmware, ...] = ("uefi", "bios")
UNFLUSHED = ("lost", "kept", "some", "torn")
ROUNDS = int(os.environ.get("PROA_POWER_CUTS", "1"))


def cut(machine: Machine, unflushed: str, rng: random.Random) -> None:
    """Cut the power. ``unflushed`` is what happens to writes that were not flushed."""
    survives = {
        "lost": lambda: False,
        "kept": lambda: True,
        "some": lambda: rng.random() < 0.5,
        "torn": lambda: rng.random() < 0.3,
    }
    machine.power_cut(
        survives[unflushed], (lambda: rng.random() < 0.5) if unflushed == "torn" else None
    )
    # Partial downloads are never flushed, so any part of them may be left.
    for partial in (machine.root / "var/lib/proa/update").glob("partial*"):
        if partial.is_file() and unflushed != "kept":
            data = partial.read_bytes()
            length = rng.randrange(len(data) + 1)
            partial.write_bytes(data[:length] + bytes(rng.choice((0, len(data) - length))))


def test_the_machine_boots_after_repeated_power_cuts_at_one_step(
    in_memory: Path, pair: Pair, network: Network
) -> None:
    """The updater may then skip the delta, but must complete the update."""
    release = serve(network, pair)
    machine = Machine(in_memory / "machine", "uefi", pair.old)
    machine.releases[pair.new.root_hash] = pair.new
    restore = machine.save(in_memory / "kept")
    stage_release(machine, release)
    ways: Counter[str] = Counter()
    steps = machine.files.steps
    for number in range(1, steps + 1):
        unflushed, rng = UNFLUSHED[number % 4], random.Random(number)
        restore()
        for _ in range(MAX_DEATHS):
            machine.files.cut_at = number
            with contextlib.suppress(PowerCut):
                stage_release(machine, release)
            cut(machine, unflushed, rng)
            machine.boot_until_stable()
            if machine.running.version == pair.new.version:
                break
        else:
            ways[stage_release(machine, release).way] += 1
            machine.boot_until_stable()
        assert machine.running.version == pair.new.version, (number, unflushed)
        assert not Store(machine.system()).load().failed
    assert ways["delta from 1.0.0"]
    print(f"twice: {steps} steps; the third run took {dict(ways)}")


@pytest.mark.parametrize("firmware", FIRMWARES)
@pytest.mark.parametrize("way", ["delta", "full", "rejected delta, then full"])
def test_the_machine_boots_after_a_power_cut_at_any_step(
    in_memory: Path,
    pair: Pair,
    network: Network,
    way: str,
    firmware: Firmware,
) -> None:
    release = serve(network, pair)
    if way == "rejected delta, then full":
        # The second group is damaged. The output of the first is already written by then.
        data = bytearray(pair.delta.data)
        data[pair.delta.blob(1)[0]] ^= 1
        network.files["http://one/delta"] = bytes(data)
    else:
        release = only(release, ("delta", "full").index(way))
    machine = Machine(in_memory / "machine", firmware, pair.old)
    machine.releases[pair.new.root_hash] = pair.new
    machine.files.written.clear()
    restore = machine.save(in_memory / "kept")
    stage_release(machine, release)
    steps = machine.files.steps
    running = {(machine.dev / name).resolve() for name in ("vda3", "vda4")}
    before = machine.slot_bytes("a")
    outcomes: Counter[str] = Counter()
    for number in range(ROUNDS * steps):
        round_number, cut_at = number // steps, number % steps + 1
        # After four rounds, each kind of loss has occurred at each step.
        unflushed = UNFLUSHED[(2 * round_number + round_number // 2 + cut_at) % 4]
        rng = random.Random(f"{way} {firmware} {number}")
        restore()
        machine.files.cut_at = cut_at
        with pytest.raises(PowerCut):
            stage_release(machine, release)
        cut(machine, unflushed, rng)
        machine.boot_until_stable()
        assert machine.running.version == pair.old.version, (number, unflushed)
        machine.boot_until_stable()  # a reboot starts it, if it is staged
        version = machine.running.version
        outcomes[version] += 1
        assert not Store(machine.system()).load().failed
        if version == pair.old.version:
            stage_release(machine, release)
            machine.boot_until_stable()
        assert machine.running.version == pair.new.version
        assert machine.slot_bytes("a") == before
        assert not {path.resolve() for path in machine.files.written} & running
    assert outcomes[pair.old.version] and outcomes[pair.new.version]
    print(f"{way}, {firmware}: {steps} steps, {outcomes.total()} cuts")
