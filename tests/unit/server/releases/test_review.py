"""Warn the owner about what a waiting release changes."""

from dataclasses import replace

import pytest

from proa.server.releases import review
from proa.wire.candidate import Candidate, CandidateFile
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES, File, Manifest
from proa.wire.version import parse

INPUTS = {"trusted root": "first", "recipe": "a", "update server": "a", "index trixie": "a"}
FILES = {"vmlinuz": File(1, "k"), "initrd": File(1, "i")}
OLD = Manifest(parse("1.0.0"), "amd64", 0, "0" * 64, "6.1", FILES, inputs=INPUTS)
NEW = replace(OLD, version=parse("1.1.0"))
NAMES = (MANIFEST, *PAYLOAD_FILES)
CANDIDATE = Candidate("1.1.0", "stable", tuple(CandidateFile("", one, 1, "") for one in NAMES))


def compare(new, old=None):
    return review.compare(CANDIDATE, {"": OLD} if old is None else old, {"": new}, {"first", "own"})


@pytest.mark.parametrize(
    ("inputs", "warning"),
    [
        ({"trusted root": "own"}, "The new one is in your key directory"),
        ({"trusted root": "foreign"}, "NOT ONE OF YOURS"),
        ({"update server": "disabled"}, "The update server changes"),
        ({"recipe": "b"}, "The recipe changes"),
        ({"Secure Boot": "b"}, "The Secure Boot key changes"),
    ],
)
def test_a_changed_input_is_a_warning(inputs, warning):
    (message,) = compare(replace(NEW, inputs=INPUTS | inputs)).warnings
    assert warning in message


def test_new_package_lists_are_no_warning_and_need_no_reboot():
    comparison = compare(replace(NEW, inputs=INPUTS | {"index trixie": "b"}))
    assert (comparison.warnings, comparison.start.kind) == ((), "quiet")


def test_a_new_initrd_needs_a_reboot_and_a_new_recipe_may():
    assert compare(replace(NEW, files=FILES | {"initrd": File(1, "x")})).start.kind == "reboot"
    assert "kernel options" in compare(replace(NEW, inputs=INPUTS | {"recipe": "b"})).start.reason


def test_a_foreign_root_is_a_warning_also_in_the_first_release():
    (message,) = compare(replace(NEW, inputs={"trusted root": "foreign"}), {}).warnings
    assert "NOT ONE OF YOURS" in message


def test_a_removed_extension_is_a_warning():
    assert compare(NEW, {"": OLD, "lxc": OLD}).warnings == ("Extensions are removed: lxc.",)
