"""Records behave like the standard library's dataclasses, and boots import nothing slow."""

from __future__ import annotations

import dataclasses
import pprint
import subprocess
import sys
from typing import ClassVar

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.wire import record


@record.dataclass(frozen=True)
class Record:
    kind: ClassVar[str] = "class variable"
    name: str
    size: int = 0
    secret: str = record.field(default="", repr=False)
    parts: tuple[str, ...] = record.field(default_factory=tuple)
    place: int = record.field(default=0, compare=False)


@dataclasses.dataclass(frozen=True)
class Dataclass:
    kind: ClassVar[str] = "class variable"
    name: str
    size: int = 0
    secret: str = dataclasses.field(default="", repr=False)
    parts: tuple[str, ...] = dataclasses.field(default_factory=tuple)
    place: int = dataclasses.field(default=0, compare=False)


@record.dataclass(frozen=True, slots=True)
class Small:
    name: str
    size: int = 1


@record.dataclass
class Mutable:
    items: list[int] = record.field(default_factory=list)


VALUES = st.fixed_dictionaries(
    {"name": st.text()},
    optional={
        "size": st.integers(),
        "secret": st.text(),
        "parts": st.tuples(st.text()),
        "place": st.integers(),
    },
)


@given(VALUES, VALUES)
def test_records_compare_hash_print_and_copy_like_dataclasses(
    first: dict[str, object], second: dict[str, object]
) -> None:
    ours, theirs = Record(**first), Dataclass(**first)  # type: ignore[arg-type]
    assert repr(ours) == repr(theirs).replace("Dataclass", "Record")
    assert pprint.pformat(ours, width=1) == repr(ours)
    assert (ours == Record(**second)) == (theirs == Dataclass(**second))  # type: ignore[arg-type]
    assert record.asdict(ours) == dataclasses.asdict(theirs)
    assert record.asdict(record.replace(ours, **second)) == dataclasses.asdict(
        dataclasses.replace(theirs, **second)  # type: ignore[arg-type]
    )
    if ours == Record(**second):  # type: ignore[arg-type]
        assert hash(ours) == hash(Record(**second))  # type: ignore[arg-type]


@given(VALUES, VALUES)
def test_the_functions_of_both_modules_accept_both_kinds(first, second):
    for kind, other in ((Record, Dataclass), (Dataclass, Record)):
        nested = kind(**(first | {"parts": (other(**second),)}))
        assert record.asdict(nested) == dataclasses.asdict(nested)
        assert record.replace(nested, **second) == dataclasses.replace(nested, **second)


def test_only_frozen_records_are_immutable() -> None:
    for frozen in (Record("a"), Small("a")):
        with pytest.raises(AttributeError):
            frozen.name = "b"  # type: ignore[misc]
        with pytest.raises(AttributeError):
            del frozen.name
    first, second = Mutable(), Mutable()
    first.items.append(1)
    assert second.items == []
    first.items = [2]
    assert first == Mutable([2])
    with pytest.raises(TypeError):
        hash(first)


def test_a_record_with_slots_has_no_dictionary() -> None:
    assert not hasattr(Small("a"), "__dict__")
    assert Small("a") == Small("a", 1)


@pytest.mark.parametrize(
    ("values", "named"),
    [((), {}), (("a",), {"name": "b"}), (("a",), {"other": 1}), (range(9), {})],
)
def test_wrong_arguments_raise(values: tuple[object, ...], named: dict[str, object]) -> None:
    for kind in (Record, Dataclass):
        with pytest.raises(TypeError):
            kind(*values, **named)  # type: ignore[arg-type]


def test_records_match_patterns_by_position_and_by_name() -> None:
    match Record("a", 3):
        case Record(name, size=3):
            assert name == "a"
        case _:
            raise AssertionError
    assert [f.name for f in record.fields(Record)] == [
        f.name for f in dataclasses.fields(Dataclass)
    ]


def test_a_mutable_default_is_rejected() -> None:
    with pytest.raises(TypeError, match="default_factory"):

        @record.dataclass
        class Shared:
            items: list[int] = []  # noqa: RUF012 (what the test is about)


def loaded(program: str) -> set[str]:
    """Return the modules that a program imports, without those that Python starts with."""
    code = f"import sys; before = set(sys.modules); {program}; print(*set(sys.modules) - before)"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    return set(result.stdout.split())


# Each would add 1 to 20 ms and 0.1 to 1.5 MB to every boot.
SLOW = {"dataclasses", "inspect", "pkgutil", "socket", "subprocess", "threading"}


def test_a_boot_imports_no_slow_module() -> None:
    modules = loaded(
        "import proa.machine.commands.cloudinit, proa.machine.cloudconfig.sources,"
        " proa.machine.cloudconfig.plan"
    )
    assert "proa.wire.record" in modules
    assert not SLOW & modules


def test_the_final_stage_imports_only_what_its_changes_need() -> None:
    modules = loaded(
        "from proa.machine.cloudconfig import boot, changes, later;"
        "from proa.machine.cloudconfig.apply import run;"
        "later.load(later.dump([changes.PrintMessage('the end')]))"
    )
    assert not SLOW & modules
    ours = {name.removeprefix("proa.machine.cloudconfig.") for name in modules}
    assert {"apply.run", "later"} <= ours
    assert not {"plan", "sources", "config", "keys.disks", "keys.system"} & ours
