"""One row is enough to read, check, suggest and document a key."""

from __future__ import annotations

from proa.machine.cloudconfig.document.parse import Table, Text, load
from proa.machine.cloudconfig.document.reader import Problems, Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section
from proa.machine.cloudconfig.document.types import FLAG, list_of, number
from support.key_tables import table


class Keys(Section):
    tries = Key(number(1, 9), 3, "attempts", old=("retries",))
    locks = Key(list_of(FLAG), (), "locks", strict=True)
    cron = Ignored("use a timer")


def read(node):
    problems = Problems()
    keys = Keys(Value(problems, node, "a"))
    return keys.tries, [str(problem) for problem in problems.sorted_problems()]


def test_an_old_name_works_unless_the_new_one_is_there():
    assert read(load("retries: 5")) == (5, [])
    assert read(load("tries: 4\nretries: 5")) == read(load("retries: 5\ntries: 4")) == (4, [])


def test_only_a_strict_row_turns_a_mistake_into_an_error():
    assert read(load("tries: 0\nlocks: [x]\ncron: x\ntrie: 5")) == (
        3,
        [
            'line 1: warning: a.tries "0" is not a number from 1 to 9; ignored',
            "line 2: error: a.locks[0] must be true or false",
            "line 3: warning: a.cron is ignored: use a timer",
            'line 4: warning: a.trie is not a known key; ignored; did you mean "tries"?',
        ],
    )


def test_a_translated_node_is_reported_under_the_key_of_its_author():
    _, (problem,) = read(Table(((Text("tries", 0, 0), Text("x", 7, 1, key="b[0].count")),), 0, 0))
    assert problem.startswith("line 7: ")
    assert ': b[0].count "x"' in problem


def test_the_reference_has_a_line_for_each_row():
    assert table(Keys).splitlines()[2:] == [
        "| `tries`, `retries` | number | `3` | attempts |",
        "| `locks` | list |  | locks (**strict**) |",
        "",
        "Ignored: `cron`.",
    ]
