"""Buffers the request body before the request counts against its backend's concurrency limit, so that slow
senders cannot use up that limit."""

from typing import Final

from kvstore.base.http.refusals import body_too_large
from kvstore.base.runtime.promises import Promise
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import CallerGone

HELD_BYTES_MAX: Final = 8 * 1024 * 1024
ALL_HELD_BYTES_MAX: Final = 256 * 1024 * 1024


class BodyLimit:
    """Rejects a body as soon as it is known to exceed `bytes_max`. Must run before the body is read."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = int(bytes_max)

    def __call__(self, call: GatewayCall) -> None:
        upload = call.request.upload
        size = len(call.body) if upload is None else upload.size or upload.waiting_bytes
        if size > self._bytes_max:
            raise body_too_large("body_bytes_max", self._bytes_max, size)
        if upload is not None:
            upload.bytes_max = self._bytes_max


class BodyHolder:
    """A body is streamed instead if it exceeds `each_max` bytes, or if all buffered bodies together exceed
    `all_max`. `call.body` then has the start of the body, and `request.upload` the rest."""

    def __init__(self, each_max: int = HELD_BYTES_MAX, all_max: int = ALL_HELD_BYTES_MAX) -> None:
        self._each_max = each_max
        self._all_max = all_max
        self.held_bytes = 0

    def __call__(self, call: GatewayCall) -> Promise[None] | None:
        upload = call.request.upload
        if upload is None or (upload.size is not None and upload.size > self._each_max):
            return None
        taken: Promise[None] = Promise()
        pieces: list[bytes] = []
        held_bytes = 0

        def take(piece: bytes, is_last: bool) -> None:
            nonlocal held_bytes
            pieces.append(piece)
            held_bytes += len(piece)
            self.held_bytes += len(piece)
            if is_last or held_bytes > self._each_max or self.held_bytes > self._all_max:
                upload.pause()
                call.body = b"".join(pieces)
                pieces.clear()
                taken.resolve(None)

        def release() -> None:
            self.held_bytes -= held_bytes

        call.at_end(release)
        call.on_gone = lambda: taken.fail(CallerGone("the caller left before its request body was complete"))
        upload.start(take, taken.fail)
        return taken
