"""Answers that may be too large to be made in one go."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvstore.http.messages import BodyStream, Request, Response
from kvstore.node.api.context import Context
from kvstore.node.runtime.promises import Promise
from kvstore.node.runtime.turns import Slices, Turns

PIECE_BYTES: Final = 1 << 20


async def respond_in_pieces(
    context: Context, request: Request, head: bytes, parts: Iterable[bytes], turns: Turns
) -> None:
    """Answer 200 with the parts as the body: a short one at once, a long one as fast as the caller reads.
    Making one part must be a short step."""
    stream: BodyStream | None = None
    slices, piece = Slices(turns), bytearray()
    try:
        for part in parts:
            await slices.pause()
            piece += part
            if len(piece) < PIECE_BYTES:
                continue
            stream = stream or request.respond_stream(Response(200, head))
            if not stream.write(bytes(piece)):
                await _drained(stream)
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


def _drained(stream: BodyStream) -> Promise[None]:
    promise: Promise[None] = Promise()
    stream.on_drain(lambda: promise.resolve(None))
    return promise
