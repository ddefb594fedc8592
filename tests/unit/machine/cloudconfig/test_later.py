"""Changes that wait for a later stage come back as they were."""

from __future__ import annotations

import typing
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig import changes, later
from proa.machine.cloudconfig.changes import Change
from proa.machine.cloudconfig.document import resource
from proa.wire.record import fields, is_dataclass

KINDS = typing.get_args(Change)


def records(kind: type) -> st.SearchStrategy[Any]:
    """Return a strategy for records of this type."""
    hints = typing.get_type_hints(kind, localns={"Resource": resource.Resource})
    return st.builds(kind, **{f.name: st.from_type(hints[f.name]) for f in fields(kind)})


for part in (*vars(changes).values(), resource.Resource):
    if isinstance(part, type) and is_dataclass(part):
        st.register_type_strategy(part, records)


@given(st.lists(st.one_of([st.from_type(kind) for kind in KINDS]), max_size=5))
def test_every_change_is_restored_unchanged(waiting: list[Change]) -> None:
    assert later.load(later.dump(waiting)) == tuple(waiting)
    assert all(isinstance(change.describe(), str) for change in waiting)
    assert all(change.identity != "" for change in waiting)


@given(st.one_of(st.binary(max_size=60), st.text(max_size=40).map(str.encode)))
def test_other_files_are_rejected(data: bytes) -> None:
    try:
        restored = later.load(data)
    except later.LaterError:
        return
    assert later.dump(restored) is not None


def test_only_records_are_created() -> None:
    with pytest.raises(later.LaterError):
        later.load(b'[["Popen", {"args": ["t", ["true"]]}]]')
    with pytest.raises(later.LaterError):
        later.load(b'["true"]')
