"""Proa's own section: health checks, containers and settings."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig.apply.run import apply
from proa.machine.cloudconfig.changes import (
    CLUSTER_CONF,
    UPDATE_CONF,
    Change,
    CommandUnit,
    EnableUnit,
    SetVariables,
    WriteFile,
)
from proa.machine.cloudconfig.keys.proa import CHECK_SECONDS, HealthCheck
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cluster import joining, services
from proa.machine.health import checks
from proa.machine.system.machine import System, run_command
from proa.machine.update import settings as config
from support.cloudconfig import plan

LINES = st.text(st.characters(exclude_categories=("C", "Z"), include_characters=" "), min_size=1)


def changes(body: str) -> tuple[Change, ...]:
    planned = plan(f"#cloud-config\nproa:\n{body}".encode())
    assert not planned.refused, planned.problems
    return planned.changes


def files(body: str) -> dict[str, WriteFile]:
    return {change.path: change for change in changes(body) if isinstance(change, WriteFile)}


def problems(body: str) -> list[str]:
    return [str(problem) for problem in plan(f"#cloud-config\nproa:\n{body}".encode()).problems]


def run_check(tmp_path: Path, command: tuple[str, ...] | str) -> subprocess.CompletedProcess[str]:
    script = tmp_path / "check"
    script.write_text(HealthCheck("check", command).script)
    script.chmod(0o755)
    return subprocess.run([script], capture_output=True, text=True)


# Health checks.


def test_a_health_check_becomes_a_program_in_health_d() -> None:
    contents = files("  health_checks: [{name: web, command: [curl, -f, http://a/], timeout: 5}]\n")
    check = contents["/etc/proa/health.d/web"]
    assert (check.mode, check.owner) == (0o755, "root:root")
    assert check.content.decode().splitlines()[-1] == "exec timeout 5 curl -f http://a/"
    assert any(path.startswith(f"{place}/") for place in checks.DIRECTORIES for path in contents)
    assert CHECK_SECONDS <= checks.CHECK_TIMEOUT


def test_a_list_is_a_command_and_a_string_is_for_the_shell(tmp_path: Path) -> None:
    assert run_check(tmp_path, ("printf", "%s", "$(id) 'x'")).stdout == "$(id) 'x'"
    assert run_check(tmp_path, "x=a\necho \"$x 'b'\" | tr a c").stdout == "c 'b'\n"
    assert run_check(tmp_path, "exit 3").returncode == 3


@given(st.lists(LINES, min_size=1, max_size=4))
def test_any_command_keeps_its_arguments(words: list[str]) -> None:
    last = HealthCheck("a", tuple(words)).script.split("\n", 2)[2]
    assert shlex.split(last) == ["exec", "timeout", "10", *words]


def test_an_empty_argument_is_kept() -> None:
    body = "  health_checks: [{name: a, command: [printf, '[%s]', '', b]}]\n"
    script = files(body)["/etc/proa/health.d/a"].content.decode()
    assert script.splitlines()[-1] == "exec timeout 10 printf '[%s]' '' b"


def test_a_failing_health_check_prevents_the_commit(tmp_path: Path) -> None:
    root = tmp_path / "root"
    body = "  health_checks: [{name: web, command: echo the web is down; false}]\n"
    machine = Machine(root, lambda command, stdin: None, lambda name: None)
    root.mkdir()
    apply(changes(body), machine, {})
    system = System(
        root=root,
        run=lambda command, timeout: run_command(command[command.index("--") + 1 :], timeout),
    )
    assert checks.scripts(system)["check web"].detail == "/etc/proa/health.d/web: the web is down"


# Settings.


def test_settings_reach_update_conf_and_the_updater_understands_them(tmp_path: Path) -> None:
    body = """
  update:
    payload: full
    download-rate: 2M
    health_timeout: 300
    reboot_delay: 60
    machine_alias: web-1
coreos: {update: {group: beta}}
"""
    machine = Machine(tmp_path, lambda command, stdin: None, lambda name: None)
    apply(changes(body), machine, {})
    loaded = config.read(System(root=tmp_path))
    assert loaded.warnings == ()
    assert (loaded.group, loaded.payload, loaded.download_rate) == ("beta", "full", 2 << 20)
    assert (loaded.health_timeout, loaded.reboot_delay) == (300, 60)
    assert loaded.machine_alias == "web-1"


@pytest.mark.parametrize("start", ["4:00", "Sun 4:00", "Mon..Fri 04:00 Europe/Berlin"])
def test_a_reboot_window_is_a_setting_of_the_updater(start: str) -> None:
    body = f"  reboot_window: {{start: '{start}', length: 2h}}\n"
    (only,) = changes(body)
    settings = (("REBOOT_WINDOW_LENGTH", "2h"), ("REBOOT_WINDOW_START", start))
    assert only == SetVariables(UPDATE_CONF, settings)
    assert problems(body) == []


@pytest.mark.parametrize(
    "body",
    [
        "  update: {payload: fast}\n",
        "  update: {download_rate: quick}\n",
        "  update: {health_timeout: 86401}\n",
        "  update: {machine_alias: 'a b'}\n",
        "  reboot_window: {start: 4:00}\n",
        "  reboot_window: {start: '24:00', length: 1h}\n",
        "  update: {reboot_windows: 'Sat 25:00 +1h'}\n",
        "  update: {fleet_lock: 'ftp://a/'}\n",
        "  health_checks: [{name: a, command: x, timeout: 61}]\n",
        "  health_checks: [{name: ../a, command: x}]\n",
        "  health_checks: [{name: a}]\n",
        "  health_checks: [{name: a, command: x}, {name: a, command: y}]\n",
    ],
)
def test_an_invalid_setting_rejects_the_document(body: str) -> None:
    assert plan(f"#cloud-config\nproa:\n{body}".encode()).refused


# The cluster.

JOIN = "http://updates.example.org:8080/join/4f2c81d0#Yx1-_9"


def test_a_machine_joins_a_cluster(tmp_path: Path) -> None:
    planned = changes(f"  cluster: {{join: '{JOIN}', address: 10.0.0.1}}\n")
    assert EnableUnit("proa-cluster.service") in planned
    (file,) = (one for one in planned if isinstance(one, WriteFile) and one.path == CLUSTER_CONF)
    assert file.mode == 0o600
    (tmp_path / "etc/proa").mkdir(parents=True)
    (tmp_path / CLUSTER_CONF[1:]).write_bytes(file.content)
    settings = joining.read_settings(System(root=tmp_path))
    url, _, secret = JOIN.partition("#")
    assert settings == joining.Settings(url, secret, "10.0.0.1")


def test_services_are_declared_for_the_cluster(tmp_path: Path) -> None:
    body = "  services: [{name: metrics, port: 9100, keep: 2, check: test -e '/a b'}]\n"
    file = files(body)["/etc/proa/services/metrics"]
    (tmp_path / "etc/proa/services").mkdir(parents=True)
    (tmp_path / "etc/proa/services/metrics").write_bytes(file.content)
    assert not asyncio.run(services.find(System(root=tmp_path)))
    (tmp_path / "etc/proa/services/metrics").write_bytes(file.content.replace(b"/a b", b"/"))
    expected = {services.Service("metrics", 9100, 2)}
    assert asyncio.run(services.find(System(root=tmp_path))) == expected
    assert "has no port" in problems("  services: [{name: metrics}]\n")[0]


def test_an_invalid_join_url_is_not_repeated() -> None:
    planned = plan(b"#cloud-config\nproa: {cluster: {join: 'http://a/join/#s3cret'}}\n")
    assert planned.refused
    assert "s3cret" not in str(planned)
    assert "is not a join URL from `proa cluster new`" in str(planned.problems[0])


def test_a_cluster_cannot_be_combined_with_settings_of_etcd() -> None:
    body = f"proa: {{cluster: {{join: '{JOIN}'}}}}\ncoreos: {{etcd2: {{name: a}}}}\n"
    planned = plan(f"#cloud-config\n{body}".encode())
    assert planned.refused
    assert "cannot be combined with proa.cluster" in str(planned.problems[0])


def test_an_unknown_key_gets_a_suggestion() -> None:
    assert 'did you mean "health_checks"?' in problems("  health_check: []\n")[0]


def test_empty_sections_change_nothing() -> None:
    assert changes("  update: {}\n  containers: []\n  health_checks:\n") == ()
    assert not any(isinstance(change, CommandUnit) for change in changes("  update:\n"))


def test_the_guides_example_causes_no_warning() -> None:
    guide = (Path(__file__).parents[5] / "docs/reference/proa-section.md").read_text()
    example = guide.partition("```yaml\n")[2].partition("```")[0]
    planned = plan(example.encode())
    assert not planned.refused
    assert planned.problems == ()
