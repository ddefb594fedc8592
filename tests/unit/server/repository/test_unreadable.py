"""A repository that cannot be read is never taken for an empty one."""

import contextlib
import errno
import shutil

import pytest
from starlette.testclient import TestClient

from proa.server import context, tasks
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.releases import publications, release_list
from proa.server.repository import loss_detection, metadata, waiting
from proa.server.repository.catalogue import CatalogueReader
from proa.server.repository.metadata import Unreadable
from proa.server.store import settings
from proa.server.updates import machines, rollouts
from proa.server.updates.pace import Load
from proa.server.web import app
from proa.server.web.site import Site
from support import fleet, logins
from support.nodes import body_of
from support.read_errors import unreadable

CHECK = body_of("m1")


@pytest.fixture
def repository(small_repository, in_memory):
    return shutil.copytree(small_repository, in_memory / "repository")


@pytest.fixture
def server(repository, in_memory):
    with fleet.opened(in_memory / "server.db", repository) as server:
        yield server


def start(server):
    """Return a new process of the server, as far as the repository is concerned."""
    site = Site(server.store, CatalogueReader(server.reader.repository), lambda: server.context.now)
    with contextlib.suppress(Unreadable):
        tasks.expect_repository(site)()
    return site


def statuses(client):
    return client.post("/v1/update/", content=CHECK).status_code, client.get("/healthz").status_code


def current(repository, role):
    files = (repository / "metadata").glob(f"*.{role}.json")
    return max(files, key=lambda file: int(file.name.partition(".")[0]))


def replace_with_a_file(directory):
    shutil.rmtree(directory)
    directory.write_text("")


FAULTS = {
    "it is not mounted": shutil.rmtree,
    "it is a file": replace_with_a_file,
    "the metadata is gone": lambda path: shutil.rmtree(path / "metadata"),
    "the releases are gone": lambda path: shutil.rmtree(path / "targets"),
    "the timestamp is gone": lambda path: (path / "metadata/timestamp.json").unlink(),
    "the timestamp is damaged": lambda path: (path / "metadata/timestamp.json").write_text("{}"),
    "the snapshot is gone": lambda path: current(path, "snapshot").unlink(),
    "the targets are emptied": lambda path: current(path, "targets").write_text(""),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_machines_get_503_until_the_repository_is_back(server, repository, small_repository, fault):
    running = TestClient(app.create(start(server)))
    assert statuses(running) == (200, 200)
    FAULTS[fault](repository)
    restarted = TestClient(app.create(start(server)))
    assert statuses(running) == statuses(restarted) == (503, 503)
    assert "cannot read the repository" in running.get("/healthz").json()["reason"]
    if repository.is_file():
        repository.unlink()
    shutil.copytree(small_repository, repository, dirs_exist_ok=True)
    assert statuses(running) == statuses(restarted) == (200, 200)


def test_a_node_without_the_repository_learns_from_another_that_it_exists(server, in_memory):
    lacking = Site(
        server.store, CatalogueReader(in_memory / "not mounted"), lambda: server.context.now
    )
    client = TestClient(app.create(lacking))
    tasks.expect_repository(lacking)()
    assert statuses(client) == (200, 200)
    start(server)
    with pytest.raises(Unreadable):
        tasks.expect_repository(lacking)()
    assert statuses(client) == (503, 503)


def test_a_database_whose_channels_have_used_a_release_expects_a_repository(server, repository):
    server.point("alpha", "1.0.0")
    shutil.rmtree(repository)
    assert statuses(TestClient(app.create(start(server)))) == (503, 503)


def test_a_command_expects_only_the_repository_of_the_server(server, repository, in_memory):
    loss_detection.for_server(server.store, server.reader)
    shutil.rmtree(repository)
    with context.opened(server.store.path, in_memory / "other") as command:
        assert release_list.list_releases(command).versions == ()
    with context.opened(server.store.path, repository) as command, pytest.raises(Unreadable):
        release_list.list_releases(command)


def test_downloads_get_404_only_for_files_that_do_not_exist(server, repository):
    client = TestClient(app.create(start(server)))
    image = next(repository.glob("targets/1.0.0/*.usr.erofs"))
    files = (image, repository / "metadata/timestamp.json")
    urls = [f"/repository/{file.relative_to(repository)}" for file in files]
    assert client.get("/repository/metadata/2.root.json").status_code == 404
    for file, url in zip(files, urls, strict=True):
        with unreadable(file):
            assert client.get(url).status_code == 503
    shutil.rmtree(repository)
    assert [client.get(url).status_code for url in urls] == [503, 503]


def test_the_owner_sees_the_fleet_and_stops_a_rollout_without_the_repository(server, repository):
    server.point("alpha", "1.0.0")
    server.ask(fleet.app())
    machines.approve_all(server.context)
    rollouts.start_rollout(server.context, "alpha", "1.1.0")
    token = tokens.create_token(server.context, "alice", Scope.ADMIN).token
    shutil.rmtree(repository)
    client = TestClient(app.create(start(server)))
    logins.log_in(client, server.context)
    for page in ("/", "/machines", "/rollout?channel=alpha"):
        assert client.get(page).status_code == 200, page
    client.headers["Authorization"] = f"Bearer {token}"
    for path in ("machines", "channels", "rollouts"):
        assert client.get(f"/api/v1/{path}").status_code == 200, path
    status = client.get("/api/v1/status").json()
    assert status["level"] == "bad" and "repository" in status["sentence"]
    assert "proa_repository_up 0" in client.get("/metrics").text
    assert client.post("/api/v1/rollouts/alpha/stop", json={}).status_code == 200
    assert client.post("/api/v1/rollouts/alpha/continue", json={}).status_code == 503
    assert client.post("/api/v1/backup").status_code == 503
    for path in ("releases", "releases/in-use", "publications/waiting", "vulnerabilities"):
        assert client.get(f"/api/v1/{path}").status_code == 503, path


def test_the_clock_of_the_server_stands_still_while_machines_get_503(server, repository):
    supervise = tasks.supervise(start(server), Load())
    shutil.rmtree(repository)
    with pytest.raises(Unreadable):
        supervise()
    with server.store.read() as db:
        assert settings.get(db, "pulse") is None


def test_a_read_error_does_not_hide_the_extensions(repository):
    (repository / "extensions").mkdir()
    with unreadable(repository / "extensions", errno.EACCES), pytest.raises(Unreadable):
        metadata.parts(repository)


@pytest.mark.parametrize("fault", ["read error", "damage"])
def test_waiting_releases_outlast_an_unreadable_index(server, repository, fault):
    with waiting.locked(repository):
        waiting.save(repository, [])
    index = repository / ".waiting/index.json"
    kept = repository / ".waiting/files" / ("0" * 64)
    kept.write_text("an image")
    with contextlib.ExitStack() as stack, pytest.raises(Unreadable):
        if fault == "damage":
            index.write_text("[{")
        else:
            stack.enter_context(unreadable(index, errno.ESTALE))
        publications.finish_waiting(server.context, "2.0.0")
    assert kept.exists()
