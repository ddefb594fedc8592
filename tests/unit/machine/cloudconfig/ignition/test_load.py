"""JSON is parsed as strictly as in Python's json module, with the line and column of each value."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig.document import Refused
from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text
from proa.machine.cloudconfig.ignition.load import load_json


def plain(node: Node) -> Any:
    """Convert a tree to Python values, as json.loads would return them."""
    match node:
        case Table(entries):
            return {key.text: plain(value) for key, value in entries}
        case Items(items):
            return [plain(item) for item in items]
        case Text(text, plain=True):
            return json.loads(text)
        case _:
            return node.text


def refusal(text: str) -> str:
    with pytest.raises(Refused) as raised:
        load_json(text)
    problem = raised.value.problem
    return f"{problem.line}:{problem.column} {problem.message}"


# In YAML, a key and its colon have at most 1024 characters, with up to 12 for an escaped one.
keys = st.text(max_size=80)
values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(keys, inner, max_size=4),
    max_leaves=20,
)


@given(values, st.booleans(), st.sampled_from([None, 1, "\t"]))
def test_any_json_value_is_read_correctly(value: Any, ascii: bool, indent: Any) -> None:
    assert plain(load_json(json.dumps(value, ensure_ascii=ascii, indent=indent))) == value


@given(st.text(alphabet='{}[]:," \n\\u0d8e1-.trufalsn', max_size=30))
def test_accepted_text_is_valid_json(text: str) -> None:
    try:
        tree = load_json(text)
    except Refused:
        return
    assert plain(tree) == json.loads(text)


def test_escapes_and_surrogate_pairs_are_decoded() -> None:
    assert load_json(r'"a\/b \uD83D\uDE00 \u00e9 \n"') == Text("a/b \U0001f600 é \n", 1, 1)


def test_tabs_and_line_breaks_are_allowed_between_values() -> None:
    assert plain(load_json('\n{\t"a"\n:\n\t1 , "b":[ ]}\n')) == {"a": 1, "b": []}


def test_numbers_keep_their_text_and_differ_from_strings() -> None:
    assert load_json("420") == Text("420", 1, 1, plain=True)
    assert load_json('"420"') == Text("420", 1, 1)
    assert load_json('"null"') != load_json("null")


def test_every_value_has_its_line_and_column() -> None:
    tree = load_json('{"a": 1,\n  "b": ["x",\n "y"]}')
    assert isinstance(tree, Table)
    (_, first), (key, second) = tree.entries
    assert isinstance(second, Items)
    assert [(n.line, n.column) for n in (first, key, second, *second.items)] == [
        *((1, 7), (2, 3), (2, 8), (2, 9), (3, 2))
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "1:1 JSON: Expecting value"),
        ('{"a": }', "1:7 JSON: Expecting value"),
        ('{"a" 1}', "1:6 JSON: Expecting ':' delimiter"),
        ('{"a": 1\n "b": 2}', "2:2 JSON: Expecting ',' delimiter"),
        ("{a: 1}", "1:2 JSON: Expecting property name enclosed in double quotes"),
        ("[1] 2", "1:5 JSON: Extra data"),
        ("[0644]", "1:3 JSON: Expecting ',' delimiter"),
        ("[yes]", "1:2 JSON: Expecting value"),
        ("[NaN]", "1:1 JSON: NaN is not allowed"),
        ('["a\nb"]', "1:4 JSON: Invalid control character at"),
        (r'["\x41"]', "1:3 JSON: Invalid \\escape"),
        (r'["\ud83d"]', "1:5 YAML: found invalid Unicode character escape code"),
        ('// comment\n{"a": 1}', "1:1 JSON: Expecting value"),
        ("[" * 100 + "]" * 100, "1:33 nested deeper than 32 levels"),
        ("[" + "1," * 100_001 + "1]", "1:200000 too much content, including what aliases repeat"),
    ],
)
def test_invalid_json_is_rejected_with_its_position(text: str, expected: str) -> None:
    assert refusal(text) == expected


def test_endless_nesting_is_rejected() -> None:
    assert refusal("[" * 1_000_000).endswith("nested deeper than 32 levels")


def test_an_unterminated_string_is_rejected_quickly() -> None:
    assert "Unterminated string" in refusal('"' + "a\\\\" * 500_000)
