"""The launcher ``./proa`` installs missing dependencies, or prints how to install them."""

from __future__ import annotations

import ast
import importlib.machinery
import importlib.util
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

LAUNCHER = Path(__file__).parents[2] / "proa"


@pytest.fixture
def launcher() -> ModuleType:
    loader = importlib.machinery.SourceFileLoader("proa_launcher", str(LAUNCHER))
    spec = importlib.util.spec_from_loader("proa_launcher", loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    before = sys.dont_write_bytecode
    sys.dont_write_bytecode = True
    try:
        loader.exec_module(module)
    finally:
        sys.dont_write_bytecode = before
    return module


def _run(*arguments: str, cache: Path, path: str | None = None) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PROA_CACHE": str(cache)}
    if path is not None:
        environment["PATH"] = path
    return subprocess.run(
        [sys.executable, str(LAUNCHER), *arguments],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )


def _fake_program(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def _ready_environment(launcher: ModuleType, cache: Path) -> Path:
    """Create a complete environment whose Python prints its arguments."""
    environment = cache / f"venv-{launcher.environment_key()}"
    _fake_program(environment / "bin" / "python", 'echo "$PYTHONPATH|$PYTHONPYCACHEPREFIX|$*"')
    (environment / ".complete").touch()
    return environment


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PROA_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


def test_an_existing_environment_is_used(launcher: ModuleType, cache: Path) -> None:
    _ready_environment(launcher, cache)
    result = _run("machines", "--json", cache=cache)
    assert (result.returncode, result.stderr) == (0, "")
    python_path, pycache, arguments = result.stdout.strip().split("|")
    assert python_path == str(LAUNCHER.parent / "src")
    assert pycache == str(cache / "pycache"), "byte code must not be written into the checkout"
    assert arguments == "-P -m proa.cli machines --json"


def test_only_the_tests_need_their_libraries(launcher: ModuleType, cache: Path) -> None:
    environment = _ready_environment(launcher, cache)
    assert launcher.missing_locks(environment, ["up"]) == []
    assert launcher.missing_locks(environment, ["test", "--quick"]) == [launcher.TEST_LOCK]
    assert launcher.missing_locks(cache / "new", ["test"]) == [launcher.LOCK, launcher.TEST_LOCK]


def test_an_incomplete_environment_is_not_used(launcher: ModuleType, cache: Path) -> None:
    environment = _ready_environment(launcher, cache)
    (environment / ".complete").unlink()
    _fake_program(environment / "bin" / "python", "echo half-made")
    # The installation fails without a package index. Then nothing may be started.
    result = subprocess.run(
        [sys.executable, str(LAUNCHER), "machines"],
        env={
            **os.environ,
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_INDEX_URL": "http://127.0.0.1:9/",
            "PIP_FIND_LINKS": "",
            "PIP_RETRIES": "0",
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == launcher.MISSING
    assert "cannot install the libraries in requirements.lock" in result.stderr
    assert "half-made" not in result.stdout
    assert not (environment / ".complete").exists()


@pytest.mark.parametrize(
    "line",
    [
        "sail",
        "test --fast",
        "up web-1",
        "build --version x --out /tmp/x",
        "image x --release r --out o",
    ],
)
def test_wrong_arguments_install_nothing(cache, line):
    assert _run(*line.split(), cache=cache, path="/nowhere").returncode == 2
    assert not cache.exists()


def test_the_commands_of_a_first_run_define_their_arguments_without_libraries():
    code = f"""if True:
        import sys
        sys.path.append({str(LAUNCHER.parent / "src")!r})
        from proa.cli import main
        for name in ("up", "init", "try", "test", "config", "lock", "build", "image"):
            main._parser([name])
    """
    assert subprocess.run([sys.executable, "-BS", "-c", code], check=False).returncode == 0


def test_the_first_up_starts_with_what_it_does_and_how_long_it_takes(
    launcher: ModuleType, cache: Path
) -> None:
    first = _run("up", cache=cache, path="/nowhere").stderr
    assert first.startswith("This installs Proa's tools")
    assert "takes several minutes" in first
    _ready_environment(launcher, cache)
    assert "minutes" not in _run("up", cache=cache, path="/nowhere").stderr


def test_an_old_python_starts_a_newer_one(
    launcher: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _fake_program(tmp_path / "python3.15", "exit 0")
    monkeypatch.setattr(launcher.sys, "version_info", (3, 11, 2))
    monkeypatch.setenv("PATH", str(tmp_path))
    called: list[list[str]] = []
    monkeypatch.setattr(os, "execv", lambda _path, arguments: called.append(arguments))
    launcher.use_new_python(["up"])
    assert called[0] == [str(tmp_path / "python3.15"), str(LAUNCHER), "up"]


def test_an_old_python_without_a_newer_one_is_an_error(launcher, monkeypatch, capsys):
    monkeypatch.setattr(launcher.sys, "version_info", (3, 9, 2))
    monkeypatch.setenv("PATH", "/nowhere")
    assert launcher.main([]) == launcher.MISSING
    assert f"3.13 or newer is required; {sys.executable} is 3.9.2" in capsys.readouterr().err


def test_old_pythons_can_parse_the_launcher() -> None:
    ast.parse(LAUNCHER.read_text(), feature_version=(3, 8))
