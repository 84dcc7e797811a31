"""Hand-written schemas of the routes in `legacy.py`."""

from __future__ import annotations

from typing import Any

from kvstore import units

Schema = dict[str, Any]

_TEXT: Schema = {"type": "string"}
_BYTES: Schema = {"type": "string", "format": "binary"}
_COUNT: Schema = {"type": "integer", "minimum": 0}
_NUMBER: Schema = {"type": "integer"}
_BOUND: Schema = {"type": ["integer", "null"]}
_FLAG: Schema = {"type": "boolean"}
_DURATION: Schema = {
    "type": ["string", "number"],
    "pattern": f"^{units.DURATION.pattern}$",
    "description": "Like 750ms, 30s or 1m; a number is seconds.",
}
_STEP: Schema = {"type": "string", "enum": ["plan", "take", "settle", "open"]}
_TEXT_OR_NULL: Schema = {"type": ["string", "null"]}
_NODE_TEXTS = ("directory", "peer", "client", "host", "zone", "release")
_ANY_OBJECT: Schema = {"type": "object"}


def _object(required: str = "", **properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": required.split()}


def _list(of: Schema) -> Schema:
    return {"type": "array", "items": of}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def legacy_schemas() -> dict[str, Schema]:
    return {}
