"""Long answers: how much they may hold, and how they are sent without holding the loop."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgpack
import msgspec

from kvstore.errors import KvError, Overloaded, TooLarge
from kvstore.http.messages import JSON, MSGPACK, BodyStream, Request, Response
from kvstore.runtime.promises import Promise
from kvstore.runtime.turns import Slices
from kvstore.service import answer_budget
from kvstore.wire import api

if TYPE_CHECKING:
    from kvstore.ports.http.context import Context

RESULTS_AT_ONCE: Final = 2000
"""More results than this take several milliseconds to make."""

_encode_json = msgspec.json.Encoder().encode
_encode_msgpack = msgspec.msgpack.Encoder().encode


class ResultsAnswer:
    """The answer to one request while its values are gathered. `send` or `hold(0)` must be called in the end,
    because the values count against the node's `answers_bytes_max` until then."""

    __slots__ = ("_byte_count", "_context", "_request")

    def __init__(self, context: Context, request: Request) -> None:
        self._context = context
        self._request = request
        self._byte_count = 0

    def add(self, byte_count: int) -> None:
        self._byte_count += byte_count
        self._context.answers_bytes += byte_count

    def hold(self, byte_count: int) -> None:
        """For an answer that is sent page by page: the size of the values that it holds now."""
        self.add(byte_count - self._byte_count)

    def refusal(self, coming_bytes: int = 0) -> KvError | None:
        """Why the answer takes no further values, which have `coming_bytes` if that is known."""
        limits = self._context.limits
        if self._byte_count >= limits.answer_bytes_max:
            return TooLarge(
                f"the answer is full, answer_bytes_max is {limits.answer_bytes_max}: ask for this again",
                limit="answer_bytes_max",
                max=limits.answer_bytes_max,
            )
        is_large = self._byte_count + coming_bytes > answer_budget.SMALL_BYTES
        if is_large and self._context.answers_bytes >= limits.answers_bytes_max:
            detail = f"this node holds {self._context.answers_bytes} bytes of answers that are not sent yet"
            return Overloaded(detail, limit="answers_bytes_max", retry_after=1)
        return None

    def send(self, content: dict[str, Any], count: int, head: bytes) -> None:
        """Answer 200. The field `results` of `content` is an iterator that makes `count` entries."""
        context, request = self._context, self._request
        if (self._byte_count > answer_budget.SMALL_BYTES or count > RESULTS_AT_ONCE) and request.may_stream:
            context.answer_by(request, self._send_in_pieces(content, count, head))
        else:
            context.answers_bytes -= self._byte_count
            content["results"] = list(content["results"])
            context.respond_content(request, 200, content, head)

    async def _send_in_pieces(self, fields: dict[str, Any], count: int, head: bytes) -> None:
        results = fields.pop("results")
        if api.wants_msgpack(self._request.headers):
            head, parts = MSGPACK + head, _msgpack_parts(fields, results, count)
        else:
            head, parts = JSON + head, _json_parts(fields, results)
        try:
            await respond_in_pieces(self._context, self._request, head, parts)
        finally:
            self._context.answers_bytes -= self._byte_count


async def respond_in_pieces(context: Context, request: Request, head: bytes, parts: Iterable[bytes]) -> None:
    """Answer 200 with the parts as the body: a short one at once, a long one as fast as the caller reads.
    Making one part must be a short step."""
    stream: BodyStream | None = None
    slices, piece = Slices(context.turns), bytearray()
    try:
        for part in parts:
            await slices.pause()
            piece += part
            if len(piece) < answer_budget.SMALL_BYTES:
                continue
            stream = stream or request.respond_stream(Response(200, head))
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
        context.respond(request, Response(200, head, bytes(piece)))
        return
    stream.write(bytes(piece))
    stream.end()
    context.metrics.observe_request(request.route, request.method, 200, context.now() - request.started_s)


def _json_parts(fields: dict[str, Any], results: Iterable[Any]) -> Iterator[bytes]:
    yield _encode_json({**fields, "results": []}).removesuffix(b"]}")
    for number, result in enumerate(results):
        yield (b"," if number else b"") + _encode_json(result)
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
