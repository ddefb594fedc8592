"""Examples with all options of each format become exactly the recorded files.

A change in ``data/network/*.files`` changes the behaviour of machines. Check it, then regenerate
the files with ``PYTHONPATH=src:tests python -m support.network_examples``.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import cast

import pytest

from proa.machine.cloudconfig.network.forms import Form
from support.network_examples import REFERENCE, examples, files_of, reference
from support.networks import network_of


@pytest.mark.parametrize("example", examples(), ids=lambda path: path.name)
def test_examples_become_the_recorded_files(example: Path) -> None:
    assert files_of(example) == example.with_suffix(".files").read_text()


def test_the_reference_lists_the_keys_of_the_tables() -> None:
    assert "| `lacp-rate` | `slow`, `fast` |" in reference()
    assert REFERENCE.read_text() == reference()


def documented() -> list[tuple[Form, str]]:
    """Return the reference's examples: code blocks that name their format after the language."""
    blocks = re.findall(r"(?ms)^```[a-z]+ (\S+)\n(.*?)^```$", REFERENCE.read_text())
    return [(cast(Form, name), content) for name, content in blocks]


@pytest.mark.parametrize(("form", "text"), documented())
def test_examples_in_the_docs_have_no_problems(form: Form, text: str) -> None:
    assert network_of(form, text)


def test_the_docs_have_an_example_of_each_format() -> None:
    assert {form for form, _ in documented()} == {"v1", "v2", "eni", "openstack", "vmware"}
