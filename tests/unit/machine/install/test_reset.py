"""`proactl reset` deletes everything except the configuration and what its owner keeps."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from proa.machine.install import reset
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.update.state import Candidate, Store

SCRIPT = Path(__file__).parents[4] / "os/rootfs/usr/lib/proa/reset"


def create(root: Path, *names: str) -> None:
    for name in names:
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)


def files(root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in root.rglob("*") if not path.is_dir()}


def boot(root: Path) -> None:
    subprocess.run(["sh", SCRIPT, root], check=True)


def test_only_the_chosen_files_remain(tmp_path: Path) -> None:
    seed, key = "var/lib/proa/seed/user-data", ".etc/upper/ssh/ssh_host_ed25519_key"
    data = {"srv/data/a", "srv/data/a[1]", "srv/data/deep/b c"}
    create(tmp_path, seed, key, *data, ".etc/upper/passwd", "srv/other", "home/core/.bashrc")
    create(tmp_path, "etc/ssh/ssh_host_ed25519_key")  # as the overlay shows it
    (tmp_path / "link").symlink_to("/usr")
    (tmp_path / "data").symlink_to("srv/data")
    (tmp_path / "srv/data/empty").mkdir()
    system = System(tmp_path)
    reset.at_next_boot(system, reset.remaining(system, ["/etc/ssh/ssh_host_*", "//data/"]))
    boot(tmp_path)
    assert files(tmp_path) == {seed, key, *data}
    assert (tmp_path / "data").is_symlink()
    assert not (tmp_path / "home").exists()
    assert (tmp_path / "srv/data/empty").exists()


def test_nothing_is_deleted_if_the_list_of_kept_files_cannot_be_read(tmp_path: Path) -> None:
    create(tmp_path, "srv/data")
    (tmp_path / ".reset").symlink_to("/proc/self/mem")  # reading its first bytes fails with EIO
    with pytest.raises(subprocess.CalledProcessError):
        boot(tmp_path)
    assert files(tmp_path) == {".reset", "srv/data"}


def test_wrong_paths_are_rejected(tmp_path: Path) -> None:
    for path in ("srv", "/"):
        with pytest.raises(MachineError, match="not the absolute path of a file"):
            reset.remaining(System(tmp_path), [path])
    with pytest.raises(MachineError, match="there is no /srv/date"):
        reset.remaining(System(tmp_path), ["/srv/date"])


def test_a_machine_with_a_staged_update_is_not_reset(tmp_path: Path) -> None:
    system = System(tmp_path)
    Store(system).update(candidate=Candidate("1.1.0", "b", "1.0.0", 0))
    with pytest.raises(MachineError, match="an update is staged"):
        reset.remaining(system, [])
