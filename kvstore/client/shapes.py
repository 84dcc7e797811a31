"""Tells a `dict[K, V]` from a TypedDict, whose values look the same, by the JSON schema of their type."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec


class Shape:
    """What a type allows at one place of its JSON. A union has several alternatives."""

    def __init__(self, schemas: Iterable[Any], definitions: dict[str, Any]) -> None:
        self._definitions = definitions
        self._alternatives: list[dict[str, Any]] = []
        waiting = list(schemas)
        while waiting:
            if isinstance(each := waiting.pop(), dict) and each not in self._alternatives:
                self._alternatives.append(each)
                waiting.append(definitions.get(each.get("$ref", "").removeprefix("#/$defs/")))
                waiting += (inner for name in ("anyOf", "oneOf", "allOf") for inner in each.get(name, ()))
        objects = [each for each in self._alternatives if each.get("type") == "object"]
        self.is_mapping = bool(objects) and not any("properties" in each for each in objects)
        self.defaults = [
            msgspec.json.encode(each["default"]) for each in self._alternatives if "default" in each
        ]
        """The JSON of this field's default, if it has one."""
        self._declared = {step for each in self._alternatives for step in _declared_parts(each)}
        self._parts: dict[str | int | None, Shape] = {}

    def part(self, step: str | int) -> Shape:
        """Return the shape of a field or an item."""
        declared = step if step in self._declared else None
        if declared not in self._parts:
            schemas = (part for each in self._alternatives for part in _schemas_of(each, step))
            self._parts[declared] = Shape(schemas, self._definitions)
        return self._parts[declared]


def _declared_parts(schema: dict[str, Any]) -> dict[Any, Any]:
    return {**schema.get("properties", {}), **dict(enumerate(schema.get("prefixItems", ())))}


def _schemas_of(schema: dict[str, Any], step: str | int) -> list[Any]:
    if step in (declared := _declared_parts(schema)):
        return [declared[step]]
    patterned = schema.get("patternProperties", {}).values()
    return [schema.get("items"), schema.get("additionalProperties"), *patterned]
