"""The examples in docs/reference/cloud-config-examples.md make the changes that the page lists."""

from __future__ import annotations

import pytest

from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.plan import Inputs, Plan, plan_for
from proa.machine.cloudconfig.sources import nocloud
from support.guide import Example, examples

EXAMPLES = examples()


def plan_example(example: Example) -> tuple[Plan, list[Problem]]:
    """Return the plan of a machine with this example on a NoCloud disk."""
    problems: list[Problem] = []
    files = {name: text.encode() for name, text in example.files.items()}
    source = nocloud.read("the guide", files.get, problems)
    return plan_for(Inputs(source.user_data, metadata=source.metadata)), problems


def test_the_page_has_ten_examples() -> None:
    assert [example.number for example in EXAMPLES] == list(range(1, 11))
    assert all(example.changes and example.commands for example in EXAMPLES)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: str(example.number))
def test_an_example_makes_the_changes_that_the_page_lists(example: Example) -> None:
    plan, problems = plan_example(example)
    assert [str(problem) for problem in (*problems, *plan.problems)] == []
    assert not plan.refused
    assert tuple(change.describe() for change in plan.changes) == example.changes
