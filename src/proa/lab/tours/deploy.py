"""The tour of applications: Miniflux with PostgreSQL, and a service without state on two machines.

A user's commands run on a workstation. Visitors send requests during each change.
"""

from __future__ import annotations

import base64
import json
import secrets
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager

from proa.lab import hosting, releases
from proa.lab.hosting import Hosting
from proa.lab.machines import cluster
from proa.lab.services import backup_server, images, visitors
from proa.lab.services.visitors import Record, Request, Server
from proa.lab.tours import actions
from proa.lab.tours.tour import Step, StepFailed, Tour, expect, transcript
from proa.testbed import up
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST

NAMES = ("web-1", "web-2")
READER = "reader.example.org"
HELLO = "hello.example.org"

_UNDONE = 4
_MINIFLUX = """\
services:
  miniflux:
    image: {miniflux}
    ports:
      - "80:8080"
    depends_on:
      db:
        condition: service_healthy
    environment:
      - DATABASE_URL=postgres://miniflux:secret@db/miniflux?sslmode=disable
      - RUN_MIGRATIONS=1
      - CREATE_ADMIN=1
      - ADMIN_USERNAME=admin
      - ADMIN_PASSWORD=test123
  db:
    image: {postgres}
    environment:
      - POSTGRES_USER=miniflux
      - POSTGRES_PASSWORD=secret
      - POSTGRES_DB=miniflux
    volumes:
      - miniflux-db:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD", "pg_isready", "-U", "miniflux"]
      interval: 10s
      start_period: 30s
volumes:
  miniflux-db:
"""
_HELLO = """\
services:
  web:
    image: {image}
    ports:
      - "8080:8080"
"""
_LOGIN = {"Authorization": f"Basic {base64.b64encode(b'admin:test123').decode()}"}


def start(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    actions.build_ahead(tour, ("1.0.0", "1.1.0"))
    evidence = actions.serve_first(tour)
    tour.cluster = cluster.create(tour.site, tour.site.release("1.0.0"))
    tour.hosting = tour.services.enter_context(hosting.running(tour.cluster, tour.report))
    _start_machines(tour, NAMES)
    return [
        *evidence,
        f"{' and '.join(NAMES)} are healthy; their firewalls admit SSH and the ports 80 and 443",
        f"the certificate authority is pebble, at {tour.hosting.authority.url}",
    ]


def deploy_miniflux(tour: Tour) -> list[str]:
    lab = hosting_of(tour)
    compose = _MINIFLUX.format(
        miniflux=lab.registry.push(images.MINIFLUX, "miniflux:latest"),
        postgres=lab.registry.push(images.POSTGRES, "postgres:17"),
    )
    lab.workstation.write("miniflux/compose.yaml", compose)
    command = (
        f"proa deploy compose.yaml web-1 --domain {READER} --acme-directory {lab.authority.url}"
    )
    record = f"{READER}. A {lab.machines.machines['web-1'].address}"
    return [
        "miniflux$ cat compose.yaml",
        *_indented(compose),
        *type_command(tour, "miniflux", command, "revision 1 is good", record),
    ]


def create_record(tour: Tour) -> list[str]:
    hosting_of(tour).point(READER, ["web-1"])
    return type_command(tour, "miniflux", "proa deploy compose.yaml", f"https://{READER} answers.")


def change_miniflux(tour: Tour) -> list[str]:
    """Replace the container in place. Each category that Miniflux has accepted is stored once."""
    lab = hosting_of(tour)
    lab.registry.push(images.MINIFLUX, "miniflux:latest", {"POLLING_FREQUENCY": "30"})
    before = _categories(lab, "web-1")
    with _reading(lab) as record:
        evidence = type_command(tour, "miniflux", "proa deploy compose.yaml", "revision 2 is good")
    summary = _check(record)
    added = len(_categories(lab, "web-1")) - len(before)
    expect(added == len(record.answered["POST"]), f"{summary}, but Miniflux has stored {added}")
    return [*evidence, summary, f"each POST request has added a category: {added} are new"]


def break_miniflux(tour: Tour) -> list[str]:
    lab = hosting_of(tour)
    lab.registry.push(images.MINIFLUX, "miniflux:latest", {"LISTEN_ADDR": "0.0.0.0:808080"})
    expected = ("revision 3 is bad", "808080", "back at revision 2")
    with _reading(lab) as record:
        evidence = type_command(
            tour, "miniflux", "proa deploy compose.yaml", *expected, status=_UNDONE
        )
    lab.registry.push(images.MINIFLUX, "miniflux:latest", {"POLLING_FREQUENCY": "30"})
    return [*evidence, _check(record)]


def deploy_hello(tour: Tour) -> list[str]:
    """Both machines get a certificate, although the authority reaches only the second one."""
    lab = hosting_of(tour)
    image = lab.registry.push(images.HELLO, "hello:latest", {"VERSION": "1"})
    lab.workstation.write("hello/compose.yaml", _HELLO.format(image=image))
    lab.point(HELLO, ["web-2"])
    command = (
        f"proa deploy compose.yaml web-1 web-2 --domain {HELLO} --beside"
        f" --acme-directory {lab.authority.url}"
    )
    # A new domain reloads the proxy, which closes idle connections.
    with _reading(lab, keep_alive=False) as record:
        evidence = type_command(tour, "hello", command, f"https://{HELLO} answers.")
    for name in NAMES:
        serial = _certificate(lab.server(HELLO, name))
        evidence.append(f"{name} has the certificate {serial}")
    lab.point(HELLO, NAMES)
    return [f"DNS leads {HELLO} only to web-2", *evidence, f"Miniflux on web-1: {_check(record)}"]


def change_hello(tour: Tour) -> list[str]:
    lab = hosting_of(tour)
    lab.registry.push(images.HELLO, "hello:latest", {"VERSION": "2"})
    servers = [lab.server(HELLO, name) for name in NAMES]
    with visitors.visiting(servers) as record:
        evidence = type_command(
            tour, "hello", "proa deploy compose.yaml", f"https://{HELLO} answers."
        )
    _expect_version(servers, b"2")
    return [*evidence, _check(record)]


def break_hello(tour: Tour) -> list[str]:
    lab = hosting_of(tour)
    lab.registry.push(images.HELLO, "hello:latest", {"VERSION": "3", "STATUS": "500 Broken"})
    servers = [lab.server(HELLO, name) for name in NAMES]
    with visitors.visiting(servers) as record:
        command = "proa deploy compose.yaml"
        evidence = type_command(tour, "hello", command, "answers with status 500", status=_UNDONE)
    _expect_version(servers, b"2")
    return [*evidence, _check(record)]


def update(tour: Tour) -> list[str]:
    """Update one machine after the other. Its applications are part of the verdict."""
    lab = hosting_of(tour)
    evidence = actions.build(tour, "1.1.0")
    up.publish(tour.site, "1.1.0")
    categories = _categories(lab, "web-1")
    for name in NAMES:
        tour.machine = lab.machines.machines[name]
        tour.shell = lab.machines.shells[name]
        server = lab.server(HELLO, name)
        certificate = _certificate(server)
        actions.run_update(tour)
        status = actions.reboot_into(tour, "1.1.0")
        _expect_version([server], b"2")
        expect(_certificate(server) == certificate, f"{name} has lost its certificate")
        evidence.append(f"{name} has rebooted: {status['version']} is {status['condition']}")
    tour.machine = tour.shell = None
    expect(_categories(lab, "web-1") == categories, "Miniflux has lost data")
    return [*evidence, *type_command(tour, ".", "proa apps", "healthy")]


def back_up(tour: Tour) -> list[str]:
    lab = hosting_of(tour)
    repository = f"{start_backup_server(tour)}/miniflux"
    with _reading(lab) as record:
        command = f"proa deploy compose.yaml --backup {repository}"
        evidence = type_command(tour, "miniflux", command, "is good")
    summary = _check(record)
    return [*evidence, summary, *type_command(tour, "miniflux", "proa apps backup miniflux")]


def restore(tour: Tour) -> list[str]:
    lab = hosting_of(tour)
    categories = _categories(lab, "web-1")
    lab.machines.remove("web-1")
    _start_machines(tour, ["web-3"])
    lab.point(READER, ["web-3"])
    evidence = type_command(tour, ".", "proa apps restore miniflux --on web-3")
    _certificate(lab.server(READER, "web-3"))
    restored = _categories(lab, "web-3")
    expect(restored == categories, f"web-3 has {len(restored)} of {len(categories)} categories")
    return [
        f"web-1 is destroyed with its disk; DNS leads {READER} to the empty machine web-3",
        *evidence,
        f"https://{READER} has all {len(restored)} categories that the visitors have added",
    ]


def hosting_of(tour: Tour) -> Hosting:
    if tour.hosting is None:
        raise StepFailed("no machines run: an earlier step has failed")
    return tour.hosting


def _start_machines(tour: Tour, names: Sequence[str]) -> None:
    tour.report(f"starting {' and '.join(names)}")
    server = f"http://{HOST_SEEN_FROM_GUEST}:{tour.server_port}/v1/update/"
    settings: Mapping[str, object] = {
        "coreos": {"update": {"group": up.CHANNEL, "server": server, "reboot-strategy": "off"}},
        "proa": {"firewall": [80, 443], "update": {"health_timeout": actions.HEALTH_TIMEOUT}},
    }
    hosting_of(tour).start(names, settings)


def start_backup_server(tour: Tour, directory: str = "backup-server") -> str:
    """Start restic's REST server, and return its URL."""
    server = backup_server.running(tour.site.home / directory, tour.site.cache, tour.report)
    return tour.services.enter_context(server)


def type_command(
    tour: Tour, directory: str, command: str, *expected: str, status: int = 0
) -> list[str]:
    """Run a command on the workstation, check its status and output, and return both as shown."""
    tour.report(command)
    result = hosting_of(tour).workstation.run(command, directory)
    prompt = "$" if directory == "." else f"{directory}$"
    return transcript(f"{prompt} {command}", result, expected, status)


def _reading(lab: Hosting, *, keep_alive: bool = True) -> AbstractContextManager[Record]:
    """Visit Miniflux on web-1. Each POST request adds a category."""

    def add_category() -> Request:
        body = json.dumps({"title": secrets.token_hex(8)}).encode()
        return Request("POST", "/v1/categories", body, _LOGIN, status=201)

    servers = [lab.server(READER, "web-1")]
    get = Request("GET", "/healthcheck")
    return visitors.visiting(servers, get, add_category, pause=0.3, keep_alive=keep_alive)


def _categories(lab: Hosting, name: str) -> set[str]:
    answer = _send(lab.server(READER, name), Request("GET", "/v1/categories", headers=_LOGIN))
    return {category["title"] for category in json.loads(answer)}


def _expect_version(servers: Sequence[Server], version: bytes) -> None:
    for server in servers:
        _send(server, Request("GET", answer=version))


def _send(server: Server, request: Request) -> bytes:
    try:
        return server.send(request)
    except OSError as error:
        raise StepFailed(f"https://{server.domain}{request.path}: {error}") from None


def _certificate(server: Server) -> str:
    # After a failed attempt, Caddy alone would wait for a minute.
    try:
        return hosting.wait_for_certificate(server, seconds=20)
    except OSError as error:
        raise StepFailed(f"{server.domain} has no valid certificate: {error}") from None


def _check(record: Record) -> str:
    """Fail the step if a request has failed. Return the summary."""
    expect(not record.failures, "\n".join([str(record), *record.failures[:10]]))
    return str(record)


def _indented(text: str) -> list[str]:
    return [f"  {line}" for line in text.splitlines()]


STEPS: Sequence[Step] = (
    Step("start", "Start two machines, a registry and a certificate authority", start),
    Step("deploy", "Deploy Miniflux with PostgreSQL, before its name is in DNS", deploy_miniflux),
    Step("dns", "Create the DNS record, and get a certificate", create_record),
    Step("change", "Deploy a new image: requests wait, and none fails", change_miniflux),
    Step("broken", "Deploy an image that crashes: the previous one returns", break_miniflux),
    Step("two", "Deploy a service without state to both machines, under one name", deploy_hello),
    Step("beside", "Start its new version beside the old one: no request waits", change_hello),
    Step("error", "Deploy a version that answers with errors: no visitor sees it", break_hello),
    Step("update", "Update the system of both machines", update),
    Step("backup", "Turn on backups for Miniflux", back_up),
    Step("restore", "Destroy the first machine, and restore Miniflux on a new one", restore),
)
