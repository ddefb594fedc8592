"""Test the ``proa`` command: help, errors and interruption."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from proa.cli import main as cli
from proa.cli.main import main


def test_help_names_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as raised:
        cli.main(["--help"])
    assert raised.value.code == 0
    output = capsys.readouterr().out
    for name in cli.COMMANDS:
        assert f"\n  {name} " in output


@pytest.mark.parametrize("name", cli.COMMANDS)
def test_every_command_has_help_with_examples(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as raised:
        cli.main([name, "--help"])
    assert raised.value.code == 0
    assert "example" in capsys.readouterr().out


def test_an_unknown_command_is_a_usage_error() -> None:
    with pytest.raises(SystemExit) as raised:
        cli.main(["sail"])
    assert raised.value.code == 2


def test_a_tour_that_needs_root_says_so_before_it_builds(capsys, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("proa.cli.host.missing", lambda args: [])
    monkeypatch.setenv("PROA_CACHE", str(tmp_path))
    assert cli.main(["tour", "cluster"]) == 2
    assert "this tour needs root" in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


def test_a_user_error_is_shown_with_its_hint_and_no_traceback(
    capsys: pytest.CaptureFixture[str], tmp_path: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROA_HOME", str(tmp_path))
    assert cli.main(["status"]) == 1
    output = capsys.readouterr().err
    assert "there is no machine 'proa'" in output
    assert "proa up" in output
    assert "Traceback" not in output


CLEANS_UP = """
import time
from proa.cli.common import runner
runner.interruptible()
try:
    print("at work", flush=True)
    time.sleep(30)
finally:
    print("cleaning", flush=True)
    time.sleep(0.5)
    print("clean", flush=True)
"""


@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM])
def test_sigterm_does_not_interrupt_the_cleanup(first: signal.Signals) -> None:
    """After Ctrl-C, `proa build` also gets SIGTERM from `proa up`, which started it."""
    with subprocess.Popen(
        [sys.executable, "-c", CLEANS_UP],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        # The signal is ignored if the tests run in the background, and children would inherit that.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "at work\n"
        process.send_signal(first)
        assert process.stdout.readline() == "cleaning\n"
        process.send_signal(signal.SIGTERM)
        assert process.stdout.read() == "clean\n"


@pytest.mark.parametrize("name", ["web 1", "../web", "", "web-", "wëb", "w" * 64])
def test_the_name_of_a_machine_is_a_hostname(name, capsys):
    with pytest.raises(SystemExit):
        main(["status", "--name", name])
    assert "is not a hostname" in capsys.readouterr().err
