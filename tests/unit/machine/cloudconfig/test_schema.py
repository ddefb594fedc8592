"""The JSON schema has exactly the keys that Proa reads."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from proa.cli import main as cli
from proa.machine.cloudconfig import schema
from proa.machine.cloudconfig.changes import WriteFile
from proa.machine.cloudconfig.config import read
from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text
from proa.machine.cloudconfig.document.values import clean_path
from support import effort
from support.cloudconfig import plan
from support.key_tables import SECTIONS

DOCS = Path(__file__).parents[4] / "docs"
SCHEMA = json.loads((DOCS / "cloud-config.schema.json").read_text())
KNOWN = {path: tuple(section.rows) for path, section in SECTIONS.items() if section.rows}


def validator():
    import jsonschema  # this takes seconds, and only one of pytest's workers needs it

    return jsonschema.Draft7Validator(SCHEMA)


def schema_errors(document: str) -> list[str]:
    return [error.message for error in validator().iter_errors(yaml.safe_load(document))]


def test_the_schema_in_the_docs_is_up_to_date() -> None:
    documented = (DOCS / "cloud-config.schema.json").read_text()
    assert documented == schema.text(), (
        "regenerate it: ./proa config schema > docs/cloud-config.schema.json"
    )


def test_the_command_prints_a_valid_schema(capsys: pytest.CaptureFixture[str]) -> None:
    validator().check_schema(SCHEMA)
    assert cli.main(["config", "schema"]) == 0
    assert json.loads(capsys.readouterr().out) == SCHEMA


def _document(path: str, key: str) -> Node:
    """Return a document with only this key at this path."""
    node: Node = Table(((Text(key, 1, 1), Text("x", 1, 1)),), 1, 1)
    for part in reversed(re.findall(r"[^.\[\]]+|\[\]", path)):
        parent = Table(((Text(part, 1, 1), node),), 1, 1)
        node = Items((node,), 1, 1) if part == "[]" else parent
    return node


@pytest.mark.parametrize(("path", "key"), [(path, key) for path in KNOWN for key in KNOWN[path]])
def test_every_key_of_the_schema_is_known(path: str, key: str) -> None:
    _, problems = read(_document(path, key))
    assert not [problem for problem in problems if "is not a known key" in problem.message]


SCALARS = st.one_of(st.text(max_size=20), st.integers(), st.booleans(), st.none())
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3)
    ),
    max_leaves=5,
)


@settings(max_examples=effort.cases(300), deadline=None)
@given(st.data())
def test_any_value_of_any_key_is_accepted_or_reported(data: st.DataObject) -> None:
    path = data.draw(st.sampled_from(sorted(KNOWN)))
    # Without the required keys, the others are not read.
    valid = {
        "name": "a.service",
        "path": "/a",
        "mode": "halt",
        "url": "http://a",
        "uri": "http://a",
    }
    value: Any = {key: text for key, text in valid.items() if key in KNOWN[path]}
    value |= {
        key: data.draw(VALUES)
        for key in data.draw(st.lists(st.sampled_from(KNOWN[path]), min_size=1, max_size=4))
    }
    for part in reversed(re.findall(r"[^.\[\]]+|\[\]", path)):
        value = [value] if part == "[]" else {part: value}
    planned = plan(f"#cloud-config\n{json.dumps(value)}\n".encode())
    assert all(str(problem).isprintable() for problem in planned.problems)
    for change in planned.changes:
        assert change.describe().isprintable()
        if isinstance(change, WriteFile):
            assert clean_path(change.path) == change.path


def _properties(node: Any) -> set[str]:
    """Return the names of all keys in a schema, including nested ones."""
    if isinstance(node, list):
        return {name for item in node for name in _properties(item)}
    if not isinstance(node, dict):
        return set()
    names = set(node.get("properties", {}))
    return names.union(*(_properties(value) for value in node.values()))


def test_the_schema_has_every_known_key() -> None:
    assert {key for keys in KNOWN.values() for key in keys} == _properties(SCHEMA)
    coreos = SCHEMA["properties"]["coreos"]["properties"]
    assert list(coreos["etcd"]["properties"]) == list(KNOWN["coreos.etcd"])
    assert list(coreos["etcd2"]["properties"]) == list(KNOWN["coreos.etcd2"])


def test_every_key_has_a_type_and_a_description() -> None:
    for path, section in SECTIONS.items():
        for name, row in section.rows.items():
            assert row.type.forms and row.help, f"{path}.{name}"


@pytest.mark.parametrize(
    "guide",
    ["guides/cloud-config.md", "reference/cloud-config-keys.md", "reference/proa-section.md"],
)
def test_the_examples_of_the_guides_match_the_schema(guide: str) -> None:
    examples = re.findall(
        r"```yaml\n(#cloud-config\n.*?)```", (DOCS / guide).read_text(), re.DOTALL
    )
    assert examples
    assert [schema_errors(example) for example in examples] == [[]] * len(examples)


@pytest.mark.parametrize(
    "document",
    [
        "hostnam: a",
        "coreos: {etcd2: {nam: a}}",
        "write_files: {path: /a}",
        "coreos: {units: [{name: a.service, enable: maybe}]}",
        "proa: {containers: [{name: web, image: a, env: [A]}]}",
    ],
)
def test_invalid_documents_do_not_match_the_schema(document: str) -> None:
    assert schema_errors(document)


@pytest.mark.parametrize(
    "document",
    [
        "groups: [a, {b: [core]}]",
        "groups: {a: [core], b: []}",
        "groups: a, b",
        "chpasswd: {list: [a:b]}",
        "users: {a: {gecos: x}}",
        "users: [default, bob]",
        "users: [{name: a, groups: {b: }}]",
        "user: bob",
        "user: {name: bob, lock_passwd: 'False'}",
        "merge_how: list(append)",
        "vendor_data: {enabled: false}",
        "coreos: {etcd: {cluster-active-size: 3}}",
        "ssh_import_id: gh:a",
    ],
)
def test_all_forms_of_cloud_init_match_the_schema(document: str) -> None:
    assert schema_errors(document) == []
    assert not plan(f"#cloud-config\n{document}\n".encode()).refused


def test_the_schema_accepts_the_same_spellings_as_proa() -> None:
    assert (
        schema_errors("ssh-authorized-keys: []\nwrite-files: [{path: /a, permissions: 0644}]") == []
    )
    assert (
        schema_errors(
            "users: [{name: 7, groups: 'a, b'}, {name: a, groups: [a], no-create-home: yes}]"
        )
        == []
    )
    assert (
        schema_errors("hostname:\nusers:\ncoreos: {update: {reboot-strategy: off}, units: }") == []
    )
    assert (
        schema_errors("proa: {containers: [{name: web, image: a, env: {A: 1}, command: a b}]}")
        == []
    )
