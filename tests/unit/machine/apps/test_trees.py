"""A deployment updates the owner's files in a writable mount, and never the application's data."""

import tempfile
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from proa.machine.apps import trees

NAMES = st.sampled_from("abc")
CONTENT = st.recursive(st.sampled_from(["1", "2"]), lambda inner: st.dictionaries(NAMES, inner))


def write(path, content):
    if isinstance(content, str):
        path.write_text(content)
        return
    path.mkdir()
    for name, inner in content.items():
        write(path / name, inner)


def read(path):
    return path.read_text() if path.is_file() else {p.name: read(p) for p in path.iterdir()}


@settings(max_examples=30)
@given(CONTENT, CONTENT)
def test_an_untouched_mount_follows_each_deployment(first, second):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        root = Path(name)
        deployed = []
        for number, content in enumerate((first, second, first)):
            write(root / str(number), content)
            deployed.append(root / "files" / trees.digest(root / str(number)))
            trees.keep(root / str(number), deployed[-1])
            assert not trees.has_own_data(root / "data/mount", deployed)
            trees.follow(deployed[-1], root / "data/mount", root)
            assert read(root / "data/mount") == content


def test_a_changed_or_added_file_makes_a_mount_data(tmp_path):
    write(tmp_path / "tree", {"a": "1", "b": {}})
    for number, content in enumerate(({"a": "2"}, {"a": "1", "b": {"c": "1"}}, {"c": {}})):
        write(tmp_path / str(number), content)
        assert trees.has_own_data(tmp_path / str(number), [tmp_path / "tree"])
