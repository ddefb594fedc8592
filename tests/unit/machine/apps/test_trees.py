"""A deployment updates the owner's files in a writable mount, and never the application's data."""

import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.apps import initial_files, trees
from proa.machine.apps.errors import Reporter
from proa.machine.apps.store import App, Revision
from proa.machine.system.machine import System

FILES = st.dictionaries(st.sampled_from("abc"), st.sampled_from("12"))


def write(path, content):
    if isinstance(content, str):
        path.write_text(content)
        return
    path.mkdir()
    for name, inner in content.items():
        write(path / name, inner)


def read(path):
    return path.read_text() if path.is_file() else {p.name: read(p) for p in path.iterdir()}


def deploy(app, number, content, *, current):
    """Follow a revision during the trial of ``number``, and return it."""
    source = app.system.root / f"source-{number}"
    write(source, content)
    name = trees.digest(source)
    app.create()
    trees.keep(source, app.trees / name)
    revision = Revision(number=number, model={}, seeds={"mount": name})
    app.save(revision)
    app.change_state(current=current, trial=number)
    follow(app, revision)
    return revision


def follow(app, revision):
    initial_files.follow(app, revision, Reporter(print, print))


@pytest.fixture
def app(tmp_path):
    return App(System(tmp_path), "shop")


@given(FILES, FILES)
def test_an_untouched_mount_follows_a_deployment_and_its_rollback(first, second):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as root:
        app = App(System(Path(root)), "shop")
        good = deploy(app, 1, first, current=0)
        deploy(app, 2, second, current=1)
        assert read(app.data / "mount") == first | second
        follow(app, good)
        assert read(app.data / "mount") == first


def test_a_log_file_does_not_keep_a_broken_setting(app):
    good = deploy(app, 1, {"settings": "good"}, current=0)
    deploy(app, 2, {"settings": "typo"}, current=1)
    (app.data / "mount/error.log").write_text("typo")
    follow(app, good)
    assert read(app.data / "mount") == {"settings": "good", "error.log": "typo"}


@pytest.mark.parametrize("seed", [{}, {"control": "old", "table": "old"}])
def test_no_file_of_a_local_database_gets_into_the_machines(app, seed, capsys):
    deploy(app, 1, seed, current=0)
    (app.data / "mount/control").write_text("machine")
    before = read(app.data / "mount")
    deploy(app, 2, {"control": "local", "table": "local", "log": "local"}, current=1)
    assert read(app.data / "mount") == before
    assert "has changed mount/control, so mount counts as data" in capsys.readouterr().out


def test_a_file_that_the_application_has_deleted_does_not_return(app):
    deploy(app, 1, {"letter": "1"}, current=0)
    (app.data / "mount/letter").unlink()
    deploy(app, 2, {"letter": "1", "bill": "2"}, current=1)
    assert read(app.data / "mount") == {"bill": "2"}


def test_a_file_replaces_the_directory_that_docker_has_created_for_it(app):
    (app.data / "mount").mkdir(parents=True)
    deploy(app, 1, "settings", current=0)
    assert read(app.data / "mount") == "settings"
