"""A lock excludes other holders, also those in shell scripts, until it is released."""

from __future__ import annotations

import os
import subprocess

import pytest

from proa.machine.system import file_locks
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.update import progress


def is_free(path, *options) -> bool:
    return (
        subprocess.run(["flock", "--nonblock", *options, path, "true"], check=False).returncode == 0
    )


def test_a_new_lock_file_is_private_and_excludes_shell_scripts(tmp_path):
    path = tmp_path / "run/a.lock"
    with file_locks.acquire(path):
        assert not is_free(path, "--shared")
    assert is_free(path)
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_shared_lock_of_a_directory_admits_only_other_shared_ones(tmp_path):
    with file_locks.acquire(tmp_path, create=None, shared=True):
        assert is_free(tmp_path, "--shared")
        assert not is_free(tmp_path)
    with pytest.raises(FileNotFoundError):
        file_locks.acquire(tmp_path / "gone", create=None)


@pytest.mark.parametrize("timeout", [0, 3])
def test_waiting_ends_with_the_timeout(tmp_path, timeout):
    pauses = []
    with file_locks.acquire(tmp_path / "lock"), pytest.raises(BlockingIOError):
        file_locks.acquire(tmp_path / "lock", timeout=timeout, sleep=pauses.append)
    assert sum(pauses) == timeout


def test_a_lock_that_is_released_in_time_is_taken(tmp_path):
    path = tmp_path / "lock"
    first = file_locks.acquire(path)
    with file_locks.acquire(path, timeout=1, sleep=lambda _: first.__exit__(None, None, None)):
        assert not is_free(path)


def test_a_second_updater_names_the_first_and_can_read_its_progress(tmp_path):
    system = System(tmp_path)
    downloading = progress.Activity("downloading", "1.1.0")
    with progress.lock(system):
        progress.publish(system, downloading)
        assert progress.read(system) == downloading
        with pytest.raises(MachineError, match=f"process {os.getpid()}"), progress.lock(system):
            pass
    assert progress.read(system) == progress.Activity()
