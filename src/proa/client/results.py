"""Read the results of operations, including those of a later server."""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable
from typing import Any

import pydantic
from pydantic_core import SchemaValidator, core_schema

from proa.wire.text import printable


class UnknownValue(str):
    """Stands for a member that an enumeration gets in a later release. It equals no known one."""

    __slots__ = ()

    @property
    def value(self) -> str:
        return str(self)


def read(operation: Callable[..., Any], content: bytes) -> Any:
    """Return the result in the JSON of an answer, or raise :class:`pydantic.ValidationError`."""
    return _validator(operation).validate_json(content)


@functools.cache
def _validator(operation: Callable[..., Any]) -> SchemaValidator:
    strict = pydantic.TypeAdapter(typing.get_type_hints(operation)["return"]).core_schema
    return SchemaValidator(_with_open_enumerations(strict))


def _with_open_enumerations(schema: Any) -> Any:
    """Return a copy of a part of Pydantic's schema in which enumerations accept any string."""
    if isinstance(schema, list):
        return list(map(_with_open_enumerations, schema))
    if not isinstance(schema, dict):
        return schema
    if schema.get("type") != "enum":
        return {key: _with_open_enumerations(part) for key, part in schema.items()}
    members = {member.value: member for member in schema["members"]}
    return core_schema.no_info_after_validator_function(
        lambda text: members[text] if text in members else UnknownValue(printable(text)),
        core_schema.str_schema(),
        ref=schema.get("ref"),
    )
