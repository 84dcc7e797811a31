"""Sends long answers piece by piece, so that they do not block the loop."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

import msgpack
import msgspec

from kvstore.base.http.messages import JSON, MSGPACK, BodyStream, Response
from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.turns import Slices
from kvstore.ports.http.exchange import Exchange, UnencodedResponse
from kvstore.service import answer_budget
from kvstore.service.answer_budget import AnswerBytes

RESULTS_AT_ONCE: Final = 2000
"""The most results that are formatted in one go. More would block the event loop for several milliseconds."""

_encode_json = msgspec.json.Encoder().encode
_encode_msgpack = msgspec.msgpack.Encoder().encode


def send_results(
    exchange: Exchange,
    content: dict[str, Any],
    again: Callable[[], Iterable[Any]],
    count: int,
    held: AnswerBytes,
    head: bytes,
    clock_ms: int | None,
) -> None:
    """Answer 200 with `content`, in pieces if it is large. `content["results"]` is an iterable of `count`
    entries, and `again` produces the same entries a second time. `held`, the answer's share of the memory
    budget, is released once the answer is sent."""
    is_long = count > RESULTS_AT_ONCE and exchange.request.may_stream
    if held.count > answer_budget.SMALL_BYTES or is_long:
        head += exchange.head(clock_ms)
        exchange.answer_by(_send_in_pieces(exchange, content, again, count, held, head))
    else:
        held.hold(0)
        content["results"] = list(content["results"])
        exchange.reply(content, 200, head, clock_ms)


async def _send_in_pieces(
    exchange: Exchange,
    fields: dict[str, Any],
    again: Callable[[], Iterable[Any]],
    count: int,
    held: AnswerBytes,
    head: bytes,
) -> None:
    results = fields.pop("results")
    parts_of: Callable[[Iterable[Any]], Iterator[bytes]]
    if exchange.wants_msgpack:
        head, parts_of = MSGPACK + head, partial(_msgpack_parts, fields, count)
    else:
        head, parts_of = JSON + head, partial(_json_parts, fields)
    try:
        if exchange.request.may_stream:
            await respond_in_pieces(exchange, head, parts_of(results))
            return
        # Inside `/v1/requests` a body is preceded by its length, so encode it once just to measure it.
        slices, byte_count = Slices(exchange.service.backend.turns), 0
        for part in parts_of(results):
            byte_count += len(part)
            await slices.pause()
        exchange.respond(UnencodedResponse(200, head, byte_count, parts_of(again())))
    finally:
        held.hold(0)


async def respond_in_pieces(exchange: Exchange, head: bytes, parts: Iterable[bytes]) -> None:
    """Answer 200 with `parts` as the body: a short body at once, a long one as fast as the caller reads it.
    Producing one part must take little time. `head` must include `exchange.head()`."""
    stream: BodyStream | None = None
    slices, piece = Slices(exchange.service.backend.turns), bytearray()
    try:
        for part in parts:
            await slices.pause()
            piece += part
            if len(piece) < answer_budget.SMALL_BYTES:
                continue
            stream = stream or exchange.respond_stream(head)
            if not stream.write(bytes(piece)):
                await drained(stream)
            piece.clear()
            if not stream.is_open:
                break
    except Exception:
        if stream is not None:
            stream.cut()
        raise
    if stream is None:
        exchange.respond(Response(200, head, bytes(piece)))
        return
    stream.write(bytes(piece))
    stream.end()
    exchange.count_stream()


def _json_parts(fields: dict[str, Any], results: Iterable[Any]) -> Iterator[bytes]:
    yield _encode_json({**fields, "results": []}).removesuffix(b"]}")
    for number, result in enumerate(results):
        yield (b"," if number else b"") + _encode_json(result)
    yield b"]}"


def _msgpack_parts(fields: dict[str, Any], count: int, results: Iterable[Any]) -> Iterator[bytes]:
    # Replace the last byte, which is the empty array, by the header of the real one.
    yield _encode_msgpack({**fields, "results": []})[:-1] + msgpack.Packer().pack_array_header(count)
    yield from map(_encode_msgpack, results)


def drained(stream: BodyStream) -> Promise[None]:
    """Return a promise that resolves, in a later turn of the loop, when the stream has room for more."""
    promise: Promise[None] = Promise()
    stream.on_drain(lambda: promise.resolve(None))
    return promise
