from types import SimpleNamespace

import pytest

from proa.cli import main
from proa.cli.common import runner


@pytest.fixture
def proa(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command line in an empty directory and with an empty home."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PROA_COMMAND", raising=False)
    monkeypatch.setattr(runner, "interruptible", lambda: None)
    for name in ("HOME", "PROA_HOME", "PROA_CACHE"):
        monkeypatch.setenv(name, str(tmp_path / name.lower()))

    def run(line):
        try:
            status = main.main(line.split())
        except SystemExit as error:
            status = error.code
        out, err = capsys.readouterr()
        return SimpleNamespace(status=status, out=out, err=err)

    return run
