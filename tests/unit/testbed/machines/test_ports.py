"""A port that was chosen for a machine is still free when the machine starts."""

import socket
import subprocess
import sys

import pytest

from proa import paths
from proa.testbed.machines import machine
from proa.wire.errors import UserError


def test_no_port_is_chosen_twice_or_left_to_the_kernel():
    ports = {machine.free_port() for _ in range(100)}
    assert len(ports) == 100
    assert max(ports) < 32768  # where the kernel's own choices begin by default


def test_another_process_does_not_get_a_port_that_is_not_in_use_yet():
    port = machine.free_port()
    other = f"from proa.testbed.machines import machine as m; m._PORTS = [{port}]; m.free_port()"
    done = subprocess.run(
        [sys.executable, "-c", other], cwd=paths.PACKAGE.parent, capture_output=True, check=False
    )
    assert b"found no free TCP port" in done.stderr


def test_a_port_that_is_in_use_is_not_chosen(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setattr(machine, "_PORTS", [server.getsockname()[1]])
        with pytest.raises(UserError, match="no free TCP port"):
            machine.free_port()
