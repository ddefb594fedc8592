"""A subset of ``dataclasses`` for programs that run at every boot.

The standard library compiles the methods of each class when a module is imported, and imports
``inspect``. For the hundred classes of cloud-config that takes 190 million instructions of an
unchanged boot, 3 % of it. Here all classes share their methods (docs/decisions/0011-records.md).

Names and behaviour are those of the standard library, and type checkers treat these classes as
dataclasses (PEP 681). The functions of both modules accept both kinds of classes. Ordering and
``InitVar`` are missing, and only type checkers enforce ``KW_ONLY``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import attrgetter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast, dataclass_transform, overload

MISSING: Any = object()


class FrozenError(AttributeError):
    """An attempt to change a frozen record."""


class Field:
    """A field of a record. Without a default, ``default`` is :data:`MISSING`."""

    __slots__ = ("compare", "default", "default_factory", "name", "repr")

    def __init__(
        self, default: Any, default_factory: Any, repr: bool = True, compare: bool = True
    ) -> None:
        self.name = ""
        self.default = default
        self.default_factory = default_factory
        self.repr = repr
        self.compare = compare


def field(
    *,
    default: Any = MISSING,
    default_factory: Any = MISSING,
    repr: bool = True,
    compare: bool = True,
) -> Any:
    """Describe a field."""
    return Field(default, default_factory, repr, compare)


@overload
@dataclass_transform(field_specifiers=(field,))
def dataclass[T](cls: type[T], /) -> type[T]: ...
@overload
@dataclass_transform(field_specifiers=(field,))
def dataclass[T](*, frozen: bool = False, slots: bool = False) -> Callable[[type[T]], type[T]]: ...
@dataclass_transform(field_specifiers=(field,))
def dataclass(cls: Any = None, /, *, frozen: bool = False, slots: bool = False) -> Any:
    """Turn a class into a record whose fields are its annotated names."""
    if cls is not None:
        return _convert(cls, frozen, slots)
    return lambda kind: _convert(kind, frozen, slots)


def _convert(cls: type, frozen: bool, slots: bool) -> type:
    all_fields: dict[str, Field] = {}
    for base in reversed(cls.__mro__[1:]):
        all_fields.update(getattr(base, "__record__", {}))
    annotations = cls.__annotations__
    for name, kind in annotations.items():
        if not str(kind).startswith(("ClassVar", "typing.ClassVar", "KW_ONLY")):
            all_fields[name] = _field(cls, name)
    compared = [name for name, item in all_fields.items() if item.compare]
    methods: dict[str, Any] = {
        "__record__": all_fields,
        "__compared__": staticmethod(attrgetter(*compared) if compared else lambda _: ()),
        "__dataclass_fields__": _StandardFields(),
        "__dataclass_params__": SimpleNamespace(repr=True, frozen=frozen),  # pprint reads it
        "__match_args__": tuple(all_fields),
        "__init__": _init,
        "__repr__": _repr,
        "__eq__": _eq,
        "__hash__": _hash if frozen else None,
    }
    if frozen:
        methods |= {"__setattr__": _reject_change, "__delattr__": _reject_change}
    defined = cls.__dict__
    methods = {name: method for name, method in methods.items() if name not in defined
               or (name == "__hash__" and defined[name] is None)}  # fmt: skip
    if slots:
        rest = {n: v for n, v in defined.items() if n not in all_fields and n not in _NOT_COPIED}
        return type(cls)(
            cls.__name__, cls.__bases__, {**rest, **methods, "__slots__": (*annotations,)}
        )
    for name, method in methods.items():
        setattr(cls, name, method)
    return cls


_NOT_COPIED = ("__dict__", "__weakref__")


def _field(cls: type, name: str) -> Field:
    value = cls.__dict__.get(name, MISSING)
    result = value if isinstance(value, Field) else Field(value, MISSING)
    result.name = name
    if isinstance(result.default, list | dict | set):
        raise TypeError(f"{cls.__name__}.{name}: mutable default; use default_factory")
    if value is result:  # leave the class as if the default had been assigned directly
        if result.default is MISSING:
            delattr(cls, name)
        else:
            setattr(cls, name, result.default)
    return result


class _StandardFields:
    """Describes a record class to the standard library, when that first asks."""

    def __get__(self, _instance: object, owner: Any) -> Any:
        import dataclasses

        described = []
        for name, item in owner.__record__.items():
            options = {"repr": item.repr, "compare": item.compare}
            if item.default is not MISSING:
                options["default"] = item.default
            if item.default_factory is not MISSING:
                options["default_factory"] = item.default_factory
            described.append((name, Any, dataclasses.field(**options)))
        twin = dataclasses.make_dataclass(owner.__name__, described, init=False)
        owner.__dataclass_fields__ = {item.name: item for item in dataclasses.fields(twin)}
        return owner.__dataclass_fields__


# The methods that all records share.


def _init(self: Any, *values: Any, **named: Any) -> None:
    record_fields: Mapping[str, Field] = self.__record__
    if len(values) > len(record_fields):
        raise TypeError(
            f"{type(self).__name__} has {len(record_fields)} fields, but got {len(values)} values"
        )
    set_field = object.__setattr__
    positional = iter(values)
    for name, item in record_fields.items():
        value = next(positional, MISSING)
        if value is MISSING:
            value = named.pop(name, MISSING)
        elif name in named:
            raise TypeError(f"{type(self).__name__}: two values for {name}")
        if value is MISSING:
            value = item.default if item.default_factory is MISSING else item.default_factory()
        if value is MISSING:
            raise TypeError(f"{type(self).__name__}: no value for {name}")
        set_field(self, name, value)
    if named:
        raise TypeError(f"{type(self).__name__} has no field {next(iter(named))}")


def _repr(self: Any) -> str:
    values = (f"{n}={getattr(self, n)!r}" for n, item in self.__record__.items() if item.repr)
    return f"{type(self).__qualname__}({', '.join(values)})"


def _eq(self: Any, other: Any) -> Any:
    if other.__class__ is not self.__class__:
        return NotImplemented
    return self is other or self.__compared__(self) == self.__compared__(other)


def _hash(self: Any) -> int:
    return hash(self.__compared__(self))


def _reject_change(self: Any, name: str, _value: object = None) -> None:
    raise FrozenError(f"{type(self).__name__}.{name} cannot be changed")


# Functions for records.


def is_dataclass(obj: object) -> bool:
    """Return whether this is a record or a dataclass, or an instance of one."""
    return hasattr(obj, "__record__") or hasattr(obj, "__dataclass_fields__")


def fields(obj: Any) -> tuple[Field, ...]:
    """Return the fields of a record or record class, in order."""
    if hasattr(obj, "__record__"):
        return tuple(obj.__record__.values())
    import dataclasses

    return cast("tuple[Field, ...]", dataclasses.fields(obj))


if TYPE_CHECKING:
    from dataclasses import replace as replace  # mypy then checks the changed fields
else:

    def replace(obj, /, **changes):
        """Return a copy of a record with some fields changed."""
        values = {item.name: getattr(obj, item.name) for item in fields(obj)}
        return type(obj)(**(values | changes))


def asdict(obj: Any) -> dict[str, Any]:
    """Return a record, and the records in it, as dictionaries."""
    return {item.name: _plain(getattr(obj, item.name)) for item in fields(obj)}


def _plain(value: Any) -> Any:
    if is_dataclass(value):
        return asdict(value)
    if isinstance(value, list | tuple):
        return type(value)(_plain(item) for item in value)
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    return value
