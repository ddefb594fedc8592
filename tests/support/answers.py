"""Print what the package ``proa`` in PYTHONPATH allows at each place of the API's answers, as JSON.

This also runs with the code of released commits.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from unittest import mock

from proa.server.web import api


def places() -> dict[str, list[dict]]:
    """Return the possible schemas of each place, such as ``GET /machines: .machines[].stage``."""
    document = api.create(mock.MagicMock(public_url="")).openapi()

    def walk(schema: dict, place: str) -> Iterator[tuple[str, dict]]:
        if "$ref" in schema:
            schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
        for choice in schema.get("anyOf", ()):
            yield from walk(choice, place)
        if "type" in schema:
            yield place, {key: schema[key] for key in ("type", "enum", "title") if key in schema}
        parts = {f".{name}": part for name, part in schema.get("properties", {}).items()}
        parts["[]"] = schema.get("items")
        parts["[key]"] = schema.get("propertyNames")
        parts["[value]"] = schema.get("additionalProperties")
        for suffix, part in parts.items():
            if isinstance(part, dict):
                yield from walk(part, place + suffix)

    by_place: dict[str, list[dict]] = {}
    for path, methods in document["paths"].items():
        for method, route in methods.items():
            content = route["responses"]["200"]["content"].get("application/json", {})
            for place, schema in walk(content.get("schema", {}), f"{method.upper()} {path}: "):
                by_place.setdefault(place, []).append(schema)
    return by_place


if __name__ == "__main__":
    print(json.dumps(places()))
