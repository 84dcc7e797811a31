"""Answers that carry many values: how much they may hold, and how they are sent without holding the loop."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgpack
import msgspec

from kvstore.errors import KvError, Overloaded, TooLarge
from kvstore.http.messages import JSON, MSGPACK, BodyStream, Request, Response
from kvstore.node.runtime.promises import Promise
from kvstore.wire import api

if TYPE_CHECKING:
    from kvstore.node.api.context import Context

SMALL_BYTES: Final = 1 << 20
"""Up to this size an answer is sent in one piece, and is never refused because of other answers."""

_encode_json = msgspec.json.Encoder().encode
_encode_msgpack = msgspec.msgpack.Encoder().encode


class ResultsAnswer:
    """The answer to one request while its values are gathered. `send` must be called in the end, because the
    values count against the node's `answers_bytes_max` until then."""

    __slots__ = ("_byte_count", "_context", "_request")

    def __init__(self, context: Context, request: Request) -> None:
        self._context = context
        self._request = request
        self._byte_count = 0

    def add(self, byte_count: int) -> None:
        self._byte_count += byte_count
        self._context.answers_bytes += byte_count

    def refusal(self) -> KvError | None:
        """Why the answer takes no further value."""
        limits = self._context.limits
        if self._byte_count >= limits.answer_bytes_max:
            return TooLarge(
                f"the answer is full, answer_bytes_max is {limits.answer_bytes_max}: ask for this again",
                limit="answer_bytes_max",
                max=limits.answer_bytes_max,
            )
        if self._byte_count > SMALL_BYTES and self._context.answers_bytes >= limits.answers_bytes_max:
            detail = f"this node holds {self._context.answers_bytes} bytes of answers that are not sent yet"
            return Overloaded(detail, limit="answers_bytes_max", retry_after=1)
        return None

    def send(self, results: Iterable[Any], count: int, head: bytes, **fields: Any) -> None:
        """Answer 200 with `fields` and the list `results`, of `count` entries that are made on demand."""
        context, request = self._context, self._request
        if self._byte_count <= SMALL_BYTES or not request.may_stream:
            context.answers_bytes -= self._byte_count
            context.respond_content(request, 200, {**fields, "results": list(results)}, head)
        else:
            context.answer_by(request, self._stream(results, count, head, fields))

    async def _stream(self, results: Iterable[Any], count: int, head: bytes, fields: dict[str, Any]) -> None:
        context, request = self._context, self._request
        is_msgpack = api.wants_msgpack(request.headers)
        parts = _msgpack_parts(fields, results, count) if is_msgpack else _json_parts(fields, results)
        try:
            stream = request.respond_stream(Response(200, (MSGPACK if is_msgpack else JSON) + head))
            await _write(stream, parts)
        finally:
            context.answers_bytes -= self._byte_count
        context.metrics.observe_request(request.route, request.method, 200, context.now() - request.started_s)


async def _write(stream: BodyStream, parts: Iterable[bytes]) -> None:
    piece = bytearray()
    try:
        for part in parts:
            piece += part
            if len(piece) >= SMALL_BYTES:
                stream.write(bytes(piece))
                piece.clear()
                await drained(stream)
                if not stream.is_open:
                    break
        stream.write(bytes(piece))
    except Exception:
        stream.cut()
        raise
    stream.end()


def _json_parts(fields: dict[str, Any], results: Iterable[Any]) -> Iterator[bytes]:
    yield _encode_json({**fields, "results": []}).removesuffix(b"]}")
    for number, result in enumerate(results):
        yield b"," if number else b""
        yield _encode_json(result)
    yield b"]}"


def _msgpack_parts(fields: dict[str, Any], results: Iterable[Any], count: int) -> Iterator[bytes]:
    # The last byte is the empty array.
    yield _encode_msgpack({**fields, "results": []})[:-1] + msgpack.Packer().pack_array_header(count)
    yield from map(_encode_msgpack, results)


def drained(stream: BodyStream) -> Promise[None]:
    """Resolves in a later turn of the loop, when the caller has read enough for more to be written."""
    promise: Promise[None] = Promise()
    stream.on_drain(lambda: promise.resolve(None))
    return promise
