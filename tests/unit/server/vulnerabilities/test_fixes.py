"""Which vulnerabilities an update fixes."""

import pytest

from proa.server.vulnerabilities import fixes
from proa.wire.changelogs import Changelogs
from support.vulnerabilities import entry, kernel, package, tracker

A, B, C = "CVE-2026-0001", "CVE-2026-0002", "CVE-2026-0003"
GHSA = "GHSA-5qpq-xqfv-j9pg"


def between(old, new, known=None, logs=None):
    return fixes.between(old, new, known and tracker(known), logs and Changelogs(logs))


def named(all_fixes):
    return [(fix.id, fix.source, fix.evidence) for fix in all_fixes]


@pytest.mark.parametrize(
    ("old", "new", "state", "is_fixed"),
    [
        ("1.0-1", "1.0-1+deb13u1", entry("1.0-1+deb13u1"), True),
        ("1.0-1", "1.0-2", entry("1.0-1"), False),
        ("1.0-1", "1.0-2", entry("1.0-3"), False),
        ("1.0-1", "1.1-1~deb13u1", entry("1.1-1"), False),
        ("1.0-1~deb13u9", "1.0-1~deb13u10", entry("1.0-1~deb13u10"), True),
        ("9.0-1", "1:1.0-1", entry("1:0.5-1"), True),
        ("0~2024-1", "0.1-1", entry("0"), False),
        ("1.0-1", "2.0-1", entry(), False),
        ("1.0-1", "2.0-1", entry(nodsa="Minor issue", nodsa_reason="ignored"), False),
        ("1.0-1", "2.0-1", entry("2.0-1", status="undetermined"), False),
    ],
)
def test_the_fixed_version_of_the_tracker_decides(old, new, state, is_fixed):
    result = between([package("a", old)], [package("a", new)], {"a": {A: state}})
    assert named(result.found) == [(A, "a", "tracker")] * is_fixed
    assert (result.undone, result.note) == ((), "")


def test_a_rebuild_is_judged_by_its_source_version():
    old, new = ([package("bash", f"5-2+b{n}", "bash", "5-2")] for n in (1, 9))
    assert not between(old, new, {"bash": {A: entry("5-2+b5")}}).found


@pytest.mark.parametrize("built_using", [True, False])
def test_the_signed_kernel_is_tracked_as_linux(built_using):
    known = {"linux": {A: entry("6.12.9-1"), B: entry("6.12.10-1"), C: entry("6.12.10-2")}}
    result = between(kernel("6.12.9", built_using=built_using), kernel("6.12.10"), known)
    assert named(result.found) == [(B, "linux-signed-amd64", "tracker")]
    assert [group.name for group in fixes.grouped(result.found)] == ["linux"]
    assert ("does not list the libraries" in result.note) != built_using


def test_a_rebuild_with_a_newer_library_fixes_that_program_only():
    known = {"golang-1.24": {A: entry("1.24.4-1")}, "linux": {B: entry("6.2")}}
    etcd = package("etcd-server", "3-1", "etcd", using={"golang-1.24": "1.24.0-2"})
    old = package("runc", "1-1", using={"golang-1.24": "1.24.0-2", "linux": "6.1"})
    new = package("runc", "1-1+b1", "runc", "1-1", {"golang-1.24": "1.24.4-1", "linux": "6.2"})
    fixed = between([etcd, old], [etcd, new], known).found
    assert named(fixed) == [(A, "runc", "tracker")]
    assert [group.name for group in fixes.grouped(fixed)] == ["golang-1.24 in runc"]


def test_libraries_that_an_old_release_does_not_list_are_neither_fixed_nor_reopened():
    old, new = [package("runc", "1")], [package("runc", "2", using={"go": "1"})]
    for pair in ((old, new), (new, old)):
        result = between(*pair, {"go": {A: entry("2")}})
        assert (result.found, result.undone) == ((), ()) and "libraries" in result.note


def test_changelogs_add_what_the_tracker_lacks_but_do_not_overrule_it():
    known = {"xz": {A: entry(urgency="high"), B: entry("0"), C: entry("3")}}
    logs = {"xz": {"2": (A, B, C, GHSA)}}
    result = between([package("xz", "1")], [package("xz", "2")], known, logs)
    assert named(result.found) == [(A, "xz", "changelog"), (GHSA, "xz", "changelog")]
    assert result.note == "Changelogs are the only evidence for 2 of these fixes."


def test_a_backport_has_the_fixes_of_all_entries_since_the_upload_that_the_old_one_was_based_on():
    logs = {"expat": {"2.9.0-1~deb13u1": (A,), "2.8.4-2": (B, C), "2.8.4-1": (C,)}}
    old, new = [package("expat", "2.8.4-1~deb13u1")], [package("expat", "2.9.0-1~deb13u1")]
    result = between(old, new, None, logs)
    assert [fix.id for fix in result.found] == [B, A] and "incomplete" in result.note


def test_a_downgrade_undoes_fixes():
    known, logs = {"a": {A: entry("2", "low")}}, {"a": {"2": (GHSA,)}}
    result = between([package("a", "2")], [package("a", "1")], known, logs)
    assert named(result.undone) == [(GHSA, "a", "changelog"), (A, "a", "tracker")]
    assert not result.found


def test_missing_data_is_not_taken_for_no_fixes():
    old, new = ([package("a", one), package("b", one)] for one in "12")
    assert between(old, new).note.startswith("The fixes are unknown")
    assert between(old, new, None, {"a": {}}).note.endswith("there is no changelog for b.")
    assert between(old, old).note == ""


def test_the_most_urgent_fix_is_first():
    urgencies = ["unimportant", "low**", "end-of-life", "not yet assigned", "medium*", "high"]
    known = {"a": {f"TEMP-000000{n}-ABCDEF": entry("2", one) for n, one in enumerate(urgencies)}}
    fixed = between([package("a", "1")], [package("a", "2")], known).found
    expected = ["high", "medium", "unrated", "end-of-life", "low", "unimportant"]
    assert [fix.urgency for fix in fixed] == expected
