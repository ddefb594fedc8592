import pytest

from proa.cli.main import main
from proa.fleet import directory
from proa.fleet.directory import FleetServer
from support import local_fleet


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    """The directory of a fleet with two machines, which is the current one."""
    monkeypatch.setenv("PROA_HOME", str(tmp_path / "home"))
    assert main(["init", str(tmp_path / "my-fleet")]) == 0
    monkeypatch.chdir(tmp_path / "my-fleet")
    fleet = directory.load_or_start()
    fleet.machines = {"web-1": "192.0.2.10", "web-2": "192.0.2.11"}
    fleet.server = FleetServer("web-1", "192.0.2.10", "certificate", 1)
    fleet.save()
    return fleet


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    return local_fleet.install(tmp_path / "hosts", monkeypatch)
