"""`proa audit`, on the server's host and through the API."""

import json
import time
from dataclasses import replace

import pytest

from proa.factory.signing import keys, repository
from proa.server.releases.audit import audit_fleet
from proa.server.run import ServerSettings
from proa.server.vulnerabilities.tracker import Feed, TrackerLoader
from support import fleet, releases, server
from support.hosts import Host
from support.vulnerabilities import entry, fill, kernel, package, tracker

GHSA = "GHSA-5qpq-xqfv-j9pg"
TRACKER = {
    "openssl": {
        "CVE-2026-0001": entry("3.1-1", "high"),
        "CVE-2026-0002": entry("3.2-1"),
        "CVE-2026-0003": entry("3.3-1"),
        "CVE-2026-0004": entry(nodsa="Minor issue", nodsa_reason="postponed"),
        "CVE-2026-0005": entry(status="undetermined"),
        "CVE-2026-0006": entry("0"),
        "CVE-2026-0007": entry(repositories={"trixie": "3.1-1"}),
        "TEMP-0000000-ABCDEF": entry(urgency="unimportant"),
    },
    "linux": {f"CVE-2026-1{number:03}": entry("6.12.1-1") for number in range(60)},
    "golang-1.24": {"CVE-2026-2001": entry("1.24.9-1", "medium")},
    "lxc": {"CVE-2026-3001": entry(urgency="end-of-life", description="\x1b[2J")},
}


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    """1.0.0 is from an old proa. 4 machines run it, 2 run 1.1.0, and 1 runs 1.2.0."""
    host = Host(tmp_path_factory.mktemp("audit"))
    host.ok("keys init")
    logs = {"openssl": {"3.1-1": ("CVE-2026-0001",), "3.2-1": (GHSA, "CVE-2026-0007")}}
    for n in range(3):
        runc = package("runc", "1", using={"golang-1.24": "1.24.4-1"} if n else {})
        packages = [package("libssl3", f"3.{n}-1", "openssl"), runc]
        packages += kernel(f"6.12.{n}", built_using=bool(n))
        release = host.release(f"1.{n}.0", *["lxc"] * (n == 1))
        fill(release, packages, logs if n == 2 else None)
        if n == 1:
            fill(release / "extensions/lxc", [package("lxc", "6")])
        host.ok(f"publish {release} --no-payloads")
    with fleet.opened(host.home / "server.db", host.repository) as opened:
        for number, version in enumerate(["1.0.0"] * 4 + ["1.1.0"] * 2 + ["1.2.0", "0.9.0"]):
            opened.ask(fleet.app(f"m{number}", version))
    (host.home / "tracker.json").write_text(json.dumps(TRACKER))
    return host


def tracked(host):
    return Host(host.home, {"PROA_TRACKER": str(host.home / "tracker.json")})


def listed(audit):
    vulnerabilities = (one for source in audit["sources"] for one in source["vulnerabilities"])
    return {one["id"]: (one["machines"], one["fix"]) for one in vulnerabilities}


def test_a_package_whose_programs_were_deleted_does_not_count(tmp_path):
    host = Host(tmp_path)
    host.ok("keys init")
    for n in (0, 1):
        runc = package("runc", f"{n}", using={"golang-1.24": f"1.24.{9 * n}-1"})
        packages = [package("libssl3", f"3.{n}-1", "openssl"), runc]
        release = fill(host.release(f"1.{n}.0"), packages, deleted=("runc",))
        host.ok(f"publish {release} --no-payloads")
    host.ok("group set web --channel beta")
    (host.home / "tracker.json").write_text(json.dumps(TRACKER))
    audit = tracked(host).json("audit --release 1.0.0")
    assert [source["source"] for source in audit["sources"]] == ["openssl"]
    fixes = tracked(host).json("changes 1.0.0 1.1.0")["fixes"]["found"]
    assert {fix["source"] for fix in fixes} == {"openssl"}


def test_a_backport_is_compared_with_the_fixes_in_unstable(tmp_path):
    def issue(**fixed):
        states = {
            suite: {"status": "resolved" if version else "open", "fixed_version": version}
            for suite, version in fixed.items()
        }
        return {"releases": states}

    issues = {
        "caddy": {
            "CVE-2026-0001": issue(trixie="", sid="2.11.2-1"),
            "CVE-2026-0002": issue(trixie="2.6.2-12+deb13u1", sid="2.11.3-1"),
            "CVE-2026-0003": issue(trixie="0", sid=""),
        },
        "golang-1.26": {"CVE-2026-0004": issue(forky="1.26.4-1")},
    }
    host = Host(tmp_path)
    host.ok("keys init")
    host.ok("group set web --channel beta")
    (host.home / "tracker.json").write_text(json.dumps(issues))
    old = package("caddy", "2.11.2-1~bpo13+1", using={"golang-1.26": "1.26.3-2~bpo13+1"})
    host.ok(f"publish {fill(host.release('1.0.0'), [old])} --no-payloads")
    audit = tracked(host).json("audit --release 1.0.0")
    assert listed(audit) == {
        "CVE-2026-0002": (0, "in Debian unstable 2.11.3-1, needs a backport"),
        "CVE-2026-0003": (0, "none yet"),
        "CVE-2026-0004": (0, "in Debian unstable 1.26.4-1, needs a backport"),
    }
    assert any("does not cover backports: caddy" in note for note in audit["notes"])

    new = package("caddy", "2.11.3-1~bpo13+1", using={"golang-1.26": "1.26.4-1~bpo13+1"})
    host.ok(f"publish {fill(host.release('1.1.0'), [new])} --no-payloads")
    fixes = tracked(host).json("changes 1.0.0 1.1.0")["fixes"]["found"]
    assert {fix["id"] for fix in fixes} == {"CVE-2026-0002", "CVE-2026-0004"}


def test_a_machine_counts_with_the_packages_of_its_variant(tmp_path):
    common = [package("libssl3", "3.0-1", "openssl")]
    cloud = fill(releases.make_release(tmp_path / "cloud"), common)
    generic = fill(
        releases.make_release(tmp_path / "generic"), [*common, package("intel-microcode", "1")]
    )
    keys.init(tmp_path / "keys", fleet.START)
    repository.publish(
        releases.combine(cloud, generic), tmp_path / "r", tmp_path / "keys", fleet.START
    )
    feed = Feed(
        tracker({"openssl": {"CVE-2026-1": entry()}, "intel-microcode": {"CVE-2026-2": entry()}})
    )
    with fleet.opened(tmp_path / "server.db", tmp_path / "r") as opened:

        def counts(**options):
            result = audit_fleet(replace(opened.context, feed=feed), **options)
            assert [one.machines for one in result.versions] == [result.machines]
            return {one.source: one.machines for one in result.sources}

        opened.ask(fleet.app("old"))
        opened.ask(fleet.app("virtual", variant="amd64-cloud"))
        assert counts() == {"openssl": 2}
        assert counts(release="1.0.0") == {"openssl": 2, "intel-microcode": 0}
        opened.ask(fleet.app("physical", variant="amd64-generic"))
        assert counts() == {"openssl": 3, "intel-microcode": 1}


def test_each_vulnerability_has_its_machines_and_its_fix(host):
    audit = tracked(host).json("audit")
    assert {name: one for name, one in listed(audit).items() if not "1000" < name[9:] < "2"} == {
        "CVE-2026-0001": (4, "in release 1.1.0"),
        "CVE-2026-0002": (6, "in release 1.2.0"),
        "CVE-2026-0003": (7, "in Debian 3.3-1"),
        "CVE-2026-0004": (7, "postponed by Debian"),
        "CVE-2026-0005": (7, "none, may not be affected"),
        "CVE-2026-0007": (6, "in release 1.2.0 (changelog only)"),
        GHSA: (6, "in release 1.2.0 (changelog only)"),
        "CVE-2026-1000": (4, "in release 1.1.0"),
        "CVE-2026-2001": (3, "needs a rebuild in Debian"),
        "CVE-2026-3001": (2, "none, Debian has ended support"),
    }
    names = ["openssl", "golang-1.24 in runc", "linux", "lxc (extension lxc)"]
    assert [one["name"] for one in audit["sources"]] == names
    assert [one["complete"] for one in audit["versions"]] == [True, True, False]
    assert (audit["open"], audit["affected"], audit["machines"]) == (69, 7, 8)


def test_the_output_is_short_and_says_what_it_lacks(host):
    shown = tracked(host).ok("audit").out
    for text in ("and 57 more", "1 rated as unimportant", "up to 2 machines", "of: 0.9.0"):
        assert text in shown
    assert "not audited in 1.0.0" in shown and "according to changelogs: CVE-2026-0007" in shown
    everything = tracked(host).ok("audit --all").out
    assert "TEMP-0000000-ABCDEF" in everything and everything.count("CVE-2026-10") == 60
    assert "\x1b" not in everything


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("cve-2026-0001", "CVE-2026-0001 is open on 4 of 8 machines."),
        ("CVE-2026-0006", "CVE-2026-0006 is not known to be open on any audited machine."),
        ("libssl3", "7 vulnerabilities of openssl are open on 7 of 8 machines: 4 fixed in a"),
        ("runc", "1 vulnerability of runc is open on 3 of 8 machines: 1 waiting for a rebuild"),
        ("lxc", "1 vulnerability of lxc is open on up to 2 of 8 machines"),
        ("--release 1.2.0", "4 vulnerabilities are open in 1.2.0: 1 fixed in Debian"),
    ],
)
def test_an_id_a_package_or_a_release_can_be_selected(host, words, sentence):
    assert tracked(host).ok(f"audit {words}").out.startswith(sentence)


def test_mistakes_are_errors_and_not_empty_results(host):
    statuses = [host.run(f"audit {one}").status for one in ("opnssl", "--release 9", "--tracker x")]
    assert statuses == [7, 7, 17]


def test_without_a_tracker_only_changelogs_count(host):
    audit = host.json("audit")
    assert audit["sentence"].startswith("At least 3 vulnerabilities") and not audit["complete"]
    shown = host.ok("audit --release 1.2.0").out
    assert shown.startswith("It is unknown which") and "--tracker debian" in shown


def test_changes_compares_published_releases_and_directories_alike(host):
    published = tracked(host).json("changes 1.0.0 1.2.0")
    line = f"changes {host.home}/release-1.0.0 {host.home}/release-1.2.0"
    assert tracked(host).json(line)["fixes"] == published["fixes"]
    shown = tracked(host).ok(line).out
    assert "64 vulnerabilities (1 high, 63 unrated)" in shown and "55 more (--all)" in shown
    assert "/usr:     4 kB → 4 kB" in shown and "Download" not in shown
    assert "Reopens:  64" in tracked(host).ok("changes 1.2.0 1.0.0").out
    assert [host.run(f"changes {host.home} {new}").status for new in ("1.0.0", "./x")] == [2, 7]


@pytest.mark.slow
def test_the_server_keeps_its_data_when_the_tracker_breaks(host, tmp_path, monkeypatch):
    monkeypatch.setattr("proa.server.vulnerabilities.refresh._FILE_SECONDS", 0.05)
    file, laptop = tmp_path / "tracker.json", Host(tmp_path / "laptop")
    loader = TrackerLoader(str(file), tmp_path)

    def audit_with(text):
        deadline = time.monotonic() + 30
        while text not in (shown := laptop.ok("audit").out):
            assert time.monotonic() < deadline, shown
        return shown

    settings = ServerSettings(host.repository, host.home / "server.db", port=0, tracker=loader)
    with server.running(settings) as url:
        laptop.log_in(host, url, "view")
        assert audit_with("No such file").startswith("At least 3")
        file.write_text(json.dumps(TRACKER))
        audit_with("69 vulnerabilities")
        file.write_text("<html>")
        assert audit_with("a web page, not JSON").startswith("69 vulnerabilities")
        assert len(laptop.json("changes 1.0.0 1.2.0")["fixes"]["found"]) == 64
        assert laptop.run("audit --tracker debian").status == 2


def test_each_architecture_is_audited_with_its_own_packages(tmp_path):
    fixed = fill(releases.make_release(tmp_path / "amd64"), [package("openssl", "2")])
    behind = fill(releases.make_release(tmp_path / "arm64"), [package("openssl", "1")])
    release = releases.combine(fixed, releases.edit(behind, architecture="arm64"))
    keys.init(tmp_path / "keys", fleet.START)
    repository.publish(release, tmp_path / "r", tmp_path / "keys", fleet.START)
    feed = Feed(tracker({"openssl": {"CVE-2026-1": entry("2")}}))
    with fleet.opened(tmp_path / "server.db", tmp_path / "r") as opened:
        opened.ask(fleet.app("a", variant="amd64-cloud"))
        opened.ask(fleet.app("b", variant="arm64-generic"))
        result = audit_fleet(replace(opened.context, feed=feed))
    assert result.affected == 1
    assert {"amd64: 0 open, 1 machine.", "arm64: 1 open, 1 machine."} <= {*result.notes}
