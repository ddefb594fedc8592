"""A drill on a machine with little memory checks what it can, and names the rest."""

from pathlib import Path
from unittest import mock

import pytest

from proa.machine.apps import containers
from proa.machine.apps.backup import access, catalog, drill, drill_copy, manifest, record
from proa.machine.apps.backup.manifest import Manifest
from proa.machine.apps.backup.restic import Repository
from proa.machine.apps.containers import Container
from proa.machine.apps.data import freezer, snapshots
from proa.machine.apps.errors import Reporter
from proa.machine.apps.store import App, Revision
from proa.machine.system.machine import Completed, System


@pytest.mark.parametrize(("free_mib", "starts"), [(700, False), (800, True)])
def test_a_copy_starts_only_if_the_memory_has_room_for_it(tmp_path, monkeypatch, free_mib, starts):
    app = App(System(root=tmp_path, run=lambda *_: Completed(0, "")), "shop")
    files = {
        "proc/meminfo": f"MemTotal: 2097152 kB\nMemAvailable: {free_mib << 10} kB\n",
        "proc/7/smaps_rollup": f"Pss_Anon: {500 << 10} kB\nPss_File: {900 << 10} kB\n",
        "group/cgroup.procs": "7\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    commands = []

    def run_restic(_repository, arguments, *_):
        commands.append(arguments[1:3])
        return '{"total_size": 1000}'

    revision = Revision(number=1, model={"services": {}})
    dump = mock.Mock(snapshot="dump")
    content = Manifest(
        revision=revision, keys={}, secret_files={}, places=(), dumps=(dump,), images=""
    )
    copy = mock.Mock(**{"return_value.check.return_value": []})
    monkeypatch.setattr(access, "stored", lambda *_: Repository(app, "/srv/restic", {}))
    monkeypatch.setattr(Repository, "_run", run_restic)
    monkeypatch.setattr(catalog, "read", lambda _: [])
    monkeypatch.setattr(catalog, "usable", lambda _: [mock.Mock(id="files")])
    monkeypatch.setattr(manifest, "read", lambda *_: content)
    monkeypatch.setattr(snapshots, "room", lambda _: 1 << 30)
    running = [Container(id="1", name="shop-db-1", service="db", pid=7)]
    monkeypatch.setattr(containers, "find", lambda _: running)
    monkeypatch.setattr(freezer, "control_group", lambda *_: Path("/group"))
    monkeypatch.setattr(drill_copy, "RunningCopy", copy)
    monkeypatch.setattr(drill_copy, "remove", lambda _: None)

    _, passed = drill.run(app, Reporter(print, print))

    assert ("restore", "files") in commands
    assert copy.called == starts
    assert (("dump", "dump") in commands) == (not starts)  # otherwise, the copy loads it
    assert passed.omitted == ("" if starts else "the machine has too little memory to start a copy")
    assert (record.read(app).drill, record.read(app).drill_problem) == (passed, "")
