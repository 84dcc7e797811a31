"""Builds the OpenAPI 3.1 document from the routes. The schemas are derived from the types of their bodies."""

import re
from collections.abc import Iterable
from typing import Any, Final, TypedDict

import msgspec

from kvstore import units
from kvstore.base.encoding import api
from kvstore.base.http.messages import reason_of
from kvstore.ports.http.routes import ANY_USER, JOIN, PER_OPERATION, PUBLIC, Route
from kvstore.store.locks.queue import ENTRIES_MAX

type Schema = dict[str, Any]

_TEXT: Final = {"type": "string"}
_COUNT: Final = {"type": "integer", "minimum": 0}


def _matching(pattern: re.Pattern[str]) -> Schema:
    return {"type": "string", "pattern": f"^{pattern.pattern}$"}


_PARAMETERS: Final[dict[str, Schema]] = {
    "bytes": {"type": "string", "description": "Percent-encoded bytes."},
    "duration": _matching(re.compile(units.DURATION_PATTERN)),
    "integer": _COUNT,
}
_HEADERS: Final[dict[str, Schema]] = {
    **dict.fromkeys(("KV-Acked-Below", "KV-Epoch", "KV-Poll", "KV-Sequence", "KV-Since"), _COUNT),
    "Idempotency-Key": _matching(api.KEY_HEADER),
    "If-Match": {"type": "string", "pattern": r'^(\*|"[0-9]+")$'},
    "KV-Attempt": {"type": "integer", "minimum": 1, "maximum": api.INT64_MAX},
    "KV-Fill": {"type": "string", "pattern": "^1$"},
    "KV-Holder": {"type": "string", "pattern": "^1$"},
    "KV-Partial": {"type": "string", "pattern": "^1$"},
    "KV-Request-Id": _matching(api.REQUEST_ID),
    "KV-Session": _matching(api.SESSION),
    "KV-Timeout": _PARAMETERS["duration"],
    "KV-Waiters": {"type": "integer", "minimum": 0, "maximum": ENTRIES_MAX},
}
_GRANTS: Final = {
    PUBLIC: "Needs no authentication.",
    ANY_USER: "With authentication on, any user may call this.",
    JOIN: "With authentication on, needs the grant `admin` or the node's join token.",
    PER_OPERATION: "With authentication on, each operation needs its own grants.",
}


class Problem(TypedDict):
    """An error, as in RFC 9457. Further fields give the facts of the case."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    retryable: bool


def document(routes: Iterable[Route], version: str) -> bytes:
    bodies = _Bodies()
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        operation = paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, bodies)
        if route.method == "GET":
            responses = {
                status: {name: each for name, each in response.items() if name != "content"}
                for status, response in operation["responses"].items()
            }
            paths[route.path]["head"] = operation | {
                "operationId": f"{route.name}_head",
                "responses": responses,
            }
    info = {
        "title": "kvstore",
        "version": version,
        "description": "A strongly consistent, sharded key-value store.",
        "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
    }
    schemes = {
        "token": {"type": "http", "scheme": "bearer"},
        "password": {"type": "http", "scheme": "basic", "description": "The token as password."},
    }
    components = {"schemas": bodies.derive_schemas(), "securitySchemes": schemes}
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": info,
            "servers": [{"url": "/"}],
            "paths": paths,
            "components": components,
        }
    )


class _Bodies:
    """Collects the types of all bodies, because their schemas share components and are derived together."""

    def __init__(self) -> None:
        self._types: list[Any] = []
        self._schemas: list[Schema] = []

    def content(self, body: Any) -> Schema:
        """Return the OpenAPI content of a body. Its schemas are empty until `derive_schemas` has run."""
        if not isinstance(body, dict):
            body = dict.fromkeys(("application/json", "application/msgpack"), body)
        content: dict[str, Schema] = {media: {"schema": {}} for media in body}
        self._types += body.values()
        self._schemas += (each["schema"] for each in content.values())
        return content

    def derive_schemas(self) -> Schema:
        """Fill in the schemas, and return the components that they refer to."""
        derived, components = msgspec.json.schema_components(
            self._types, ref_template="#/components/schemas/{name}"
        )
        for schema, found in zip(self._schemas, derived, strict=True):
            schema |= found
        for component in components.values():
            # Answers may gain fields, and generated clients should not fail on them.
            component.pop("additionalProperties", None)
        _bound_tuples_by_length([self._schemas, components])
        return components


def _bound_tuples_by_length(part: object) -> None:
    """Remove msgspec's `"items": false` from tuples, which code generators reject. `maxItems` says the
    same."""
    if isinstance(part, dict):
        if part.get("items") is False:
            del part["items"]
        part = list(part.values())
    for each in part if isinstance(part, list) else ():
        _bound_tuples_by_length(each)


def _operation(route: Route, bodies: _Bodies) -> Schema:
    responses: dict[int, Schema] = {}
    for status, (text, body) in route.answers.items():
        responses[status] = {
            "description": text or reason_of(status),
            "headers": {"KV-Request-Id": {"schema": _TEXT}},
        }
        if body is not None:
            responses[status]["content"] = bodies.content(body)
    errors = {*route.errors, 400}
    if route.grant != PUBLIC:
        errors |= {401, 403}
    for status in sorted(errors):
        content = bodies.content({"application/problem+json": Problem})
        responses[status] = {"description": reason_of(status), "content": content}
    if any(parameter.name == "redirect" for parameter in route.parameters):
        text = "With `redirect`: the leader is at another address."
        responses[307] = {"description": text, "headers": {"Location": {"schema": _TEXT}}}
    operation = {
        "operationId": route.name,
        "summary": route.summary,
        "parameters": _parameters(route),
        "responses": {str(status): response for status, response in responses.items()},
        "security": [] if route.grant == PUBLIC else [{"token": []}, {"password": []}, {}],
        "description": _GRANTS.get(route.grant, f"With authentication on, needs the grant `{route.grant}`."),
    }
    if route.body is not None:
        operation["requestBody"] = {
            "required": not route.is_body_optional,
            "content": bodies.content(route.body),
        }
    return operation


def _parameters(route: Route) -> list[Schema]:
    found: list[Schema] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        for name in re.findall(r"\{(\w+)\}", route.path)
    ]
    for name, kind, text, choices, _ in route.parameters:
        schema = (
            {"type": "string", "enum": list(choices)} if choices else _PARAMETERS.get(kind, {"type": kind})
        )
        found.append({"name": name, "in": "query", "description": text, "schema": schema})
    for name in (*route.headers, "KV-Timeout", "KV-Request-Id"):
        is_list = name == "If-Match" and route.method == "GET"
        found.append(
            {"name": name, "in": "header", "schema": _TEXT if is_list else _HEADERS.get(name, _TEXT)}
        )
    return found
