"""A keep-alive HTTP/1.1 connection to a backend, which carries one request at a time.

For speed there is no task, future or timer per request. Received data is passed on synchronously, and one
timer per connection enforces all timeouts.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import Final, Protocol, cast

from kvstore.base.http.body import Body, ChunkedBody, SizedBody
from kvstore.base.tcp.stages import bypass_stages
from kvstore.client.aio.listening import Timer
from kvstore.errors import InvalidArgument
from kvstore.gateway.backends.early_answer import SpareSocket
from kvstore.gateway.backends.failures import BackendFailure, BackendTimeout
from kvstore.gateway.backends.heads import NO_BODY, AnswerHead, read_head
from kvstore.gateway.backends.resources import Resources

HEAD_BYTES_MAX: Final = 98_304
ONE_WRITE_BYTES: Final = 16_384
"""The kernel takes a request of this size in one write, so its response cannot come between two writes."""
IDLE_S: Final = 1.5
"""Maximum idle time before reuse. Some servers close idle connections after 2 s (gunicorn), and a request
that races with that close fails."""
TIMER_STEP_S: Final = 0.002
"""uvloop's timers may fire this much too early."""


class Receiver(Protocol):
    """Receives one response: any 1xx heads, the final head with the start of the body, then further pieces of
    the body. A failure may come at any point. Nothing follows the last piece or a failure."""

    def on_interim(self, head: AnswerHead) -> None: ...

    def on_switch(self, head: AnswerHead) -> None:
        """Called for a 101 in place of `on_answer`. All further bytes are pieces. Raises: InvalidArgument."""

    def on_answer(self, head: AnswerHead, piece: bytes, is_last: bool) -> None: ...

    def on_piece(self, piece: bytes, is_last: bool) -> None: ...

    def on_failure(self, failure: BackendFailure) -> None: ...


class _UntilClose:
    """A response body that is delimited by the close of the connection."""

    size = 0
    is_complete = False
    taken_bytes = 0

    def __init__(self) -> None:
        self._taken = b""

    def feed(self, data: bytes, at: int) -> int:
        self._taken += data[at:]
        return len(data)

    def content(self) -> bytes:
        taken, self._taken = self._taken, b""
        return taken


class BackendConnection(asyncio.Protocol):
    """Calls `on_free` when the connection can take another request, and `on_lost` when it closes. A
    connection older than `age_s_max` is not reused."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_free: Callable[[BackendConnection], None],
        on_lost: Callable[[BackendConnection], None],
        age_s_max: float,
        resources: Resources,
    ) -> None:
        self._files, self._clock = resources.files, resources.clock
        self._while_open = ExitStack()
        self._loop = loop
        self._reusable_until_s = loop.time() + age_s_max
        self._on_free = on_free
        self._on_lost = on_lost
        self._transport: asyncio.Transport | None = None
        self._spare: SpareSocket | None = None
        """Held during a large request."""
        self._receiver: Receiver | None = None
        self._body: Body | None = None
        """The body decoder of the current response, once its head has arrived."""
        self._partial_head = b""
        self._is_head = False
        self._is_last = False
        """Whether the backend closes the connection after the current response."""
        self._is_sent_completely = True
        self._is_paused = False
        self._is_reading = True
        self._on_drain: Callable[[], None] | None = None
        self._timeout_s = IDLE_S
        self._fresh_until_s = 0.0
        self._due_s = 0.0
        """Like `_timer_at_s`, a time of `_clock`. The others are times of the loop."""
        self._timer: Timer | None = None
        self._timer_at_s = 0.0
        self.has_answered = False
        """Whether any bytes of the current response have arrived."""
        self.is_reused = False
        """Whether the connection carried an earlier request. The backend may have closed it since."""

    @property
    def is_open(self) -> bool:
        return self._transport is not None

    @property
    def is_fresh(self) -> bool:
        """Whether the connection is open and has been idle for less than `IDLE_S`."""
        return self._transport is not None and self._loop.time() < self._fresh_until_s

    # --- requests ---------------------------------------------------------------------------------

    def send(
        self,
        request: bytes,
        receiver: Receiver,
        timeout_s: float,
        spent_s: float = 0.0,
        *,
        is_head: bool,
        is_complete: bool,
    ) -> None:
        """Start a request. Unless it `is_complete`, send the rest of its body by `write` and `end`.

        `timeout_s` limits the wait for the response head, minus the `spent_s` already used to connect, and
        then each wait for a piece of the body. Every write restarts the timeout."""
        assert self._transport is not None
        assert self._receiver is None, "one request at a time"
        self._receiver = receiver
        self._is_head = is_head
        self._is_sent_completely = is_complete
        self.has_answered = False
        self._timeout_s = timeout_s
        self._restart_timeout(spent_s)
        if (len(request) > ONE_WRITE_BYTES or not is_complete) and not self._transport.is_closing():
            with suppress(OSError):  # the request can do without, if no file descriptor is left
                self._spare = self._open_spare(self._transport)
        self._transport.write(request)

    def _open_spare(self, transport: asyncio.Transport) -> SpareSocket:
        self._files.take()
        try:
            return SpareSocket(transport)
        except OSError:
            self._files.give_back()
            raise

    def write(self, piece: bytes) -> bool:
        """Send a piece of the request body. Returns False if the send buffer is full: wait for `on_drain`."""
        if self._transport is None or self._transport.is_closing():
            return True
        self._restart_timeout()
        self._transport.write(piece)
        return not self._is_paused

    def on_drain(self, callback: Callable[[], None]) -> None:
        self._on_drain = callback

    def end(self) -> None:
        """Mark the request as completely written."""
        self._is_sent_completely = True
        self._restart_timeout()

    def write_eof(self) -> None:
        """Close the sending side once its buffer is sent. With TLS that closes the whole connection."""
        if self._transport is None or self._transport.is_closing():
            return
        if self._transport.can_write_eof():
            self._transport.write_eof()
        else:
            self._transport.close()

    def set_timeout(self, timeout_s: float) -> None:
        """Replace the timeout of the current request, counting from now."""
        self._timeout_s = timeout_s
        self._restart_timeout()

    def limit_waits(self, timeout_s: float) -> None:
        """Shorten the timeout of the current request, counting from now."""
        if timeout_s < self._timeout_s:
            left_s = min(timeout_s, self._due_s - self._clock.time()) if self._is_reading else timeout_s
            self._timeout_s = timeout_s
            self._restart_timeout(timeout_s - left_s)

    def cancel(self) -> None:
        """Abort the current request without notifying its receiver."""
        self._receiver = None
        self.close()

    def pause_reading(self) -> None:
        """Apply backpressure for a slow receiver. The timeout is suspended meanwhile."""
        if self._transport is not None and self._is_reading:
            self._is_reading = False
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self._is_reading:
            self._is_reading = True
            self._restart_timeout()
            self._transport.resume_reading()

    def close(self) -> None:
        """Abort the connection. `on_lost` is called at once, so that the pool cannot hand the connection out
        before the transport reports the loss."""
        transport, self._transport = self._transport, None
        if transport is not None:
            self._on_lost(self)
            transport.abort()

    # --- events of the transport ------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is used instead of an `isinstance` check, because uvloop's transports are not subclasses of
        # asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        self._while_open.enter_context(self._clock)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._restart_timeout()
        callback, self._on_drain = self._on_drain, None
        if callback is not None:
            callback()

    def data_received(self, data: bytes) -> None:
        receiver = self._receiver
        if receiver is None:
            self.close()  # unsolicited data could be mistaken for the next response
            return
        self.has_answered = True
        try:
            if self._body is None:
                self._read_head(data, receiver)
            else:
                self._read_body(data, receiver)
        except InvalidArgument as error:
            self._fail(BackendFailure(f"its answer is malformed: {error.detail}", is_sent=True))

    def eof_received(self) -> None:
        if self._receiver is None:
            self.close()
        elif isinstance(self._body, _UntilClose) and self._is_reset():
            self._fail(BackendFailure("it closed the connection in the middle of its answer", is_sent=True))

    def _is_reset(self) -> bool:
        """uvloop reports a reset as an ordinary end if it arrives together with the last bytes."""
        raw = None if self._transport is None else self._transport.get_extra_info("socket")
        with suppress(OSError):
            return raw is not None and raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET
        return False

    def connection_lost(self, error: BaseException | None) -> None:
        self._transport = None
        self._while_open.close()
        spare, self._spare = self._spare, None
        if spare is not None:
            self._files.give_back()
            with closing(spare):
                if self._receiver is not None and (unread := spare.unread()):
                    self.data_received(unread)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._on_lost(self)
        receiver, self._receiver = self._receiver, None
        if receiver is None:
            return
        # A write fails with EPIPE if the backend ended its output before the reset, and else with ECONNRESET.
        # Only with the spare socket has all of that output been read.
        has_ended = error is None or (spare is not None and isinstance(error, BrokenPipeError))
        if isinstance(self._body, _UntilClose) and has_ended:
            receiver.on_piece(b"", True)
            return
        what = "in the middle of its answer" if self.has_answered else "without an answer"
        receiver.on_failure(BackendFailure(f"it closed the connection {what}", is_sent=True))

    # --- the answer -------------------------------------------------------------------------------

    def _read_head(self, data: bytes, receiver: Receiver) -> None:
        if self._partial_head:
            data, self._partial_head = self._partial_head + data, b""
        head = read_head(data)
        if head is None:
            if len(data) > HEAD_BYTES_MAX:
                raise InvalidArgument("its head is too large")
            self._partial_head = data
            return
        if head.code < 200:
            if head.code == 101:
                bypass_stages(self._transport, True)
                receiver.on_switch(head)
                self._body = _UntilClose()
                self._read_body(data[head.end :], receiver)
                return
            receiver.on_interim(head)
            if head.end < len(data) and self._receiver is receiver:
                self._read_head(data[head.end :], receiver)
            return
        self._is_last = head.is_last
        has_body = not self._is_head and head.code not in NO_BODY
        if has_body and head.length is not None and head.end + head.length == len(data):
            # Fast path for nearly all responses: head and body arrived in one read.
            self._finish(is_reusable=True)
            receiver.on_answer(head, data[head.end :], True)
            return
        if not has_body:
            body: Body = SizedBody(0)
        elif head.is_chunked:
            body = ChunkedBody()
        else:
            body = _UntilClose() if head.length is None else SizedBody(head.length)
        self._body = body
        end = body.feed(data, head.end)
        if not body.is_complete:
            bypass_stages(self._transport, True)
            self._restart_timeout()
            receiver.on_answer(head, body.content(), False)
            return
        self._finish(is_reusable=end == len(data))
        receiver.on_answer(head, body.content(), True)

    def _read_body(self, data: bytes, receiver: Receiver) -> None:
        body = self._body
        assert body is not None
        end = body.feed(data, 0)
        if body.is_complete:
            bypass_stages(self._transport, False)
            self._finish(is_reusable=end == len(data))
        else:
            self._restart_timeout()
        receiver.on_piece(body.content(), body.is_complete)

    def _finish(self, *, is_reusable: bool) -> None:
        self._receiver = self._body = None
        if self._spare is not None:
            self._files.give_back()
            self._spare.close()
            self._spare = None
            is_reusable = is_reusable and not self._is_paused  # the backend may never read the rest
        now_s = self._loop.time()
        if (
            not is_reusable
            or self._is_last
            or not self._is_sent_completely
            or now_s >= self._reusable_until_s
        ):
            self.close()
            return
        self.is_reused = True
        # The timer is not rescheduled for this deadline, so an idle socket may stay open longer. That is
        # cheaper than a new timer per request.
        self._fresh_until_s = now_s + IDLE_S
        self._on_free(self)

    def _fail(self, failure: BackendFailure) -> None:
        receiver, self._receiver = self._receiver, None
        self.close()
        if receiver is not None:
            receiver.on_failure(failure)

    # --- time -------------------------------------------------------------------------------------

    def _restart_timeout(self, spent_s: float = 0.0) -> None:
        """Restart the timeout. The timer is rescheduled only if it would otherwise fire too late."""
        due_s = self._due_s = self._clock.time() + self._timeout_s - spent_s
        if self._timer is not None:
            if self._timer_at_s <= due_s:
                return
            self._timer.cancel()
        self._timer_at_s = due_s
        self._timer = self._clock.call_at(due_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now_s = self._clock.time()
        if self._receiver is None:
            self._due_s = now_s + self._fresh_until_s - self._loop.time()
        is_backends_turn = self._is_reading and (self._is_sent_completely or self._is_paused)
        if now_s < self._due_s - TIMER_STEP_S or not is_backends_turn:
            self._timer_at_s = self._due_s if is_backends_turn else now_s + self._timeout_s
            self._timer = self._clock.call_at(self._timer_at_s, self._on_timer)
            return
        if self._receiver is None:
            self.close()
            return
        what = "go on with its answer" if self._body is not None else "answer"
        self._fail(BackendTimeout(f"it did not {what} within {self._timeout_s:g} s", is_sent=True))
