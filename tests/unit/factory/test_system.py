"""Which of Proa's own files a release depends on."""

import shutil

import pytest

from proa import paths
from proa.factory import code, system

WORKSTATION = (
    *("autopilot", "deploy", "fleet", "install", "lab", "release", "ssh", "testbed"),
    *("cli/main.py", "cli/host.py", "cli/common/workstation.py", "cli/watching/dashboard.py"),
    *("cli/applications", "cli/building", "cli/images", "cli/setup", "cli/signing"),
    *("cli/start", "cli/testing", "factory/payload/make.py", "factory/platforms"),
)


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """Return a copy of Proa, which has the same fingerprints."""
    original = fingerprints()
    shutil.copytree(paths.PACKAGE, tmp_path / "src/proa")
    shutil.copytree(system.directory(), tmp_path / "os", symlinks=True)
    monkeypatch.setattr(paths, "PACKAGE", tmp_path / "src/proa")
    monkeypatch.setattr(system, "_SOURCE", tmp_path / "os")
    assert fingerprints() == original
    return tmp_path


def fingerprints():
    return {"plain": system.fingerprint(), "server": system.fingerprint(with_server=True)}


def changed_by(*files):
    """Edit files, and return the kinds of releases that then have another fingerprint."""
    before = fingerprints()
    for file in files:
        with file.open("a") as stream:
            stream.write("\n# edited\n")
    return {kind for kind, value in fingerprints().items() if value != before[kind]}


def test_the_code_of_the_workstation_changes_no_release(checkout):
    assert all(code.files([name]) for name in WORKSTATION)
    others = (checkout / "os/builder.sh", paths.PACKAGE / "wire/health.pyc")
    assert changed_by(*code.files(WORKSTATION), *others) == set()


def test_what_a_release_contains_or_is_built_by_changes_it(checkout):
    for name in ("machine/new.py", "wire/health.py", "factory/image/rootfs.py"):
        assert changed_by(paths.PACKAGE / name) == {"plain", "server"}, name
    others = (paths.PACKAGE / "factory/image/zstd_cache.c", checkout / "os/init.c")
    assert [changed_by(file) for file in others] == [{"plain", "server"}] * 2


def test_the_server_changes_only_the_releases_that_have_it(checkout):
    style = "server/web/dashboard/static/style.css"
    for name in (style, "cli/serving/token.py", "factory/signing/accept.py"):
        assert changed_by(paths.PACKAGE / name) == {"server"}, name
    assert changed_by(checkout / "os/server/usr/sbin/proa-server") == {"server"}


def test_a_module_counts_as_soon_as_a_function_imports_it(checkout):
    (paths.PACKAGE / "wire/new.py").touch()
    assert changed_by(paths.PACKAGE / "wire/new.py") == set()
    (paths.PACKAGE / "machine/new.py").write_text("def late():\n    from proa.wire import new\n")
    assert changed_by(paths.PACKAGE / "wire/new.py") == {"plain", "server"}
