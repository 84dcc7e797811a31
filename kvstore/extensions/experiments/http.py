"""Experiments over HTTP: their documents, and the OpenFeature Remote Evaluation Protocol."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import msgspec

from kvstore.errors import InvalidArgument
from kvstore.experiments.document import document_of, parse_definition
from kvstore.experiments.experiment import Variant
from kvstore.experiments.validation import validate_definition
from kvstore.extensions.experiments.service import PREFIX, Running
from kvstore.http.messages import JSON, Request, Response
from kvstore.ports.http.context import Context
from kvstore.ports.http.documents import DocumentRoutes
from kvstore.ports.http.legacy_answers import respond_in_pieces
from kvstore.runtime.turns import Slices
from kvstore.wire import api
from kvstore.wire.limit_bodies import document_body


def _stored(document: Any) -> dict[str, Any]:
    definition = parse_definition(document)
    validate_definition(definition)
    return document_of(definition)


DOCUMENTS: Final = DocumentRoutes(
    PREFIX, "experiment", "experiments", _stored, lambda context: context.experiments.documents
)


class _Refused(Exception):
    """An error as the protocol words it: a code of OpenFeature, and details for people."""

    def __init__(self, status: int, code: str, details: str) -> None:
        super().__init__(details)
        self.status = status
        self.content = {"errorCode": code, "errorDetails": details}


def evaluate(context: Context, request: Request, name: str, query: api.Query) -> None:
    key = api.path_key(name, context.key_bytes_max).decode("utf-8", "replace")
    DOCUMENTS.when_whole(context, request, partial(_evaluate, context, request, key))


def _evaluate(context: Context, request: Request, key: str) -> None:
    try:
        running = context.experiments.running.get(key)
        if running is None:
            raise _Refused(404, "FLAG_NOT_FOUND", f"there is no experiment {key!r:.80}")
        content = _evaluation(key, running, *_user_of(request))
    except _Refused as error:
        context.respond_content(request, error.status, {"key": key} | error.content, context.head(request))
    else:
        if api.wants_msgpack(request.headers):
            content["value"] = msgspec.json.decode(content["value"])
        context.respond_content(request, 200, content, context.head(request))


def evaluate_all(context: Context, request: Request, query: api.Query) -> None:
    DOCUMENTS.when_whole(
        context, request, lambda: context.answer_by(request, _evaluate_all(context, request))
    )


async def _evaluate_all(context: Context, request: Request) -> None:
    running = sorted(context.experiments.running.items())
    try:
        user, attributes = _user_of(request)
        _check_work(user, len(running), context.limits.evaluation_bytes_max)
    except _Refused as error:
        context.respond_content(request, error.status, error.content, context.head(request))
        return
    turns = context.experiments.documents.turns
    slices, flags = Slices(turns, context.deadline(request)), []
    for name, each in running:
        await slices.pause()
        flags.append(_evaluation(name, each, user, attributes))
    # Of what is answered: the same experiments give other users other variants.
    digest = hashlib.blake2b(digest_size=16)
    for part in _parts(flags):
        await slices.pause()
        digest.update(part)
    tag = digest.hexdigest()
    head = b'ETag: "%b"\r\n' % tag.encode() + context.head(request)
    if _is_known(tag, request.headers.get("If-None-Match", "")):
        context.respond(request, Response(304, head))
    else:
        await respond_in_pieces(context, request, JSON + head, _parts(flags))


def _check_work(user: str, count: int, bytes_max: int) -> None:
    """Each experiment hashes the user's name anew."""
    size = len(user.encode())
    if size * count > bytes_max:
        raise _Refused(
            400,
            "INVALID_CONTEXT",
            f"context.targetingKey has {size} bytes; with {count} experiments it may have "
            f"{bytes_max // count}, because evaluation_bytes_max is {bytes_max}",
        )


def _parts(flags: list[dict[str, Any]]) -> Iterator[bytes]:
    yield b'{"flags":['
    for number, flag in enumerate(flags):
        yield (b"," if number else b"") + msgspec.json.encode(flag)
    yield b"]}"


def _is_known(tag: str, if_none_match: str) -> bool:
    """The protocol's own example has a tag without quotes."""
    return any(each.strip().removeprefix("W/").strip('"') in (tag, "*") for each in if_none_match.split(","))


def _user_of(request: Request) -> tuple[str, dict[str, Any]]:
    try:
        body = document_body(request.headers, request.body)
    except InvalidArgument as error:
        raise _Refused(400, "PARSE_ERROR", error.detail) from None
    given = body.get("context") if isinstance(body, dict) else None
    if given is not None and not isinstance(given, dict):
        raise _Refused(400, "INVALID_CONTEXT", "context must be an object with attributes of the user")
    user = (given or {}).get("targetingKey")
    if not isinstance(user, str) or not user:
        raise _Refused(400, "TARGETING_KEY_MISSING", "context.targetingKey must be text that names the user")
    # Every `contains` of every experiment would otherwise search a long list from its start.
    return user, {
        name: frozenset(each for each in value if not isinstance(each, list | dict | msgspec.msgpack.Ext))
        if isinstance(value, list)
        else value
        for name, value in (given or {}).items()
    }


def _evaluation(name: str, running: Running, user: str, attributes: dict[str, Any]) -> dict[str, Any]:
    variant: Variant = running.experiment.assign(user, attributes)
    return {
        "key": name,
        "value": variant.value,
        "variant": variant.name,
        "reason": "SPLIT" if variant.is_exposed else "DEFAULT",
        "metadata": {"revision": running.revision},
    }
