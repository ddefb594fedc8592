"""What Docker's socket answers, and what its errors mean."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from proa.machine.apps import engine
from proa.machine.apps.errors import Unavailable
from proa.machine.cluster import services
from proa.machine.system import docker
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System

OK = b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"
NOT_FOUND = b'HTTP/1.0 404 Not Found\r\n\r\n{"message":"No such container"}\n'


@pytest.fixture
def system(tmp_path_factory):
    root = tmp_path_factory.mktemp("m")  # the path of a socket must be short
    (root / "run").mkdir()
    return System(root)


@pytest.fixture
def answer(system):
    """Return a function that lets the socket give these answers. Its future has the requests."""
    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor(1) as pool:
        listener.bind(str(system.path("/run/docker.sock")))
        listener.listen()
        listener.settimeout(60)

        def reply(content):
            with listener.accept()[0] as connection:
                request = connection.recv(4096)
                connection.sendall(content)
            return request

        yield lambda *answers: pool.submit(lambda: list(map(reply, answers)))


def test_a_question_is_encoded_and_gets_its_answer(system, answer):
    requests = answer(OK + b'{"Id": "1"}')
    assert docker.inspect(system, "images/a/b:1 x/json", filters={"a": ["&"]}) == {"Id": "1"}
    target = b"/images/a/b:1%20x/json?filters=%7B%22a%22%3A%20%5B%22%26%22%5D%7D"
    assert requests.result()[0].split()[:2] == [b"GET", target]


def test_a_container_may_be_removed_while_it_is_listed(system, answer):
    answer(OK + b'[{"Id": "gone"}, {"Id": "web"}]', NOT_FOUND, OK + b'{"Id": "web"}')
    assert docker.containers(system) == [{"Id": "web"}]


@pytest.mark.parametrize(
    "content", [b"", OK[:20], OK, OK + b'{"Id": "w', b"HTTP/1.0 500 Error\r\n\r\n{}"]
)
def test_a_container_that_cannot_be_described_is_not_gone(system, answer, content):
    answer(OK + b'[{"Id": "web"}]', content)
    with pytest.raises(docker.NoAnswer):
        docker.containers(system)


@pytest.mark.usefixtures("answer")
def test_a_question_ends_after_its_timeout(system):
    with pytest.raises(docker.NoAnswer, match="timed out"):
        docker.inspect(system, "info", seconds=0.05)


def test_without_docker_no_image_is_missing_and_no_revision_is_to_blame(system):
    with pytest.raises(docker.NoAnswer):
        docker.image(system, "web")
    with pytest.raises(Unavailable, match="Docker does not answer"):
        engine.inspect(system, "images/web/json")


def test_the_settings_of_a_new_container_are_posted(system, answer):
    requests = answer(b"HTTP/1.0 201 Created\r\n\r\n{}", b"HTTP/1.0 409 Conflict\r\n\r\nin use")
    assert docker.create_container(system, "old", {"Env": ["A=b"]}) == ""
    assert docker.create_container(system, "old", {}) == "in use"
    assert requests.result()[0].endswith(b'Content-Length: 16\r\n\r\n{"Env": ["A=b"]}')


@pytest.mark.parametrize(
    ("answer", "advised"),
    [
        ("no basic auth credentials", True),
        ("unauthorized: authentication required", True),
        ("pull access denied for a, repository does not exist", True),
        ("connection refused", False),
    ],
)
def test_a_refused_download_asks_for_a_login_with_sudo(answer, advised):
    with pytest.raises(MachineError, match=answer) as caught:
        docker.pull(System(run=lambda *_: Completed(1, answer)), "a")
    assert ("sudo docker login" in caught.value.message) == advised


def test_services_are_found_without_starting_docker(system, answer):
    labelled = b'[{"Status": "Up", "Labels": {"proa.service": "web:80"}}]'
    requests = answer(OK + labelled)
    assert asyncio.run(services.find(system)) == set()
    assert not requests.done()
    system.path("/run/docker.pid").touch()
    assert asyncio.run(services.find(system)) == {services.Service("web", 80)}
