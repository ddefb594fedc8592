"""A destination rejects a move that cannot work, before it changes anything."""

import json
from dataclasses import replace

import pytest

from proa.machine.apps.backup import catalog
from proa.machine.apps.backup.catalog import Stored
from proa.machine.apps.errors import AppError
from proa.machine.apps.move import offer
from proa.machine.apps.move.offer import Offer
from proa.machine.apps.store import App, Revision
from proa.machine.system.machine import System
from proa.wire.apps import Assignment

REVISION = Revision(number=3, model={"services": {}})
OFFER = Offer(
    revision=REVISION,
    highest=4,
    places=[],
    sizes=(),
    image_info={},
    memory=10**8,
    architecture="amd64",
    machine_id="id",
    workers=(),
    needed_paths=(),
    backup={},
    deploy_keys=(),
    assignment=Assignment(is_here=True, covered={"cleanup": 5.0}),
    keys={"acme": "secret"},
    certificates={},
    files={},
)


def test_an_offer_arrives_as_it_was_and_shows_no_secret():
    assert offer.load(json.loads(json.dumps(OFFER.dump()))) == OFFER
    assert "secret" not in repr(OFFER)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"architecture": "arm64"}, "it is amd64, but its images and data are arm64"),
        ({"memory": 2 * 10**9}, "db uses 2.0 GB of memory, and only 512 MB is available"),
        ({"revision": replace(REVISION, mounts=("/mnt/data",))}, "it has no disk at /mnt/data"),
        ({"needed_paths": ["/srv/key"]}, "it lacks /srv/key"),
    ],
)
def test_a_destination_that_lacks_something_rejects_the_move(tmp_path, changes, message):
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text("MemAvailable:  500000 kB\n")
    app = App(System(root=tmp_path, hardware="x86_64"), "db")
    with pytest.raises(AppError, match=message):
        offer.check(app, replace(OFFER, **changes))
    assert not app.directory.exists()


def test_a_third_machine_restores_the_backup_from_after_a_return():
    stays = [("a", ""), ("b", "a"), ("a", "b")]
    stored = [
        Stored(id=str(time), time=time, tags={"machine-id": machine, "replaces": replaced})
        for time, (machine, replaced) in enumerate(stays)
    ]
    assert catalog.newest(stored, "c", "web-3").id == "2"
