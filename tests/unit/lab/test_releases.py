"""Tours and tests build a release again only if its code has changed."""

import shutil
from types import SimpleNamespace

import pytest

from proa import paths
from proa.factory import system
from proa.factory.debian import snapshot
from proa.lab import releases
from proa.testbed.site import Site

MODULE = "src/proa/machine/update.py"
SOURCES = {
    MODULE: '"""Update."""\nTRIES = 3\n',
    "src/proa/machine/kubernetes/node.py": "",
    "src/proa/factory/build.py": "",
    "src/proa/builtin_server/main.py": "",
    "os/rootfs/script": "#!/bin/sh\n",
}


@pytest.fixture
def provide(tmp_path, monkeypatch):
    """Return a function that edits a tiny checkout, and returns the release in the cache."""
    for name, text in SOURCES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(paths, "PACKAGE", tmp_path / "src/proa")
    monkeypatch.setattr(system, "_SOURCE", tmp_path / "os")
    monkeypatch.setattr(snapshot, "usual_mirrors", lambda _: None)
    monkeypatch.setattr(snapshot, "current", lambda *_: SimpleNamespace(key="packages"))
    monkeypatch.setattr(Site, "build", lambda _, version, out, *a, **k: out.mkdir())
    site = Site(tmp_path / "home", tmp_path / "cache")
    site.keys.mkdir(parents=True)
    site.root.write_text("{}")

    def edit_and_provide(name=MODULE, addition="", **options):
        with (tmp_path / name).open("a") as file:
            file.write(addition)
        site.release("1.0.0").unlink(missing_ok=True)
        return releases.provide(site, "1.0.0", print, **options).resolve(strict=True)

    return edit_and_provide


def test_a_comment_or_a_docstring_keeps_the_release(provide):
    assert provide() == provide(MODULE, '"""How often."""\n\n# Why three.\n')


@pytest.mark.parametrize("name", SOURCES)
@pytest.mark.parametrize("recipe", ["", "update_server = true"])
def test_new_code_builds_it_again_if_the_fingerprint_changes(provide, name, recipe):
    def fingerprint():
        return system.fingerprint(with_server=bool(recipe))

    old, old_fingerprint = provide(recipe=recipe), fingerprint()
    new = provide(name, "NEW = 1\n", recipe=recipe)
    assert (new == old) == (fingerprint() == old_fingerprint)


def test_an_exact_release_has_the_new_comment_and_then_serves_the_others(provide):
    old = provide()
    exact = provide(MODULE, "# New.\n", exact=True)
    assert old != exact == provide() == provide(MODULE, "# Newer.\n")


def test_a_release_that_has_left_the_cache_is_built_again(provide):
    old = provide()
    shutil.rmtree(old)
    assert provide(MODULE, "# New.\n") != old


def test_the_digest_covers_each_file_of_the_real_fingerprint(monkeypatch):
    def files_read_by(function):
        read = set()
        with monkeypatch.context() as patch:
            patch.setattr("proa.factory.digest.of_file", lambda file: read.add(file.name) or "")
            patch.setattr("proa.lab.prose.digest_without", lambda name, _: read.add(name))
            function(with_server=True)
        return read

    assert files_read_by(system.fingerprint) <= files_read_by(releases._digest_of_code)
