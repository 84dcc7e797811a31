"""A request body that a handler consumes while it arrives.

The `RequestReader` pushes the pieces it reads. If the handler pauses, reading from the peer stops.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvstore.errors import KvError

if TYPE_CHECKING:
    from kvstore.base.http.reader import RequestReader

WAITING_BYTES_MAX = 65_536
"""The number of bytes that may wait for the handler before reading from the peer pauses. One read may
overshoot it."""


class Upload:
    """A request body that is still arriving. `size` is its Content-Length, or None if it is chunked."""

    def __init__(self, reader: RequestReader, size: int | None) -> None:
        self.size = size
        self.bytes_max: int | None = None
        """The size limit of the body, which the handler may set. The upload fails as soon as it exceeds the
        limit."""
        self.is_complete = False
        """The whole body has arrived, though the handler may not have consumed it yet."""
        self.error: KvError | None = None
        self.waiting_bytes = 0
        self._reader = reader
        self._pieces: list[bytes] = []
        self._take: Callable[[bytes, bool], None] | None = None
        self._fail: Callable[[KvError], None] | None = None
        self._is_paused = True
        self._is_held = False

    def start(self, take: Callable[[bytes, bool], None], fail: Callable[[KvError], None]) -> None:
        """Call `take(piece, is_last)` for each piece, or `fail` once if the rest of the body cannot be read.
        A disconnect is reported to `Request.on_gone` instead. Calling `start` again replaces the callbacks.
        """
        self._take, self._fail = take, fail
        if self.error is not None:
            fail(self.error)
            return
        self.resume()

    def pause(self) -> None:
        self._is_paused = True

    def resume(self) -> None:
        self._is_paused = False
        if self._pieces:
            self._hand_on()
        if not self._is_paused and not self.is_complete:
            self._is_held = False
            self._reader.continue_upload()

    def close(self) -> None:
        """Discard the rest of the body. This drops the callbacks, which usually refer back to the request."""
        self._take, self._fail = lambda piece, is_last: None, None

    # --- for the reader ---------------------------------------------------------------------------

    def push(self, piece: bytes, is_last: bool) -> None:
        self.is_complete = is_last
        if piece or is_last:
            self._pieces.append(piece)
            self.waiting_bytes += len(piece)
        if not self._is_paused:
            self._hand_on()
        elif self.waiting_bytes > WAITING_BYTES_MAX and not is_last and not self._is_held:
            self._is_held = True
            self._reader.hold_upload()

    def break_off(self, error: KvError) -> None:
        self.error = error
        if self._fail is not None:
            self._fail(error)

    def _hand_on(self) -> None:
        take, pieces = self._take, self._pieces
        assert take is not None
        if not pieces:
            return
        piece = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        pieces.clear()
        self.waiting_bytes = 0
        take(piece, self.is_complete)
