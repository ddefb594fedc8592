"""Hostnames, /etc/hosts, and files that are appended to, deferred or downloaded."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from proa.machine.cloudconfig.changes import (
    Change,
    ImportKeys,
    PrintHostKeys,
    SetHostname,
    WriteFile,
)
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.resource import Resource
from proa.machine.cloudconfig.keys.names import Names, short_and_full
from support.cloudconfig import Fake, load_config, mode_of, plan, problems_of, skips, statuses

URL = "https://files.example/a"


@pytest.fixture
def fake(tmp_path: Path) -> Fake:
    return Fake(tmp_path)


def changes_of(body: str) -> tuple[Change, ...]:
    planned = plan(f"#cloud-config\n{body}".encode())
    assert planned.problems == ()
    return planned.changes


# Hostnames.


@pytest.mark.parametrize(
    ("names", "cloud", "expected"),
    [
        (Names(), "", ("", "")),
        (Names(), "c.example", ("c.example", "c.example")),
        (Names("web"), "c.example", ("web", "web")),
        (Names("web.example"), "", ("web.example", "web.example")),
        (Names("web.example", prefer_fqdn=False), "", ("web", "web.example")),
        (Names(fqdn="web.example"), "", ("web", "web.example")),
        (Names(fqdn="web.example"), "cloud", ("web", "web.example")),
        (Names("w", "web.example"), "", ("w", "web.example")),
        (Names("w", "web.example", prefer_fqdn=True), "", ("web.example", "web.example")),
    ],
)
def test_hostname_and_fqdn(names: Names, cloud: str, expected: tuple[str, str]) -> None:
    assert short_and_full(names, cloud) == expected


def test_preserve_hostname_keeps_the_current_name() -> None:
    body = b"#cloud-config\nhostname: web\npreserve_hostname: true\n"
    assert plan(body, Metadata(hostname="cloud")).changes == ()
    assert plan(b"#cloud-config\nhostname: web\n").changes == (SetHostname("web"),)


def test_manage_etc_hosts_localhost_writes_one_line(fake: Fake) -> None:
    fake.boot("hostname: web-1\nmanage_etc_hosts: localhost\n")
    assert fake.text("etc/hosts") == "127.0.0.1 web-1\n"


def test_without_a_hostname_in_the_document_hosts_has_the_current_one(fake: Fake) -> None:
    outcome = fake.boot("manage_etc_hosts: localhost\n")
    assert outcome.results[0].note == "this machine has no hostname yet"
    (fake.root / "etc/hostname").write_text("old\n")
    fake.boot("manage_etc_hosts: localhost\n")
    assert fake.text("etc/hosts") == "127.0.0.1 old\n"


@pytest.mark.parametrize("value", ["true", "template"])
def test_manage_etc_hosts_true_writes_the_file_of_cloud_init(fake: Fake, value: str) -> None:
    fake.boot(f"fqdn: web-1.example.com\nmanage_etc_hosts: {value}\n")
    assert fake.text("etc/hosts").splitlines() == [
        "127.0.1.1 web-1.example.com web-1",
        "127.0.0.1 localhost",
        "",
        "::1 localhost ip6-localhost ip6-loopback",
        "ff02::1 ip6-allnodes",
        "ff02::2 ip6-allrouters",
    ]


def test_an_edited_hosts_file_is_kept(fake: Fake) -> None:
    body = "hostname: web-1\nmanage_etc_hosts: true\n"
    fake.boot(body)
    (fake.root / "etc/hosts").write_text("mine\n")
    assert statuses(fake.boot(body))["file /etc/hosts"] == "kept"
    assert changes_of("manage_etc_hosts: false\n") == ()


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        ("fqdn: 'a b'\n", 'fqdn "a b" is not a valid hostname'),
        ("manage_etc_hosts: sometimes\n", "is not one of localhost, true, false"),
        ("prefer_fqdn_over_hostname: x\n", "must be true or false"),
        ("write_files: [{path: /srv/a, source: {uri: 'file:///etc/shadow'}}]\n", "is not an http"),
        ("write_files: [{path: /srv/a, source: {uri: 'http://a b/'}}]\n", "is not an http"),
        ("write_files: [{path: /srv/a, source: {uri: 'http:///x'}}]\n", "is not an http"),
        (
            "write_files: [{path: /srv/a, source: {uri: 'http://a/', headers: {'A:b': c}}}]\n",
            "cannot be an HTTP header",
        ),
        (
            "write_files:\n"
            '- {path: /srv/a, source: {uri: "http://a/", headers: {A: "b\\r\\nHost: x"}}}\n',
            "cannot be an HTTP header",
        ),
        (
            "write_files: [{path: /srv/a, source: {uri: 'http://a/', headers: [x]}}]\n",
            "must be a mapping of at most 32 headers",
        ),
    ],
)
def test_an_invalid_value_is_skipped(body: str, complaint: str) -> None:
    assert skips(body)
    assert any(complaint in problem for problem in problems_of(body))
    planned = plan(f"#cloud-config\n{body}".encode())
    output = repr([vars(change) for change in planned.changes])
    assert not any(text in output for text in ("a b", "shadow", "http:///x", "A:b", "Host: x"))


# Appending.

APPEND = 'write_files: [{path: /srv/a, append: true, content: "two\\n"}]\n'


def test_a_file_is_appended_to_once_and_keeps_its_mode(fake: Fake) -> None:
    (fake.root / "srv").mkdir()
    path = fake.root / "srv/a"
    path.write_text("one\n")
    path.chmod(0o600)
    fake.boot(APPEND)
    assert path.read_text() == "one\ntwo\n"
    assert mode_of(path) == 0o600
    path.write_text("three\n")
    fake.boot(APPEND)
    assert path.read_text() == "three\n"
    path.unlink()
    fake.boot(APPEND)
    assert path.read_text() == "two\n"


def test_an_interrupted_boot_does_not_append_twice(fake: Fake) -> None:
    (fake.root / "srv").mkdir()
    (fake.root / "srv/a").write_text("one\n")
    body = APPEND.replace("]\n", ', {path: /srv/a, append: true, content: "three\\n"}]\n')
    fake.boot(body)
    fake.remembered = {}  # as after a power cut before the state was saved
    fake.boot(body)
    assert fake.text("srv/a") == "one\ntwo\nthree\n"


def test_appending_changes_mode_and_owner_only_if_they_are_set(
    fake: Fake,
) -> None:
    (fake.root / "srv").mkdir()
    (fake.root / "srv/a").write_text("one\n")
    fake.boot(APPEND.replace("append", "permissions: '0640', append"))
    assert mode_of(fake.root / "srv/a") == 0o640
    (change,) = changes_of(APPEND)
    assert change == WriteFile("/srv/a", b"two\n", None, None, append=True)


def test_content_appended_to_a_file_of_the_same_document_is_written_with_it(fake: Fake) -> None:
    body = (
        'write_files: [{path: /srv/a, content: "one\\n"},'
        " {path: /srv/a, append: true, content: \"two\\n\", permissions: '0600'}]\n"
    )
    assert changes_of(body) == (WriteFile("/srv/a", b"one\ntwo\n", 0o600),)
    fake.boot(body)
    assert statuses(fake.boot(body)) == {"file /srv/a": "unchanged"}


@example(
    [
        ("/srv/a", "a", True, True),
        ("/srv/a", "\n", True, True),
        ("/srv/a", "b", True, False),
        ("/srv/a", "a", True, False),
    ]
)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["/srv/a", "/srv/b"]),
            st.text("ab\n", max_size=4),
            st.booleans(),
            st.booleans(),
        ),
        max_size=6,
    )
)
def test_after_any_appends_a_second_boot_changes_nothing(
    tmp_path_factory: pytest.TempPathFactory, entries: list[tuple[str, str, bool, bool]]
) -> None:
    fake = Fake(tmp_path_factory.mktemp("root"))
    files = [
        {"path": path, "content": content, "append": append, "defer": defer}
        for path, content, append, defer in entries
    ]
    body = f"write_files: {json.dumps(files)}\n"
    fake.boot(body)
    before = {path: path.read_bytes() for path in fake.root.glob("srv/*")}
    fake.boot(body)
    assert {path: path.read_bytes() for path in fake.root.glob("srv/*")} == before


def test_text_plain_is_an_encoding() -> None:
    body = "write_files: [{path: /srv/a, encoding: text/plain, content: x}]\n"
    assert changes_of(body) == (WriteFile("/srv/a", b"x"),)


# Downloads.

SOURCE = f"write_files: [{{path: /srv/a, source: {{uri: '{URL}', headers: {{X-Key: hunter2}}}}}}]\n"


def test_a_file_is_downloaded_once_and_again_if_it_is_missing(fake: Fake) -> None:
    fake.network = {URL: b"fetched"}
    fake.boot(SOURCE)
    assert fake.text("srv/a") == "fetched"
    assert fake.requests == [(URL, {"X-Key": "hunter2"})]
    (fake.root / "srv/a").write_text("edited")
    fake.boot(SOURCE)
    assert (fake.text("srv/a"), fake.requests) == ("edited", [])
    (fake.root / "srv/a").unlink()
    fake.boot(SOURCE)
    assert fake.text("srv/a") == "fetched"


def test_the_content_is_used_until_the_download_works(fake: Fake) -> None:
    body = SOURCE.replace("source", "content: meanwhile, source")
    outcome = fake.boot(body)
    assert statuses(outcome) == {f"file /srv/a from {URL[:-2]}": "failed"}
    assert outcome.results[0].note == ("there: HTTP 404; the document's content is used instead")
    assert fake.text("srv/a") == "meanwhile"
    fake.network = {URL: b"fetched"}
    fake.boot(body)
    assert fake.text("srv/a") == "fetched"


def test_a_failed_download_leaves_no_empty_file(fake: Fake) -> None:
    fake.boot(SOURCE)
    assert not (fake.root / "srv/a").exists()


def test_a_download_may_be_appended(fake: Fake) -> None:
    (fake.root / "srv").mkdir()
    (fake.root / "srv/a").write_text("one\n")
    fake.network = {URL: b"two\n"}
    body = SOURCE.replace("source", "append: true, source")
    fake.boot(body)
    fake.boot(body)
    assert fake.text("srv/a") == "one\ntwo\n"


def test_the_url_and_headers_of_a_source_are_not_shown(fake: Fake) -> None:
    body = SOURCE.replace("https://", "https://me:hunter2@").replace("/a'", "/a?key=hunter2'")
    planned = plan(f"#cloud-config\n{body}".encode())
    output = repr(planned) + repr(fake.boot(body)) + repr(fake.remembered)
    assert "hunter2" not in output
    assert "https://files.example" in output


# Stages.


def test_each_change_has_its_stage() -> None:
    assert WriteFile("/srv/a", b"").stage == "local"
    assert WriteFile("/srv/a", b"", defer=True).stage == "final"
    assert WriteFile("/srv/a", b"", defer=True, append=True).stage == "final"
    assert WriteFile("/srv/a", source=Resource(URL)).stage == "network"
    assert WriteFile("/srv/a", defer=True, source=Resource(URL)).stage == "final"
    assert ImportKeys("core", ("gh:alice",)).stage == "network"
    assert ImportKeys("core", ()).stage == "local"
    assert PrintHostKeys().stage == "final"


def test_a_deferred_file_has_its_own_stage() -> None:
    body = "write_files: [{path: /srv/a, content: x}, {path: /srv/b, defer: true, content: y}]\n"
    assert [change.stage for change in changes_of(body)] == ["local", "final"]
    assert load_config(f"#cloud-config\n{body}".encode())[1] == ()
