"""Documents are parsed, or rejected with a line number. No input crashes or stalls the parser."""

from __future__ import annotations

import gzip
import subprocess
import sys

import pytest

from proa.machine.cloudconfig.document import MAX_BYTES, Refused, printable
from proa.machine.cloudconfig.document.parse import Items, Table, load
from support.cloudconfig import load_config, plan

HEAD = b"#cloud-config\n"


def refusal(document: bytes) -> str:
    """Return the only problem of a rejected document."""
    planned = plan(document)
    assert planned.refused
    assert planned.changes == ()
    assert len(planned.problems) == 1
    return str(planned.problems[0])


def hostname(document: bytes) -> str:
    config, problems = load_config(document)
    assert problems == ()
    return config.names.hostname


@pytest.mark.parametrize("empty", [b"", b"\n \n", b"#cloud-config", b"#cloud-config\n---\n"])
def test_an_empty_document_changes_nothing(empty: bytes) -> None:
    planned = plan(empty)
    assert planned.changes == ()
    assert planned.problems == ()


def test_an_unknown_format_is_rejected() -> None:
    assert refusal(b"hostname: a\n").startswith(
        'line 1: error: unknown format: the first line is not "#cloud-config"'
    )


@pytest.mark.parametrize(
    "header", [b"#cloud-config for web-1", b"#Cloud-Config", b"#cloud-config #"]
)
def test_other_text_on_the_first_line_is_a_warning(header: bytes) -> None:
    config, problems = load_config(header + b"\nhostname: web-1\n")
    assert config.names.hostname == "web-1"
    assert [str(problem) for problem in problems] == [
        'line 1: warning: the first line should be "#cloud-config" and nothing else'
    ]


def test_windows_line_endings_a_byte_order_mark_and_gzip_are_accepted() -> None:
    assert hostname(b"#cloud-config\r\nhostname: web-1\r\n") == "web-1"
    assert hostname(b"\xef\xbb\xbf#cloud-config\nhostname: web-1\n") == "web-1"
    assert hostname(gzip.compress(HEAD + b"hostname: web-1\n")) == "web-1"


def test_values_keep_their_text() -> None:
    assert hostname(HEAD + b"hostname: 0123\n") == "0123"
    assert hostname(HEAD + b"hostname: yes\n") == "yes"
    assert hostname(HEAD + b"hostname: ~\n") == ""
    assert hostname(HEAD + b'hostname: "null"\n') == "null"


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        (b"users:\n\t- name: a\n", "line 3: error: YAML: a tab indents this line; use spaces"),
        (b"hostname: [a\n", "line 3: error: YAML: "),
        (b"hostname: a\0b\n", "line 2: error: the character U+0000"),
        (b"x: 1\nhostname: \xff\n", "line 3: error: this is not UTF-8 text"),
        (b'hostname: "\\ud800"\n', "line 2: error: "),
        (b"a: &a [*a]\n", "line 2: error: this alias refers to a value that contains it"),
        (b"a: *b\n", "line 2: error: undefined alias; quote values"),
        (b"a: @b\n", "line 2: error: YAML: found character that cannot start any token; quote"),
        (b"a: b: c\n", "line 2: error: YAML: mapping values are not allowed in this context; che"),
        (b"a: !!python/object/apply:os.system [id]\n", "line 2: error: the tag"),
        (b"a: !x b\n", "line 2: error: the tag !x is not supported"),
        (b"{[a]: b}\n", "line 2: error: a key must be a string"),
        (
            b"hostname: {{ name }}\n",
            "line 2: error: a key must be a string; for {{ … }} the first",
        ),
        (b"a: 1\n---\nb: 1\n", "line 3: error: only one YAML document"),
        (b"a: !!binary '*'\n", "line 2: error: !!binary"),
        (b"<<: x\n", 'line 2: error: "<<" must be followed by a mapping'),
        (b"- a\n", "line 2: error: a cloud-config must be a mapping"),
    ],
)
def test_an_invalid_document_is_rejected_with_its_line(body: bytes, complaint: str) -> None:
    assert refusal(HEAD + body).startswith(complaint)


def test_the_last_of_two_equal_keys_applies_but_lists_are_joined() -> None:
    """As with cloud-init, and with coreos-cloudinit."""
    files = b"write_files: [{path: /a}]\nwrite-files: [{path: /b}]\n"
    users = b"users: [a]\nusers: [b]\n"
    config, problems = load_config(HEAD + b"hostname: a\nhostname: b\n" + files + users)
    assert config.names.hostname == "b"
    assert [file.path for file in config.write_files] == ["/a", "/b"]
    assert [user.name for user in config.users] == ["b"]
    assert [str(problem) for problem in problems] == [
        'line 3: warning: duplicate key "hostname" (first used on line 2): the last one applies',
        'line 5: warning: duplicate key "write_files" (first used on line 4): both apply',
        'line 7: warning: duplicate key "users" (first used on line 6): the last one applies',
    ]


def test_two_coreos_sections_both_apply() -> None:
    first = b"coreos:\n  units: [{name: a.service}]\n  update: {group: a}\n"
    second = b"coreos:\n  units: [{name: b.service}]\n  update: {group: b}\n"
    config, _ = load_config(HEAD + first + second)
    assert [unit.name for unit in config.units] == ["a.service", "b.service"]
    assert config.update == (("GROUP", "b"),)


def test_a_duplicate_key_rejects_a_butane_config() -> None:
    planned = plan(b"variant: flatcar\nversion: 1.1.0\nstorage: {}\nstorage: {}\n")
    assert planned.refused
    assert 'duplicate key "storage" (first used on line 3)' in str(planned.problems[0])


def test_a_duplicate_key_rejects_an_ignition_config() -> None:
    planned = plan(b'{"ignition": {"version": "3.4.0"}, "storage": {},\n "storage": {}}')
    assert planned.refused
    assert 'duplicate key "storage" (first used on line 1)' in str(planned.problems[0])


@pytest.mark.parametrize("opening", [b"[", b"{", b"- ", b"? ", b"[{a: "])
def test_deep_nesting_is_rejected(opening: bytes) -> None:
    assert "nested deeper than 32 levels" in refusal(HEAD + opening * (1_000_000 // len(opening)))


def test_a_yaml_bomb_is_rejected() -> None:
    lines = [b"a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [
        b"a%d: &a%d [%s]" % (n, n, b", ".join([b"*a%d" % (n - 1)] * 10)) for n in range(1, 30)
    ]
    assert "including what aliases repeat" in refusal(HEAD + b"\n".join(lines))


def test_a_long_string_repeated_by_aliases_is_rejected() -> None:
    files = b", ".join([b"{path: /srv/a, content: *a}"] * 1000)
    document = HEAD + b"x: &a %s\nwrite_files: [%s]\n" % (b"a" * 1_000_000, files)
    assert "including what aliases repeat" in refusal(document)


def test_a_document_that_is_too_large_is_rejected() -> None:
    large = HEAD + b"#" * MAX_BYTES
    assert "larger than 2048 KiB" in refusal(large)
    assert "larger than 2048 KiB" in refusal(gzip.compress(bytes(50_000_000)))


@pytest.mark.parametrize("damage", [slice(0, 12), slice(0, -9)])
def test_damaged_gzip_is_rejected(damage: slice) -> None:
    assert "gzip" in refusal(gzip.compress(HEAD + b"hostname: web-1\n" * 9)[damage])


def test_explicit_keys_override_merge_keys() -> None:
    common = b"x: &x {permissions: '0600', owner: core}\n"
    files = b"write_files:\n- {<<: *x, path: /srv/a, owner: root}\n"
    config, _ = load_config(HEAD + common + files)
    assert (config.write_files[0].mode, config.write_files[0].owner) == (0o600, "root:0")


def test_every_value_has_its_line_and_column() -> None:
    root = load("a:\n  - b\n  - c\n")
    assert isinstance(root, Table)
    items = root.entries[0][1]
    assert isinstance(items, Items)
    assert [(item.line, item.column) for item in items.items] == [(2, 5), (3, 5)]


def test_a_yaml_error_has_its_line_and_column() -> None:
    with pytest.raises(Refused) as refused:
        load("a: 1\n  b: 2\n")
    assert (refused.value.problem.line, refused.value.problem.column) == (2, 4)


def test_control_characters_are_replaced_for_the_console() -> None:
    assert printable("a\x1b[2Jb\nc") == "a\ufffd[2Jb\ufffdc"
    assert len(printable("x" * 1000)) == 60


@pytest.mark.parametrize(
    "body",
    [
        b"hostname: ~\n",
        b"a: [" * 9999,
        b"a: \t@\n",
        b"? a\n",
        b'a: "\\UFFFFFFFF"\n',
        b"a: b: c",
    ],
)
def test_the_result_is_the_same_without_libyaml(
    body: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    import yaml

    with_libyaml = plan(HEAD + body)
    monkeypatch.delattr(yaml, "CSafeLoader", raising=False)
    without = plan(HEAD + body)
    assert (without.refused, without.changes) == (with_libyaml.refused, with_libyaml.changes)


def test_pyyaml_compiles_its_slowest_pattern_only_if_it_needs_it():
    program = """
import re
from proa.machine.cloudconfig.document.pyyaml import yaml
assert re.compile.__module__ == "re"
assert not isinstance(yaml.reader.Reader.NON_PRINTABLE, re.Pattern)
assert yaml.safe_load("a: ä") == {"a": "ä"}
yaml.safe_load("a: \\0")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "ReaderError: unacceptable character" in done.stderr
