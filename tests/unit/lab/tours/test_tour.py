"""Test the parts of the tour that do not need a machine."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from proa.lab.services import poller
from proa.lab.services.poller import Answer
from proa.lab.tours import actions, tour, updates
from proa.lab.tours.tour import Step, StepFailed, Tour
from proa.testbed.site import Site
from proa.wire.errors import UserError


def test_each_release_of_the_tour_extends_proas_recipe() -> None:
    for version, files in actions.RELEASES.items():
        document = tomllib.loads(actions.recipe(version))
        assert document["os"]["extends"] == "proa"
        added = {file["path"]: file["content"] for file in document.get("files", [])}
        assert added == files


def test_a_flipped_byte_is_restored(tmp_path: Path) -> None:
    path = tmp_path / "payload"
    path.write_bytes(bytes(1000))
    with updates._one_byte_flipped(path):
        changed = path.read_bytes()
        assert len(changed) == 1000
        assert sum(byte != 0 for byte in changed) == 1
    assert path.read_bytes() == bytes(1000)


def test_a_replaced_directory_is_restored_even_after_an_error(tmp_path: Path) -> None:
    own, other = tmp_path / "own", tmp_path / "other"
    for directory in (own, other):
        directory.mkdir()
        (directory / "name").write_text(directory.name)
    with pytest.raises(UserError), updates._in_place_of(own, other):
        assert (own / "name").read_text() == "other"
        raise UserError("stop")
    assert (own / "name").read_text() == "own"
    assert (other / "name").read_text() == "other"


def test_a_failed_step_is_reported_with_its_error(tmp_path: Path) -> None:
    def act(_tour: Tour) -> list[str]:
        raise StepFailed("the mast fell")

    new_tour = Tour(Site(tmp_path, tmp_path), Site(tmp_path, tmp_path))
    result = tour.perform(new_tour, Step("mast", "Set the mast", act))
    assert (result.ok, result.error, result.evidence) == (False, "the mast fell", ())


def test_files_are_deleted_after_the_tour(tmp_path: Path) -> None:
    with tour.stage(tmp_path, keep=False) as new_tour:
        assert new_tour.site.home.is_dir()
    assert list(tmp_path.iterdir()) == []


def test_files_can_be_kept_after_the_tour(tmp_path: Path) -> None:
    with tour.stage(tmp_path, keep=True) as new_tour:
        pass
    assert list(tmp_path.iterdir()) == [new_tour.site.home]


def test_steps_have_unique_names() -> None:
    names = [step.name for step in updates.STEPS]
    assert len(set(names)) == len(names)


def test_the_longest_gap_is_between_good_answers() -> None:
    answers = [
        Answer(0.0, 0.1, True),
        Answer(0.6, 0.7, True),
        Answer(1.2, 5.0, False),
        Answer(5.5, 5.7, True),
    ]
    summary = poller.summarize(answers)
    assert (summary.requests, summary.missed) == (4, 1)
    assert summary.longest_gap == pytest.approx(5.0)


def test_a_server_that_never_answers_is_one_long_gap() -> None:
    summary = poller.summarize([Answer(0.0, 1.0, False), Answer(2.0, 9.0, False)])
    assert (summary.missed, summary.longest_gap) == (2, 9.0)


def test_the_timers_command_is_read_from_the_output_of_systemctl() -> None:
    shown = (
        "{ path=/usr/bin/proactl ; argv[]=/usr/bin/proactl update --scheduled ; "
        "ignore_errors=no ; start_time=[n/a] ; pid=0 }"
    )
    assert updates._argv(shown) == "/usr/bin/proactl update --scheduled"
