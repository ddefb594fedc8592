"""Recovery keys look like systemd's, and survive being typed or saved by people."""

from __future__ import annotations

import re

import pytest

from proa.wire import recovery


def test_a_new_key_has_eight_groups_of_eight_letters():
    assert re.fullmatch(r"([cbdefghijklnrtuv]{8}-){7}[cbdefghijklnrtuv]{8}", recovery.new())
    assert recovery.new() != recovery.new()


def test_case_dashes_and_spaces_do_not_matter():
    key = recovery.new()
    for typed in (
        key,
        key.upper(),
        key.replace("-", ""),
        key.replace("-", " "),
        f"\ufeff{key}\r\n",
    ):
        assert recovery.parse(typed) == key


@pytest.mark.parametrize("text", ["", "secret", "c" * 63, "c" * 65, "a" * 64])
def test_other_text_is_no_key(text):
    assert recovery.parse(text) is None
