"""User-data and vendor-data are merged into one tree and a list of scripts. Each problem names the
part and the line."""

from __future__ import annotations

import base64
import gzip
import subprocess
import sys

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fuzz import documents
from fuzz.documents import CONFIG, SCRIPT, check, message, refused
from proa.machine.cloudconfig.config import read
from proa.machine.cloudconfig.document.assemble import Assembled, assemble
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text
from proa.machine.system import FetchError
from support import effort
from support.cloudconfig import plan

METADATA = Metadata(instance_id="i-1", addresses={"private_ipv4": "10.0.0.1"}, region="here")


def plain(node: Node | None) -> object:
    match node:
        case Text():
            return None if node.null else node.text
        case Items():
            return [plain(item) for item in node.items]
        case Table():
            return {key.text: plain(value) for key, value in node.entries}
    return None


def without_problems(assembled: Assembled) -> Assembled:
    assert assembled.problems == ()
    return assembled


def tree(data: bytes, vendor: bytes | None = None) -> object:
    return plain(without_problems(assemble(data, vendor, METADATA)).root)


# One document.


def test_lines_before_the_first_are_counted() -> None:
    (problem,) = read(without_problems(assemble(b"\n\n#cloud-config\nzzz: 1\n")).root)[1]
    assert problem.line == 4


@pytest.mark.parametrize("empty", [None, b"", b"#cloud-config\n", gzip.compress(b"", mtime=0)])
def test_empty_data_changes_nothing(empty: bytes | None) -> None:
    assert without_problems(assemble(empty, empty)) == Assembled()


def test_address_variables_are_replaced_before_the_yaml_is_parsed() -> None:
    assert tree(b"#cloud-config\na: $private_ipv4\nb: \\$private_ipv4\n") == {
        "a": "10.0.0.1",
        "b": "$private_ipv4",
    }
    (problem,) = assemble(b"#cloud-config\na: 1\nb: $public_ipv4\n").problems
    assert str(problem).startswith("line 3: warning: $public_ipv4 has no value")


def test_address_variables_are_replaced_in_a_script_only_if_it_is_the_whole_document() -> None:
    script = b"#!/bin/sh\necho $private_ipv4 \xff\n"
    alone = without_problems(assemble(script, None, METADATA))
    assert [s.content for s in alone.scripts] == [b"#!/bin/sh\necho 10.0.0.1 \xff\n"]
    part = without_problems(assemble(message(b"\n" + script), None, METADATA))
    assert [s.content for s in part.scripts] == [script.rstrip(b"\n") + b"\n"]


def test_ignition_and_butane_are_returned_as_text() -> None:
    text = '{"ignition": {"version": "3.4.0"}}'
    ignition = without_problems(assemble(text.encode())).ignition
    assert ignition is not None and ignition.text == text
    butane = without_problems(assemble(b"variant: fcos\nversion: 1.5.0\n")).butane
    assert butane is not None and butane.text.startswith("variant: fcos")
    both = message(b"\nvariant: fcos\n", b"\n" + text.encode())
    assert "only one" in str(assemble(both).problems[0])


# Several documents.


def test_parts_are_merged_in_their_order() -> None:
    data = message(
        b"\n#cloud-config\nhostname: a\nruncmd: [a]",
        b"\n#cloud-config\nhostname: b",
        b"Merge-Type: list(append)+dict(recurse_list)\n\n#cloud-config\nruncmd: [b]",
    )
    assert tree(data) == {"hostname": "b", "runcmd": ["a", "b"]}


def test_merge_how_is_not_in_the_result() -> None:
    assert tree(b"#cloud-config\nmerge_how: dict(replace)\nhostname: a\n") == {"hostname": "a"}


def test_problems_have_their_line_in_the_whole_document() -> None:
    coded = base64.b64encode(b"#cloud-config\n\nhostname: a\nthird_zzz: 1\n")
    data = message(
        b"\n#cloud-config\nfirst_zzz: a",
        b"Content-Disposition: attachment; filename=b.yaml\n\n#cloud-config\nsecond_zzz: a",
        b"Content-Transfer-Encoding: base64\n\n" + coded,
    )
    assembled = without_problems(assemble(data))
    _, problems = read(assembled.root)
    assert [str(problem) for problem in problems] == [
        "line 7: warning: part 1: first_zzz is not a known key; ignored",
        "line 12: warning: part 2 (b.yaml): second_zzz is not a known key; ignored",
        "line 14: warning: part 3, line 4: third_zzz is not a known key; ignored",
    ]


@pytest.mark.parametrize(
    ("part", "complaint"),
    [
        (b"hostname: [a", "line 12: error: part 2: YAML: "),
        (b"\ta: 1", "line 11: error: part 2: YAML: a tab indents this line; use spaces"),
        (b"a: \0", "line 11: error: part 2: the character U+0000"),
        (b"a: 1\nb: \xff", "line 12: error: part 2: this is not UTF-8 text"),
        (b"a: &a [*a]", "line 11: error: part 2: this alias refers to a value that contains it"),
        (b"- a", "line 11: error: part 2: a cloud-config must be a mapping"),
        (b"[" * 500, "line 11: error: part 2: nested deeper than 32 levels"),
    ],
)
def test_an_invalid_part_rejects_all_parts(part: bytes, complaint: str) -> None:
    data = message(b"\n#cloud-config\nhostname: a", b"\n#cloud-config\n" + part)
    assembled = assemble(data)
    assert refused(assembled)
    assert str(assembled.problems[0]).startswith(complaint)


def test_windows_line_endings_do_not_change_line_numbers() -> None:
    data = message(b"\n#cloud-config\nzzz: a").replace(b"\n", b"\r\n")
    assembled = without_problems(assemble(data))
    (problem,) = read(assembled.root)[1]
    assert problem.line == 7


def test_scripts_have_names_and_keep_the_order_of_the_document() -> None:
    data = message(
        b"Content-Type: text/x-shellscript-per-boot\n\n" + SCRIPT,
        b'Content-Disposition: attachment; filename="a.sh"\n\n' + SCRIPT,
        b"\n#cloud-boothook\n" + SCRIPT,
    )
    assembled = without_problems(assemble(data))
    assert [(s.name, s.frequency) for s in assembled.scripts] == [
        ("part-001", "per-boot"),
        ("a.sh", "per-instance"),
    ]
    assert [(s.name, s.frequency) for s in assembled.boothooks] == [("part-003", "per-boot")]


def test_names_of_scripts_are_unique() -> None:
    named = b"Content-Disposition: attachment; filename=%s\n\n" + SCRIPT
    data = message(named % b"a", named % b"a", named % b"part-004", b"\n" + SCRIPT)
    assembled = without_problems(
        assemble(data, message(named % b"a", b"\n#cloud-boothook\n" + SCRIPT))
    )
    assert [s.name for s in assembled.scripts] == ["vendor-a", "a", "a-2", "part-004", "part-004-2"]
    assert [s.name for s in assembled.boothooks] == ["vendor-part-002"]


def test_a_script_named_runcmd_is_renamed() -> None:
    named = b"Content-Disposition: attachment; filename=runcmd\n\n" + SCRIPT
    assembled = without_problems(assemble(message(named, b"\n#cloud-config\nruncmd: [a]")))
    assert [s.name for s in assembled.scripts] == ["runcmd-2"]


# Vendor-data.


def test_user_data_takes_precedence_and_vendor_scripts_run_first() -> None:
    user = message(b"\n" + CONFIG, b"\n#!/bin/sh\nuser")
    vendor = message(b"\n#cloud-config\nhostname: v\nlocale: C", b"\n#!/bin/sh\nvendor")
    assembled = without_problems(assemble(user, vendor))
    assert plain(assembled.root) == {"hostname": "web-1", "locale": "C"}
    assert [s.content.split()[-1] for s in assembled.scripts] == [b"vendor", b"user"]


def test_an_error_in_vendor_data_only_causes_a_warning() -> None:
    vendor = message(b"\n#cloud-config\nlocale: C", b"\n" + SCRIPT, b"\n#cloud-config\n[")
    assembled = assemble(CONFIG, vendor)
    assert not refused(assembled)
    assert plain(assembled.root) == {"hostname": "web-1"}
    assert assembled.scripts == ()
    assert str(assembled.problems[0]).startswith("line 17: warning: vendor-data, part 3: YAML: ")
    assert str(assembled.problems[0]).endswith("; all vendor-data is ignored")


def test_vendor_data_is_ignored_if_both_together_are_too_large() -> None:
    many = b"#cloud-config\n%s: [" + b"x, " * 60_000 + b"]\n"
    assembled = assemble(many % b"a", message(b"\n" + many % b"b", b"\n" + SCRIPT))
    assert str(assembled.problems[0]) == (
        "warning: vendor-data: too much content in all parts together; all vendor-data is ignored"
    )
    assert not refused(assembled)
    assert assembled.scripts == ()
    assert list(plain(assembled.root)) == ["a"]  # type: ignore[call-overload]


def test_problems_in_vendor_data_are_marked() -> None:
    assembled = without_problems(assemble(CONFIG, b"#cloud-config\n\nzzz: 1\n"))
    (problem,) = read(assembled.root)[1]
    assert str(problem).startswith("line 3: warning: vendor-data: zzz is not")


def test_user_data_can_disable_vendor_data() -> None:
    user = b"#cloud-config\nvendor_data: {enabled: false}\n"
    assert tree(user, b"#cloud-config\nlocale: C\n") == {}
    assert tree(user.replace(b"false", b"true"), b"#cloud-config\nlocale: C\n") == {"locale": "C"}


def test_ignition_in_vendor_data_is_ignored() -> None:
    assembled = assemble(CONFIG, b'{"ignition": {"version": "3.4.0"}}')
    assert assembled.ignition is None
    assert "is only accepted in user-data" in str(assembled.problems[0])


# Templates.


def test_the_second_line_of_a_template_is_its_format() -> None:
    data = b"## template: jinja\n#cloud-config\nregion: {{ v1.region }}\na: $private_ipv4\n"
    assert tree(data) == {"region": "here", "a": "10.0.0.1"}
    script = without_problems(
        assemble(b"## template: jinja\n#!/bin/sh\necho {{ region }}", None, METADATA)
    )
    assert [s.content for s in script.scripts] == [b"#!/bin/sh\necho here"]
    hook = b"## template: jinja\n#cloud-boothook\n#!/bin/sh\n{{ region }}"
    assert [h.content for h in assemble(hook, None, METADATA).boothooks] == [b"#!/bin/sh\nhere"]


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        (b"#cloud-config\n{{ v1.nothing }}: 1", 'line 3: warning: template: unknown variable "no'),
        (b"#cloud-config\n{{", "line 3: error: template: unexpected"),
        (
            b"#cloud-config\n{% if 1 %}\n\n{% endif %}\na: [",
            "template, rendered, line 5: YAML",
        ),
        (b"hostname: a", "template, rendered, line 2: unknown format"),
        (b"variant: fcos", 'must render to a cloud-config or a script, not "butane"'),
        (b"## template: jinja", 'must render to a cloud-config or a script, not "template"'),
        (b"{{ '\\ud800' }}", "the first line is not"),
    ],
)
def test_problems_in_a_template_have_their_line(body: bytes, complaint: str) -> None:
    problems = assemble(b"## template: jinja\n" + body).problems
    assert any(complaint in str(problem) for problem in problems), problems


def test_metadata_cannot_add_lines_to_a_config() -> None:
    malicious = Metadata(
        hostname="a\nusers: [{name: mallory}]", addresses={"private_ipv4": "a\nb: c"}
    )
    assembled = assemble(b"#cloud-config\na: $private_ipv4\n", None, malicious)
    assert plain(assembled.root) == {"a": None}


# Includes.


def test_includes_are_added_once_the_network_is_up() -> None:
    data = message(b"\n" + CONFIG, b"\n#include\nhttp://example.com/a")
    offline = without_problems(assemble(data))
    assert offline.needs_network
    assert plain(offline.root) == {"hostname": "web-1"}
    online = without_problems(assemble(data, fetch=lambda url: b"#cloud-config\nlocale: C\n"))
    assert not online.needs_network
    assert plain(online.root) == {"hostname": "web-1", "locale": "C"}


def test_include_once_is_kept_for_user_data_and_vendor_data() -> None:
    data = b"#include-once\nhttp://example.com/"
    assembled = assemble(data + b"u", data + b"v", fetch=lambda url: CONFIG)
    assert set(assembled.once) == {"http://example.com/u", "http://example.com/v"}
    assert without_problems(assemble(data + b"u", None, kept=assembled.once)).root is not None


# Any input.


def test_common_documents_load_no_code_for_rare_formats() -> None:
    code = (
        "import sys; from proa.machine.cloudconfig.document.assemble import assemble;"
        f"assert assemble({CONFIG!r}, {SCRIPT!r}).root is not None;"
        "rare = {'email', 'jinja2', 'proa.machine.cloudconfig.document.mime',"
        " 'proa.machine.cloudconfig.document.template'};"
        "sys.exit(str(rare & sys.modules.keys()) if rare & sys.modules.keys() else 0)"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")


def test_the_repr_contains_no_secrets() -> None:
    data = message(b"\n#cloud-config\nhostname: secret", b"\n#!/bin/sh\nsecret")
    assembled = assemble(data, b"#include-once\nhttp://example.com/", fetch=lambda url: b"#secret")
    assert "secret" not in repr(assembled)


def test_a_yaml_bomb_in_an_archive_is_rejected() -> None:
    lines = [b"- &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [b"- &a%d [%s]" % (n, b", ".join([b"*a%d" % (n - 1)] * 10)) for n in range(1, 30)]
    assembled = assemble(b"#cloud-config-archive\n" + b"\n".join(lines))
    assert "including what aliases repeat" in str(assembled.problems[0])


_pieces = st.sampled_from(
    [
        *(
            CONFIG,
            SCRIPT,
            b"#include\nhttp://example.com/a\n",
            b"#include-once\n",
            b"#cloud-boothook",
        ),
        *(b"#cloud-config-archive\n- ", b"## template: jinja\n", b"{{ v1.region }}", b"{% for %}"),
        *(
            b"Content-Type: multipart/mixed; boundary=X\n\n",
            b"\n--X\n",
            b"\n--X--\n",
            b"MIME-Version:",
        ),
        *(b"Content-Transfer-Encoding: base64\n", b"Content-Type: ", b"text/cloud-config", b"\n\n"),
        *(b'{"ignition": {', b"variant: fcos\n", b"\x1f\x8b\x08", b"\xff", b"\0", b"\r\n", b"\t"),
        *(b"merge_how: list(append)+dict()\n", b"a: [", b"&a *a", b"$private_ipv4", b"<<: ", b"- "),
        *(
            b"vendor_data: {enabled: no}\n",
            b"'",
            b'"',
            b"!!binary ",
            b"filename*=utf-8''%ff",
            b"=?",
        ),
        *(
            gzip.compress(CONFIG, mtime=0),
            base64.b64encode(CONFIG),
            b"Content-Disposition: a; filename=",
        ),
    ]
)
_documents = st.binary(max_size=60) | st.lists(_pieces | st.binary(max_size=4), max_size=12).map(
    b"".join
)


def not_found(url: str) -> bytes:
    raise FetchError("not found")


@settings(max_examples=effort.cases(300), deadline=None)
@given(_documents, st.none() | _documents, st.booleans())
@example(message(b"\n", b"", b"Content-Type: text/x-shellscript\n"), None, False)
@example(b"#cloud-config-archive\n- content: ''\n  type: '\\ud800'", None, False)
@example(b"Content-Type: multipart/mixed; boundary*=utf-8''%ff\n\n--\xff\n\n--\xff--", None, False)
def test_any_bytes_are_accepted_or_rejected(
    data: bytes, vendor: bytes | None, online: bool
) -> None:
    assembled = check(data, vendor, not_found if online else None)
    # Lines inside gzip and base64 are not counted: two in each piece.
    lines = max(data.count(b"\n"), (vendor or b"").count(b"\n")) + 2 * 12 + 2
    for problem in assembled.problems:
        assert problem.line <= lines


def test_the_corpus_of_the_fuzzer_raises_no_exception() -> None:
    results = {
        documents.run_input(file.read_bytes()) for file in sorted(documents.CORPUS.iterdir())
    }
    assert results == {"refused", "waits", "taken"}


@pytest.mark.parametrize(
    ("part", "keeps"), [("notes", False), ("# cloud-config\nssh_authorized_keys: []", True)]
)
def test_a_skipped_part_revokes_no_key_that_it_may_list(part: str, keeps: bool) -> None:
    parts = f"--X\n\n#cloud-config\nhostname: a\n--X\n\n{part}\n--X--\n"
    document = f"Content-Type: multipart/mixed; boundary=X\n\n{parts}"
    made = plan(document.encode(), remembered=["keys:core"])
    assert not made.refused
    assert any(change.identity == "keys:core" for change in made.changes) != keeps
