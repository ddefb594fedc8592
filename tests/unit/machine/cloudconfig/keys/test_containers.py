"""Containers in a cloud-config."""

from __future__ import annotations

import json
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig.changes import Change, CommandUnit, RemoveFile, WriteFile
from proa.machine.containers import SERVICE
from proa.machine.containers.container import Container, load, secret_files, unit_files
from support.cloudconfig import plan

PATH = "/etc/proa/containers/boot.json"
HASH = "0123456789abcdef" * 4
LINES = st.text(st.characters(exclude_categories=("C", "Z"), include_characters=" "), min_size=1)

WEB = """{
  name: web, image: registry.example/web:1, ports: ["80:8080", "127.0.0.1:53:53/udp"],
  volumes: ["/srv/web:/data:ro"], env: {GREETING: hello, PASSWORD: hunter2},
  options: [--network=host], command: serve --name 'a b', service: "web:80", keep: 2,
  memory: 512M, cpus: 1.5, processes: 100, health_check: [curl, -f, "http://a/?b c"],
}"""


def changes(*items: str) -> tuple[Change, ...]:
    planned = plan(f"#cloud-config\nproa: {{containers: [{','.join(items)}]}}".encode())
    assert not planned.refused, planned.problems
    return planned.changes


def read(item: str) -> Container:
    file, _start = changes(item)
    assert isinstance(file, WriteFile)
    assert (file.path, file.mode) == (PATH, 0o600)
    (container,) = json.loads(file.content)
    return load(container)


def unit(item: str) -> str:
    container = read(item)
    return unit_files(container)[f"/etc/systemd/system/{container.unit}"]


def problems(*items: str) -> list[str]:
    planned = plan(f"#cloud-config\nproa: {{containers: [{','.join(items)}]}}".encode())
    return [str(problem) for problem in planned.problems]


def test_a_service_starts_the_declared_containers() -> None:
    assert changes(WEB)[1] == CommandUnit(SERVICE, "start", files=(PATH,))


def test_systemd_runs_the_container_in_the_foreground() -> None:
    lines = unit(WEB).splitlines()
    (start,) = [line for line in lines if line.startswith("ExecStart=")]
    assert shlex.split(start.partition("=")[2]) == [
        *("/usr/lib/proa/run-container", "web"),
        *("--label=proa.service=web:80", "--label=proa.keep=2"),
        "--env-file=/var/lib/proa/containers/web/env",
        "--health-cmd=curl -f 'http://a/?b c'",
        *("--health-start-period=60s", "--health-start-interval=2s"),
        *("--memory=512M", "--cpus=1.5", "--pids-limit=100"),
        *("--publish=80:8080", "--publish=127.0.0.1:53:53/udp", "--volume=/srv/web:/data:ro"),
        *("--network=host", "registry.example/web:1", "serve", "--name", "a b"),
    ]
    assert 'ExecStop=-/usr/lib/proa/run-container --stop "web"' in lines
    assert "Restart=always" in lines
    assert "WantedBy=multi-user.target" in lines
    assert not any("docker pull" in line for line in lines)


def test_only_root_can_read_variables_and_secrets() -> None:
    container = read("{name: web, image: a, env: {A: hunter2}, secrets: {key: hunter3, other: }}")
    assert secret_files(container) == {
        "/var/lib/proa/containers/web/env": "A=hunter2\n",
        "/var/lib/proa/containers/web/secrets/key": "hunter3",
    }
    text = str(unit_files(container))
    assert "hunter" not in text
    assert "hunter" not in repr(container)
    assert "LoadCredential=key:/var/lib/proa/containers/web/secrets/key" in text
    assert "ImportCredential=other" in text


def test_pull_and_restart_can_be_set() -> None:
    assert "ExecStartPre=-/usr/bin/docker pull" in unit("{name: web, image: a, pull: always}")
    assert '"--pull=never"' in unit("{name: web, image: a, pull: never}")
    assert "Restart=no\n" in unit("{name: web, image: a, restart: no}")
    assert "Restart=on-failure\n" in unit("{name: web, image: a, restart: on-failure}")


@given(st.lists(LINES, min_size=1, max_size=4))
def test_any_argument_is_quoted_for_the_unit(words: list[str]) -> None:
    """Unquote as systemd does: first quotes and backslashes, then ``%%`` and ``$$``."""
    (text,) = unit_files(Container("web", "a", command=tuple(words))).values()
    (line,) = [line for line in text.split("\n") if line.startswith("ExecStart=")]
    arguments = shlex.split(line)[2:]
    for argument in arguments:
        assert argument.replace("%%", "").count("%") == argument.replace("$$", "").count("$") == 0
    assert [a.replace("%%", "%").replace("$$", "$") for a in arguments] == ["a", *words]


def test_a_machine_of_systemd_nspawn_has_the_same_options() -> None:
    container = read(
        "{name: db, engine: nspawn, image: /srv/db.tar, ports: ['5432', '53:5353/udp'],"
        " volumes: ['/srv/db:/data', '/srv/a b:/c:ro'], memory: 2G, cpus: 0.5, processes: 99}"
    )
    files = unit_files(container)
    settings = files["/etc/systemd/nspawn/db.nspawn"].splitlines()
    limits = files["/etc/systemd/system/systemd-nspawn@db.service.d/proa.conf"].splitlines()
    assert {"Port=tcp:5432", "Port=udp:53:5353", "PrivateUsers=pick"} <= {*settings}
    assert {"Bind=/srv/db:/data:idmap", "BindReadOnly=/srv/a b:/c:idmap"} <= {*settings}
    assert {"MemoryMax=2G", "CPUQuota=50%", "TasksMax=99", "Restart=always"} <= {*limits}


def test_a_document_without_containers_stops_those_of_the_earlier_one() -> None:
    (remove, start) = plan(b"#cloud-config\nproa: {}", remembered=(f"file:{PATH}",)).changes
    assert remove == RemoveFile(PATH)
    assert start == CommandUnit(SERVICE, "start", files=(PATH,))
    invalid = plan(b"#cloud-config\nproa: {containers: 1}", remembered=(f"file:{PATH}",))
    assert invalid.refused
    assert invalid.changes == ()


@pytest.mark.parametrize(
    ("item", "complaint"),
    [
        ("{image: a}", "has no name"),
        ("{name: web}", "has no image"),
        ("{name: ../x, image: a}", "is not 2 to 63 letters"),
        ("{name: w, image: a}", "is not 2 to 63 letters"),
        ("{name: web, image: --privileged}", "is not a valid image name"),
        ("{name: web, image: 'a b'}", "is not a valid image name"),
        ("{name: web, image: a, ports: ['80:80 --privileged']}", "ports[0] is not like"),
        ("{name: web, image: a, volumes: ['relative:x']}", "volumes[0] is not like"),
        ("{name: web, image: a, options: [busybox]}", "options[0] is not like"),
        ("{name: web, image: a, options: [-it]}", "options[0] is not like"),
        ("{name: web, image: a, env: {A B: c}}", "is not a valid variable name"),
        ('{name: web, image: a, env: {A: "b\\nC=d"}}', "is not one line"),
        ("{name: web, image: a, env: [A=b]}", "must be a mapping"),
        ("{name: web, image: a, secrets: {../a: b}}", "is not a valid file name"),
        ('{name: web, image: a, command: ["a\\nb"]}', "must not contain line breaks"),
        ("{name: web, image: a, command: 'a \"b'}", "an unclosed quote"),
        ("{name: web, image: a, restart: sometimes}", "is not one of always"),
        ("{name: web, image: a, pull: perhaps}", "is not one of missing"),
        ("{name: web, image: a, memory: much}", "is not a size like 512M"),
        ("{name: web, image: a, cpus: 0.0}", "is not a number like 0.5 or 2"),
        ("{name: web, image: a, service: Web_1}", 'is not a name like "web"'),
        ("{name: web, image: 'https://a/b.tar'}", "needs sha256"),
        (f"{{name: web, image: a, sha256: {HASH}}}", "is only for archives"),
        (
            "{name: web, image: /a, engine: nspawn, env: {A: b}}",
            "works only with the engine docker",
        ),
        ("{name: web, image: /a, engine: nspawn, volumes: ['ab:/b']}", "must be directories"),
        ("{name: a_b, image: /a, engine: nspawn}", "is not 2 to 63 letters"),
        ("{name: web, image: a}, {name: web, image: b}", "two items with the same name"),
        (
            "{name: web, image: a, ports: ['80:1']}, {name: db, image: a, ports: ['80:2']}",
            "has several containers with port 80: web, db",
        ),
    ],
)
def test_an_invalid_container_rejects_the_document(item: str, complaint: str) -> None:
    assert plan(f"#cloud-config\nproa: {{containers: [{item}]}}".encode()).refused
    assert complaint in problems(item)[0]
