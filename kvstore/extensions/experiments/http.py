"""The routes of experiments, which follow the OpenFeature Remote Evaluation Protocol (OFREP)."""

import hashlib
from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal, NotRequired, Required, TypedDict

import msgspec
from msgspec import Meta

from kvstore.base.encoding.api import percent_decoded
from kvstore.base.http.messages import JSON, Response
from kvstore.base.runtime.turns import Slices
from kvstore.errors import InvalidArgument, NotFound, TooLarge
from kvstore.extensions.experiments.service import GRANT, Evaluation, Experiments
from kvstore.ports.http.answers import respond_in_pieces
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Parameter, Routes
from kvstore.rules.experiments.buckets import HASHES
from kvstore.rules.experiments.experiment import Reason

routes = Routes()

type OfrepReason = Literal["SPLIT", "TARGETING_MATCH", "DISABLED", "DEFAULT"]

_REASONS: Final[dict[Reason, OfrepReason]] = {
    "split": "SPLIT",
    "forced": "TARGETING_MATCH",
    "match": "TARGETING_MATCH",
    "off": "DISABLED",
}
_NO_USER: Final = ("TARGETING_KEY_MISSING", "context.targetingKey must be text that names the user")


type _Rule = dict[str, dict[str, Any] | str | float]
"""A targeting rule. It maps each attribute of a user to the conditions on it, and may map `traffic` to the
share of matching users that take part."""


class WeightedValue(TypedDict):
    weight: int
    value: NotRequired[Any]


class Experiment(TypedDict, total=False):
    enabled: Annotated[bool, Meta(description="False switches it off. A plain flag needs only this field.")]
    variants: dict[str, int | WeightedValue]
    traffic: Annotated[str | float, Meta(description='A share, like "20%" or 0.2.')]
    target: _Rule | list[_Rule]
    force: Annotated[
        dict[str, list[str | int]], Meta(description="Variants, with users who always get them.")
    ]
    hash: Annotated[str, Meta(extra_json_schema={"enum": list(HASHES)})]


class Evaluate(TypedDict):
    context: dict[str, Any]


class Evaluated(TypedDict):
    key: str
    value: Any
    variant: str
    reason: OfrepReason
    metadata: NotRequired[dict[str, Any]]


class NotEvaluated(TypedDict, total=False):
    key: str
    errorCode: Required[str]
    errorDetails: str


# msgspec cannot describe a union of two TypedDicts.
_EITHER: Final = [{"$ref": f"#/components/schemas/{each.__name__}"} for each in (Evaluated, NotEvaluated)]


class AllEvaluated(TypedDict):
    flags: Annotated[list[Any], Meta(extra_json_schema={"items": {"anyOf": _EITHER}})]


class _BadRequest(Exception):
    """A 400 response. `args` are an OFREP error code and an explanation."""


@routes.add(
    "POST",
    "/ofrep/v1/evaluate/flags/{name}",
    grant=GRANT,
    body=Evaluate,
    answers={200: ("The variant.", Evaluated), 400: ("", NotEvaluated), 404: ("", NotEvaluated)},
    errors=(501, 503, 504),
    only_reads=lambda _: True,
)
async def evaluate(experiments: Experiments, exchange: Exchange, encoded_name: str) -> None:
    """Find the variant of an experiment that a user gets, by the OpenFeature Remote Evaluation Protocol."""
    name = percent_decoded(encoded_name, "the key")
    key = name.decode("utf-8", "replace")
    try:
        running = await experiments.find(exchange, name)
        content = _evaluated(running.evaluate(*_user_of(exchange)))
        if content is None:
            raise _BadRequest(*_NO_USER)
    except NotFound as error:
        _refuse(exchange, 404, "FLAG_NOT_FOUND", error.detail, key=key)
    except _BadRequest as error:
        _refuse(exchange, 400, *error.args, key=key)
    else:
        if exchange.wants_msgpack:
            content["value"] = msgspec.json.decode(content["value"])
        exchange.reply(content)


@routes.add(
    "POST",
    "/ofrep/v1/evaluate/flags",
    grant=GRANT,
    parameters=(
        Parameter("flagConfigEtag", "string", "A hint for caches. Ignored: a node follows all changes."),
        Parameter("flagConfigLastModified", "string", "Ignored, like flagConfigEtag."),
    ),
    headers=("If-None-Match",),
    body=Evaluate,
    answers={
        200: ("The variants.", AllEvaluated),
        304: ("The caller already has these variants.", None),
        400: ("", NotEvaluated),
    },
    errors=(501, 503, 504),
    only_reads=lambda _: True,
)
async def evaluate_all(experiments: Experiments, exchange: Exchange) -> None:
    """Find the variants of all experiments that a user gets."""
    # Wait before parsing the body, so that a node that is not ready says so even if the body is invalid.
    await experiments.documents.until_ready(exchange.deadline)
    try:
        user, attributes = _user_of(exchange)
        found = await experiments.evaluate_all(exchange, user, attributes)
        if user is None and all(each.variant is None for each in found):
            raise _BadRequest(*_NO_USER)
    except _BadRequest as error:
        _refuse(exchange, 400, *error.args)
        return
    except TooLarge as error:
        _refuse(exchange, 400, "INVALID_CONTEXT", error.detail)
        return
    slices = Slices(experiments.documents.copy.turns, exchange.deadline)
    # The ETag is a hash of the answer, because the same experiments give other variants to other users.
    digest = hashlib.blake2b(digest_size=16)
    for part in _parts(found):
        await slices.pause()
        digest.update(part)
    tag = digest.hexdigest()
    head = b'ETag: "%b"\r\n' % tag.encode() + exchange.head()
    # Quotes are optional, because the protocol's own example has a tag without them.
    known = exchange.request.headers.get("If-None-Match", "").split(",")
    if any(each.strip().removeprefix("W/").strip('"') in (tag, "*") for each in known):
        exchange.respond(Response(304, head))
    else:
        await respond_in_pieces(exchange, JSON + head, _parts(found))


def _refuse(exchange: Exchange, status: int, code: str, details: str, **fields: str) -> None:
    exchange.reply({**fields, "errorCode": code, "errorDetails": details}, status)


def _user_of(exchange: Exchange) -> tuple[str | None, dict[str, Any]]:
    try:
        body = exchange.body(object, "an object")
    except InvalidArgument as error:
        raise _BadRequest("PARSE_ERROR", error.detail) from None
    given = body.get("context") if isinstance(body, dict) else None
    if given is not None and not isinstance(given, dict):
        raise _BadRequest("INVALID_CONTEXT", "context must be an object with attributes of the user")
    user = (given or {}).get("targetingKey")
    if not isinstance(user, str | None) or not isinstance(body, dict):
        raise _BadRequest(*_NO_USER)
    # Lists become sets, so that each `contains` condition is a lookup and not a search of a long list.
    return user or None, {
        name: frozenset(each for each in value if not isinstance(each, list | dict | msgspec.msgpack.Ext))
        if isinstance(value, list)
        else value
        for name, value in (given or {}).items()
    }


def _parts(found: list[Evaluation]) -> Iterator[bytes]:
    yield b'{"flags":['
    for number, each in enumerate(found):
        content = _evaluated(each) or NotEvaluated(
            key=each.experiment, errorCode=_NO_USER[0], errorDetails=_NO_USER[1]
        )
        yield (b"," if number else b"") + msgspec.json.encode(content)
    yield b"]}"


def _evaluated(found: Evaluation) -> Evaluated | None:
    if found.variant is None:
        return None
    return {
        "key": found.experiment,
        "value": found.variant.value,
        "variant": found.variant.name,
        "reason": _REASONS.get(found.variant.reason, "DEFAULT"),
        "metadata": {"revision": found.revision},
    }
