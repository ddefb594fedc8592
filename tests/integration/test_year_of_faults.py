"""The decisions of machines and the server together miss no fault, and raise no false alarm."""

import contextlib
import random

import pytest

from support import alarms, chat, wires
from support import world as worlds
from support.small_fleet import SmallFleet
from support.world import DAY


@contextlib.contextmanager
def owner_of_small_fleet(directory, seed):
    with (
        wires.serving(chat.Chat()) as webhook,
        worlds.opened(directory, seed, kind=SmallFleet) as world,
    ):
        owner = alarms.Owner(world, webhook)
        yield owner
        print(owner.summary(), *owner.mistakes(), sep="\n")
        assert owner.mistakes() == []


def test_the_owner_hears_of_each_fault_and_of_nothing_else(tmp_path):
    with owner_of_small_fleet(tmp_path, seed=1) as owner:
        for fault in alarms.SUDDEN_FAULTS:
            owner.suffer(fault)


@pytest.mark.slow
def test_a_year_of_applications_disks_and_the_first_machine(tmp_path):
    seed = random.getrandbits(32)
    print("seed", seed)
    with owner_of_small_fleet(tmp_path, seed) as owner:
        while owner.world.seconds < 365 * DAY:
            owner.live_a_week()
    assert owner.suffered.keys() == set(alarms.Fault)
