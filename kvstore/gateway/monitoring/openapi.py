"""Describes the configured routes and pages as an OpenAPI 3.1 document."""

from typing import Any, Final

import msgspec

from kvstore import __version__
from kvstore.gateway.settings import PageSettings, RouteSettings, Settings
from kvstore.rules.patterns import Pattern, is_placeholder

type Schema = dict[str, Any]

_METHODS: Final = ("get", "put", "post", "delete", "patch")
_PROBLEM: Final[Schema] = {
    "type": "object",
    "required": ["type", "title", "status", "detail", "code", "retryable"],
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string"},
        "code": {"type": "string"},
        "retryable": {"type": "boolean"},
        "request_id": {"type": "string"},
    },
}
_SECTION: Final[Schema] = {
    "type": "object",
    "required": ["status", "data", "ms"],
    "properties": {
        "status": {"enum": ["ok", "fallback", "failed"]},
        "data": {},
        "ms": {"type": "integer"},
        "code": {"type": "string"},
    },
}


def document(settings: Settings) -> bytes:
    paths: dict[str, Schema] = {}
    for path, page in settings.pages.items():
        answer = {
            "type": "object",
            "required": ["sections"],
            "properties": {
                "sections": {"type": "object", "properties": dict.fromkeys(page.sections, _SECTION)}
            },
        }
        template, parameters = _template(path)
        parameters += [
            {"name": name, "in": "query", "schema": {"type": "string"}} for name in page.parameters
        ]
        response = {"description": "All sections.", "content": {"application/json": {"schema": answer}}}
        operation = _operation(f"The page {path}.", _security(settings, page), response)
        paths[template] = {"get": operation | ({"parameters": parameters} if parameters else {})}
    for route in settings.routes:
        method, _, path = Pattern(route.match).text.rpartition(" ")
        template, parameters = _template(path)
        item = paths.setdefault(template, {})
        for each in [method.lower()] if method else _METHODS:
            summary = f"Passed on to {route.backend}."
            operation = _operation(summary, _security(settings, route), {"description": "From the backend."})
            item.setdefault(each, operation | {"parameters": parameters})
    complete = {
        "openapi": "3.1.0",
        "info": {"title": "kvgateway", "version": __version__},
        "paths": paths,
        "components": {
            "schemas": {"Problem": _PROBLEM},
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer"},
                "key": {"type": "apiKey", "in": "header", "name": "X-API-Key"},
            },
        },
    }
    return msgspec.json.encode(complete)


def _security(settings: Settings, route: RouteSettings | PageSettings) -> list[Schema]:
    auth = settings.auth_of(route)
    if isinstance(route, RouteSettings) and route.token_from == "x-api-key":
        return [{"key": []}]
    if auth == "token":
        return [{"bearer": []}, {"key": []}]
    return [{"bearer": route.scopes}] if auth == "jwt" else []


def _operation(summary: str, security: list[Schema], answer: Schema) -> Schema:
    problem = {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}}
    refused = {"description": "Refused, or failed at the gateway.", "content": problem}
    return {
        "summary": summary,
        "responses": {"200": answer, "default": refused},
        "security": security,
    }


def _template(path: str) -> tuple[str, list[Schema]]:
    """Write `/users/*/x` and `/users/{id}/x` as `/users/{part1}/x`: OpenAPI allows one spelling per path."""
    segments: list[str] = []
    parameters: list[Schema] = []
    for segment in path.split("/"):
        if segment == "*" or is_placeholder(segment):
            name = f"part{len(parameters) + 1}"
            parameters.append({"name": name, "in": "path", "required": True, "schema": {"type": "string"}})
            segment = f"{{{name}}}"
        segments.append(segment)
    return "/".join(segments), parameters
