"""User-data is split into parts by first line and MIME type. No input crashes or stalls this, and
nothing is dropped without a warning."""

from __future__ import annotations

import base64
import gzip
import json
import time
from collections.abc import Callable, Mapping
from email.mime.base import MIMEBase
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from types import MappingProxyType

import pytest

from proa.machine.cloudconfig.document import MAX_BYTES
from proa.machine.cloudconfig.document.parts import (
    MAX_FETCHES,
    MAX_PARTS,
    Part,
    Splitter,
    file_name,
    public_url,
)
from proa.machine.system import FetchError

CONFIG = b"#cloud-config\nhostname: a\n"
SCRIPT = b"#!/bin/sh\necho a\n"


def split(
    data: bytes,
    fetch: Callable[[str], bytes] | None = None,
    kept: Mapping[str, bytes] = MappingProxyType({}),
) -> Splitter:
    """Split data whose templates have no variables."""
    splitter = Splitter(lambda source: (source, ()), fetch, kept)
    splitter.split(Part(data, whole=True))
    return splitter


def kinds(data: bytes, fetch: Callable[[str], bytes] | None = None) -> list[str | None]:
    """Return the kinds of all parts. The data must have no problems."""
    splitter = split(data, fetch)
    assert splitter.problems == []
    return [part.kind for part in splitter.parts]


def refusal(data: bytes, fetch: Callable[[str], bytes] | None = None) -> str:
    """Return the only problem of data without any part."""
    splitter = split(data, fetch)
    assert splitter.parts == []
    assert [problem.level for problem in splitter.problems] == ["error"]
    return str(splitter.problems[0])


def only_part(splitter: Splitter) -> bytes:
    assert splitter.problems == []
    (part,) = splitter.parts
    return part.content


def message(*parts: tuple[str, bytes], **headers: str) -> bytes:
    """Return a handwritten MIME message. Each part has a header and content."""
    text = b"Content-Type: multipart/mixed; boundary=X\nMIME-Version: 1.0\n\n"
    for header, content in parts:
        text += b"--X\n" + header.encode() + b"\n\n" + content + b"\n"
    return text + b"--X--\n"


# One document.


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (CONFIG, "cloud-config"),
        (b"#cloud-config  \r\nhostname: a\r\n", "cloud-config"),
        (b"#cloud-config for web-1\nhostname: a\n", "cloud-config"),
        (b"#Cloud-Config\nhostname: a\n", "cloud-config"),
        (SCRIPT, "script"),
        (b"#!/usr/bin/env python3\n", "script"),
        (b"#cloud-boothook\n#!/bin/sh\n", "boothook"),
        (b"## template: jinja\n#cloud-config\n", "cloud-config"),
        (b"##template:jinja\n#!/bin/sh\n", "script"),
        (b'{"ignition": {"version": "3.4.0"}}', "ignition"),
        (b'{"ignitionVersion": 1}', "ignition"),
        (b"variant: flatcar\nversion: 1.0.0\n", "butane"),
        (b"# my machine\nversion: 1.0.0\nvariant: fcos\n", "butane"),
    ],
)
def test_the_first_line_determines_the_format(data: bytes, kind: str) -> None:
    assert kinds(data) == [kind]
    assert kinds(gzip.compress(data, mtime=0)) == [kind]
    assert kinds(b"\xef\xbb\xbf" + data) == [kind]


@pytest.mark.parametrize("data", [b"", b"\n \n", gzip.compress(b"", mtime=0), b"\xef\xbb\xbf"])
def test_empty_data_has_no_parts_and_no_problems(data: bytes) -> None:
    assert kinds(data) == []


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        (b"hostname: a\n", 'the first line is not "#cloud-config"'),
        ("#cloud-config\n".encode("utf-16"), "this is UTF-16"),
        (b"passwd:\n  users: []\n", "; for Butane (formerly Container Linux"),
        (b"# me\n#cloud-config\n", "must be the first line; it is on line 2"),
        (b"#part-handler\nimport os\n", "a part-handler (Python code for cloud-init)"),
        (b"#upstart-job\n", "an Upstart job; use a systemd unit instead"),
        (b"#cloud-config-jsonp\n[]\n", "a JSON patch"),
        (b"## template: mako\n", "only jinja templates are supported"),
        (b'{"a": 1}', "looks like JSON"),
        (b"<!DOCTYPE html><title>Sign in</title>", "a web page (HTML)"),
        (b"\x7fELF\2\1\1", "the first line is not"),
        (b"\0" * 100, "the first line is not"),
    ],
)
def test_an_unsupported_format_is_named_in_the_error(data: bytes, complaint: str) -> None:
    assert refusal(data).startswith("line 1: error: ")
    assert complaint in refusal(data)


def test_empty_lines_at_the_start_are_skipped_but_counted() -> None:
    assert only_part(split(b"\n \n" + SCRIPT)) == SCRIPT
    assert refusal(b"\n\n#part-handler\n").startswith("line 3: error: ")
    encoded = base64.b64encode(b"\n\n#part-handler\n")
    part = message(("Content-Transfer-Encoding: base64", encoded))
    assert refusal(part).startswith("line 5: error: part 1, line 3: ")


def test_a_document_may_be_base64() -> None:
    assert only_part(split(base64.encodebytes(CONFIG))) == CONFIG
    assert only_part(split(base64.b64encode(gzip.compress(CONFIG, mtime=0)))) == CONFIG


def test_text_that_only_looks_like_base64_is_not_decoded() -> None:
    assert "the first line is not" in refusal(b"thisIsNoDocumentAtAllButAWord012")
    assert "the first line is not" in refusal(base64.b64encode(b"something that is not known"))


def test_only_windows_line_endings_of_a_script_are_changed() -> None:
    archive = SCRIPT + bytes(range(256))
    assert only_part(split(archive)) == archive
    assert only_part(split(b"#!/bin/sh\r\necho a\r\n")) == SCRIPT


def test_the_first_line_of_a_boothook_is_removed() -> None:
    splitter = split(b"#cloud-boothook\n" + SCRIPT)
    assert only_part(splitter) == SCRIPT
    assert splitter.parts[0].frequency == "per-boot"


def test_a_script_without_an_interpreter_runs_with_sh() -> None:
    splitter = split(b"#cloud-boothook\n# swap\nswapon /swap\n")
    assert splitter.parts[0].content == b"#!/bin/sh\n# swap\nswapon /swap\n"
    assert 'does not start with "#!"; it runs with /bin/sh' in str(splitter.problems[0])


# Size and nesting.


@pytest.mark.parametrize("size", [10_000_000, MAX_BYTES + 1])
def test_a_document_that_is_too_large_is_rejected(size: int) -> None:
    assert "larger than 2048 KiB" in refusal(b"[" * size)
    assert "larger than 2048 KiB" in refusal(gzip.compress(bytes(size), 1, mtime=0))


def test_a_nested_gzip_bomb_is_rejected() -> None:
    assert "larger than 2048 KiB" in refusal(
        gzip.compress(gzip.compress(bytes(50_000_000)), mtime=0)
    )


def test_gzip_with_many_members_is_read_in_time() -> None:
    # This would take minutes if each member caused a copy of the remaining data.
    start = time.process_time()
    assert kinds(gzip.compress(b"", mtime=0) * 100_000) == []
    assert time.process_time() - start < 10


@pytest.mark.parametrize("cut", [slice(0, 12), slice(0, -9)])
def test_damaged_gzip_is_rejected(cut: slice) -> None:
    assert "gzip" in refusal(gzip.compress(CONFIG * 9, mtime=0)[cut])


def test_the_depth_of_nested_gzip_is_limited() -> None:
    data = CONFIG
    for _ in range(6):
        data = gzip.compress(data, mtime=0)
    assert kinds(data) == ["cloud-config"]
    assert "nested deeper than 6 levels" in refusal(gzip.compress(data, mtime=0))


def test_the_total_size_of_all_documents_is_limited() -> None:
    part = gzip.compress(b"#!" + b"a" * (MAX_BYTES - 10), mtime=0)
    many = message(*[("Content-Transfer-Encoding: base64", base64.b64encode(part))] * 9)
    assert "all documents together are larger than 8192 KiB" in str(split(many).problems[0])


# MIME.


def test_the_content_type_determines_the_format_of_a_part() -> None:
    data = message(
        ("Content-Type: text/cloud-config", b"hostname: a"),
        ("Content-Type: text/x-shellscript", SCRIPT),
        ("Content-Type: text/cloud-boothook", SCRIPT),
        ("Content-Type: text/jinja2", b"#cloud-config"),
        ("Content-Type: text/plain", b'{"ignition": {"version": "3.4.0"}}'),
        ("Content-Type: application/json", b'{"ignition": {"version": "3.4.0"}}'),
        ("Content-Type: text/cloud-config-archive", b"- '#!/bin/sh'"),
        ("", CONFIG),
    )
    assert kinds(data) == [
        *("cloud-config", "script", "boothook", "cloud-config", "ignition", "ignition"),
        *("script", "cloud-config"),
    ]


def test_the_content_type_determines_how_often_a_script_runs() -> None:
    data = message(
        *((f"Content-Type: text/x-shellscript{suffix}", SCRIPT) for suffix in _FREQUENCIES)
    )
    frequencies = [part.frequency for part in split(data).parts]
    assert frequencies == list(_FREQUENCIES.values())


_FREQUENCIES = {
    "": "per-instance",
    "-per-boot": "per-boot",
    "-per-instance": "per-instance",
    "-per-once": "per-once",
}


def test_the_first_line_takes_precedence_over_the_content_type() -> None:
    assert kinds(message(("Content-Type: text/x-shellscript", CONFIG))) == ["cloud-config"]
    per_boot = split(message(("Content-Type: text/x-shellscript-per-boot", CONFIG)))
    assert [part.kind for part in per_boot.parts] == ["script"]  # as in cloud-init
    template = b"## template: jinja\n#!/bin/sh"
    assert kinds(message(("Content-Type: text/cloud-config", template))) == ["script"]


def test_a_message_of_the_email_package_is_read() -> None:
    outer = MIMEMultipart()
    first = MIMEText("#cloud-config\nhostname: größe\n", "cloud-config", "utf-8")  # base64
    first.add_header("Content-Disposition", "attachment", filename="größe.yaml")
    outer.attach(first)
    second = MIMEBase("application", "gzip")
    second.set_payload(gzip.compress(SCRIPT, mtime=0), "latin-1")
    second.replace_header("MIME-Version", "1.0")
    del second["MIME-Version"]
    text = MIMEText("#!/bin/sh\necho =\n", "x-shellscript", "us-ascii")
    text.add_header("Content-Disposition", "attachment", filename="../../etc/b.sh")
    inner = MIMEMultipart("alternative")
    inner.attach(text)
    outer.attach(inner)
    splitter = split(outer.as_bytes())
    assert splitter.problems == []
    assert [part.content for part in splitter.parts] == [
        "#cloud-config\nhostname: größe\n".encode(),
        b"#!/bin/sh\necho =\n",
    ]
    assert [part.name for part in splitter.parts] == ["gr__e.yaml", "b.sh"]


def test_a_message_of_write_mime_multipart_is_read() -> None:
    assert kinds(b"From nobody Fri Jan 11 07:00:00 1980\n" + message(("", CONFIG))) == [
        "cloud-config"
    ]
    assert kinds(message(("", CONFIG)).replace(b"\n", b"\r\n")) == ["cloud-config"]
    assert kinds(b"MIME-Version: 1.0\nContent-Type: text/cloud-config\n\nhostname: a\n") == [
        "cloud-config"
    ]


@pytest.mark.parametrize(
    ("encoding", "content"),
    [
        ("base64", base64.encodebytes(CONFIG)),
        ("Base64", base64.encodebytes(gzip.compress(CONFIG, mtime=0))),
        ("quoted-printable", CONFIG.replace(b":", b"=3A")),
        ("8bit", CONFIG),
        ("binary", gzip.compress(CONFIG, mtime=0)),
    ],
)
def test_all_transfer_encodings_are_decoded(encoding: str, content: bytes) -> None:
    data = message((f"Content-Transfer-Encoding: {encoding}", content))
    assert only_part(split(data)).rstrip() == CONFIG.rstrip()


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        (message(("", CONFIG)).replace(b"--X", b"--Y"), "line 4: error: the boundary of this mul"),
        (
            b"Content-Type: multipart/mixed\n\n",
            "line 1: error: the multipart header has no boundary",
        ),
        (
            message(("Content-Type: multipart/mixed; boundary=X", b"--X\n\na\n")),
            "line 5: error: this part has the same boundary as the part around it",
        ),
        (
            message(("Content-Transfer-Encoding: base64", b"*")),
            "line 7: error: the content of this part is not valid base64",
        ),
        (
            message(("Content-Transfer-Encoding: uuencode", b"a")),
            'line 7: error: unknown transfer encoding "uuencode"',
        ),
        (b"Content-Type: text/plain", "line 1: error: an empty line is missing after"),
        (
            message(("Content-Disposition: a; filename*=idna''%ff", b"a")),
            "line 5: error: the headers of",
        ),
        (message(("Content-Type: text/plain; name*=\0''a", b"a")), "line 5: error: the headers of"),
    ],
)
def test_an_invalid_message_is_rejected_with_its_line(data: bytes, complaint: str) -> None:
    assert complaint in refusal(data)


@pytest.mark.parametrize("end", [b"", b"--X", b"--X\n", b"--X-\n", b"-X--\n", b"X--\n\n", b"\n\n"])
def test_a_bad_closing_boundary_is_a_warning(end: bytes) -> None:
    splitter = split(message(("", SCRIPT), ("", CONFIG)).removesuffix(b"--X--\n") + end)
    assert [part.content.strip() for part in splitter.parts] == [SCRIPT.strip(), CONFIG.strip()]
    (problem,) = splitter.problems
    assert problem.level == "warning"
    assert problem.message == "the closing boundary is missing or malformed"


def test_too_many_parts_are_rejected() -> None:
    splitter = split(message(*[("", SCRIPT)] * (MAX_PARTS + 1)))
    assert [str(problem) for problem in splitter.problems] == [
        f"error: more than {MAX_PARTS} parts"
    ]


def test_the_depth_of_nested_multiparts_is_limited() -> None:
    headers = b"".join(
        b"Content-Type: multipart/mixed; boundary=B%d\n\n--B%d\n" % (n, n) for n in range(9000)
    )
    ends = b"".join(b"--B%d--\n" % n for n in reversed(range(9000)))
    assert "deeper than 4" in refusal(headers + b"\n" + CONFIG + ends)


def test_the_depth_of_nested_base64_is_limited() -> None:
    data = CONFIG
    for _ in range(7):
        data = message(("Content-Transfer-Encoding: base64", base64.b64encode(data)))
    assert "nested deeper than 6 levels; does it contain itself?" in refusal(data)


def test_a_part_with_an_unknown_type_is_ignored_with_a_warning() -> None:
    data = message(("Content-Type: image/png", b"\x89PNG"), ("", CONFIG))
    splitter = split(data)
    assert [part.kind for part in splitter.parts] == ["cloud-config"]
    assert str(splitter.problems[0]) == (
        "line 5: warning: part 1: unknown type image/png; this part is ignored"
    )


UNUSABLE = [
    ("Content-Type: text/plain", b"Managed by Terraform. Do not edit."),
    ("Content-Disposition: attachment; filename=notes", b"Managed by Terraform."),
    ("Content-Type: text/x-not-multipart", b"<powershell>\ndir\n</powershell>"),
    ("Content-Type: application/json", b'{"role": "web"}'),
    ("Content-Type: application/octet-stream", b"\xff\xfe\x00\x01"),
    ("Content-Type: application/gzip", gzip.compress(b"ustar", mtime=0)),
    ("Content-Type: application/x-tgz", b"\x1f\x8b damaged"),
    ("Content-Type: application/node.eks.aws", b"kind: NodeConfig"),
    ("Content-Type: image/png\nContent-Transfer-Encoding: x-uuencode", b"begin 644 a"),
    ("Content-Type: text/part-handler", b"def list_types(): pass"),
    ("Content-Type: text/upstart-job", b"start on runlevel [2]"),
    ("Content-Type: text/cloud-config-jsonp", b"[]"),
    ("Content-Type: text/x-shellscript", b"#part-handler\n"),
    ("Content-Type: text/plain", b"## template: basic\n#!/bin/sh"),
    ("Content-Type: text/jinja2", b"## template: jinja\nhello"),
    ("Content-Type: text/cloud-config-archive", b"- '#upstart-job'"),
    ("Content-Type: text/cloud-config-archive", b"- {type: text/plain, content: hello}"),
    ("Content-Type: text/x-include-once-url", b"http://a.example/readme"),
]


@pytest.mark.parametrize("unusable", UNUSABLE, ids=range(len(UNUSABLE)))
def test_an_unusable_part_is_skipped_and_the_others_are_kept(unusable) -> None:
    splitter = split(message(("", CONFIG), unusable, ("", SCRIPT)), lambda _: b"<html>")
    assert [part.kind for part in splitter.parts] == ["cloud-config", "script"]
    (problem,) = splitter.problems
    assert problem.level == "warning"
    assert problem.message.startswith("part 2") and problem.message.endswith("part is ignored")
    assert splitter.once == {}


def test_a_problem_in_a_part_has_its_line_in_the_whole_message() -> None:
    data = message(
        ("Content-Type: text/cloud-config", b"hostname: a"),
        ("Content-Disposition: attachment; filename=web.sh", b"\n#part-handler\n"),
    )
    assert str(split(data).problems[0]).startswith("line 12: warning: part 2 (web.sh): this is")


@pytest.mark.parametrize(
    ("content_type", "complaint"),
    [
        ("text/part-handler", "a part-handler"),
        ("text/upstart-job", "use a systemd unit"),
        ("text/cloud-config-jsonp", "try merge_how"),
    ],
)
def test_a_message_with_only_an_unsupported_part_is_rejected(
    content_type: str, complaint: str
) -> None:
    assert complaint in refusal(message((f"Content-Type: {content_type}", b"a")))


def test_a_launch_index_is_ignored_with_a_warning() -> None:
    splitter = split(message(("Launch-Index: 2", CONFIG)))
    assert "Launch-Index is ignored" in str(splitter.problems[0])


# Archives.


def test_an_archive_is_a_list_of_documents() -> None:
    data = b"""#cloud-config-archive
- type: text/cloud-config
  filename: a.yaml
  content: |
    hostname: a
- |
  #!/bin/sh
  echo a
- content: !!binary IyEvYmluL3NoCg==
- "hostname: b"
"""
    splitter = split(data)
    assert splitter.problems == []
    assert [(part.kind, part.content, part.name) for part in splitter.parts] == [
        ("cloud-config", b"hostname: a\n", "a.yaml"),
        ("script", SCRIPT, ""),
        ("script", b"#!/bin/sh\n", ""),
        ("cloud-config", b"hostname: b", ""),
    ]


def test_an_archive_item_with_an_unknown_type_is_ignored_with_a_warning() -> None:
    data = b"#cloud-config-archive\n- {type: foo/wark, content: hello}\n- 'hostname: a'\n"
    splitter = split(data)
    assert [part.kind for part in splitter.parts] == ["cloud-config"]
    (problem,) = splitter.problems
    assert str(problem) == (
        "line 2: warning: item 1 of the archive: unknown type foo/wark; this part is ignored"
    )


def test_the_number_of_parts_in_nested_archives_is_limited() -> None:
    inner = "#cloud-config-archive\n" + "- '#!/bin/sh'\n" * 60
    data = b"#cloud-config-archive\n" + b"- %s\n" % json.dumps(inner).encode() * 2
    splitter = split(data)
    assert len(splitter.parts) == MAX_PARTS
    assert f"more than {MAX_PARTS} parts" in str(splitter.problems[0])


def test_an_empty_archive_and_a_launch_index_in_an_archive() -> None:
    assert kinds(b"#cloud-config-archive\n") == []
    splitter = split(b"#cloud-config-archive\n- {content: 'a: b', launch-index: 1}\n")
    assert "launch-index is ignored" in str(splitter.problems[0])


def test_the_number_of_problems_is_limited() -> None:
    assert "more than 32 URLs" in refusal(b"#include\n" + b"http://a/\n" * 100_000)
    invalid = b"#include\n" + b"file:///a\n" * 100_000
    assert len(split(invalid).problems) == MAX_FETCHES + 1
    archive = b"#cloud-config-archive\n" + b"- '#part-handler'\n" * 10_000
    assert f"more than {MAX_PARTS} parts in an archive" in refusal(archive)


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        (b"a: b\n", "line 2: error: an archive must be a list"),
        (b"- a\n- content: [a]\n", "line 3: error: item 2 of the archive has no string"),
        (b"- [\n", "line 3: error: YAML: "),
        (b"- '#part-handler'\n", "line 2: error: item 1 of the archive, line 1: this is a part-"),
        (b"- &a [*a]\n", "line 2: error: this alias refers to a value that contains it"),
    ],
)
def test_an_invalid_archive_is_rejected_with_its_line(body: bytes, complaint: str) -> None:
    problems = split(b"#cloud-config-archive\n" + body).problems
    assert str(problems[0]).startswith(complaint)


# Includes.


def test_an_included_document_may_have_any_format() -> None:
    pages = {
        "http://example.com/list": b"#include\nhttp://example.com/a\n",
        "http://example.com/a": gzip.compress(CONFIG, mtime=0),
        "https://example.com/b": message(("", SCRIPT)),
    }
    data = b"#include http://example.com/list\n# a comment\n\nhttps://example.com/b\n"
    assert kinds(data, pages.__getitem__) == ["cloud-config", "script"]


def test_includes_need_the_network() -> None:
    splitter = split(message(("", b"#include\nhttp://example.com/a"), ("", CONFIG)))
    assert splitter.needs_network
    assert [part.kind for part in splitter.parts] == ["cloud-config"]
    assert not split(CONFIG).needs_network


def test_include_once_downloads_only_once() -> None:
    first = split(b"#include-once\nhttp://example.com/a\n", lambda _: CONFIG)
    assert first.once == {"http://example.com/a": CONFIG}
    later = split(b"#include-once\nhttp://example.com/a\n", None, kept=first.once)
    assert only_part(later) == CONFIG
    assert later.once == first.once
    assert not later.needs_network


@pytest.mark.parametrize("response", [b"<html>", b"", b"#!" + bytes(MAX_BYTES)])
def test_include_once_does_not_keep_an_invalid_response(response: bytes) -> None:
    assert split(b"#include-once\nhttp://example.com/a\n", lambda url: response).once == {}


def test_an_include_that_includes_itself_is_rejected() -> None:
    def fetch(url: str) -> bytes:
        return b"#include\nhttp://example.com/%s\n" % (b"b" if url.endswith("a") else b"a")

    data = b"#include\nhttp://example.com/a\n"
    assert "http://example.com/a includes itself" in refusal(data, fetch)


def test_the_number_of_includes_is_limited() -> None:
    fetched: list[str] = []

    def fetch(url: str) -> bytes:
        fetched.append(url)
        return b"#include\n" + b"".join(b"%s%d\n" % (url.encode(), n) for n in range(10))

    splitter = split(b"#include\nhttp://example.com/\n", fetch)
    assert len(fetched) == MAX_FETCHES
    assert any(f"more than {MAX_FETCHES} URLs" in str(p) for p in splitter.problems)


def fails(error: Exception) -> Callable[[str], bytes]:
    def fetch(url: str) -> bytes:
        raise error

    return fetch


@pytest.mark.parametrize(
    ("fetch", "complaint"),
    [
        (lambda url: b"<html><body>Sign in</body></html>", "a web page (HTML)"),
        (lambda url: b"hostname: a\n", "the first line is not"),
        (lambda url: b"#!" + bytes(MAX_BYTES), "larger than 2048 KiB"),
        (fails(FetchError("HTTP 404")), "http://example.com/a could not be fetched: HTTP 404"),
    ],
)
def test_an_error_in_an_include_has_its_url_and_line(
    fetch: Callable[[str], bytes], complaint: str
) -> None:
    problem = refusal(b"#include\n\nhttp://me:secret@example.com/a?token=secret#secret\n", fetch)
    assert problem.startswith("line 3: error: http://example.com/a")
    assert complaint in problem
    assert "secret" not in problem


@pytest.mark.parametrize("url", [b"file:///etc/shadow", b"ftp://a/", b"http://a b/", b"a"])
def test_only_http_and_https_urls_can_be_included(url: bytes) -> None:
    problem = refusal(b"#include\n" + url + b"\n", lambda _: CONFIG)
    assert problem.startswith("line 2: error: an #include needs URLs that start with http://")


# Names.


@pytest.mark.parametrize(
    ("name", "safe"),
    [("../../x", "x"), (".bashrc", "bashrc"), ("-rf", "rf"), ("a b;c", "a_b_c"), ("C:\\a", "a")],
)
def test_file_names_cannot_leave_their_directory(name: str, safe: str) -> None:
    assert file_name(name) == safe


def test_public_url_removes_secrets() -> None:
    assert public_url("https://a:b@c.example/d/e?f#g") == "https://c.example/d/e"
    assert public_url("https://c.example?f") == "https://c.example"


def test_the_repr_of_a_part_does_not_contain_its_content() -> None:
    assert "hostname" not in repr(split(CONFIG).parts)
