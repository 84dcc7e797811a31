"""The last step: sends the request to a backend, and streams the response to the caller."""

import time
from collections.abc import Callable
from email.utils import formatdate
from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from kvstore.base.http.messages import BodyStream, RelayedResponse
from kvstore.base.runtime.promises import Promise
from kvstore.errors import InvalidArgument, KvError
from kvstore.gateway import headers
from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.connection import BackendConnection
from kvstore.gateway.backends.failures import BackendFailure, BackendTimeout, OwnShortage
from kvstore.gateway.backends.heads import AnswerHead
from kvstore.gateway.backends.target import Target
from kvstore.gateway.backends.tunnel import Tunnel
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import CallerGone
from kvstore.gateway.steps.rewriting import Rewriting
from kvstore.gateway.steps.sticky import Sticky

REPEATABLE: Final = frozenset({"GET", "HEAD"})
ATTEMPTS_MAX: Final = 3
HALF_CLOSED_S: Final = 2.0
"""A call whose caller has half-closed its connection is abandoned if the backend is silent for this long."""
WEBSOCKET_IDLE_S: Final = 60.0
"""How long a WebSocket may be silent by default, unless the timeout is longer."""
_UPGRADE: Final = b"Upgrade: websocket\r\n"


class Proxy:
    """Forwards calls (requests) to one backend.

    `offer_slot` is told of calls whose caller has probably left, so that they can be aborted under load. With
    `has_streams`, every response is treated as a long-lived stream. `timeout_s` replaces the backend's
    timeout. Once a stream's head has arrived, `stream_idle_s` is the timeout."""

    def __init__(
        self,
        backend: Backend,
        now: Callable[[], float],
        offer_slot: Callable[[GatewayCall], None] = lambda _: None,
        *,
        has_streams: bool = False,
        timeout_s: float | None = None,
        stream_idle_s: float | None = None,
        rewriting: Rewriting | None = None,
    ) -> None:
        self.backend = backend
        self.now = now
        self.offer_slot = offer_slot
        self.has_streams = has_streams
        self.timeout_s = timeout_s or backend.timeout_s
        self.stream_idle_s = stream_idle_s
        self.failing = backend.failing
        has_paths = any(target.path for target in backend.targets)
        self.rewriting = rewriting or (Rewriting() if has_paths else None)

    def __call__(self, call: GatewayCall) -> Promise[None]:
        call.backend = self.backend.name
        relay = _Relay(call, self)
        call.on_gone, call.on_maybe_gone = relay.leave, relay.on_maybe_gone
        relay.begin(self.backend.choose(self.now()))
        if call.is_half_closed:
            relay.on_maybe_gone()
        return relay.done

    def stick(self, sticky: Sticky, call: GatewayCall) -> Promise[None]:
        """Like calling the proxy, but `sticky` chooses the URL. It is a separate method so that other routes
        pay nothing for it."""
        call.backend = self.backend.name
        relay = _Relay(call, self)
        relay.sticky = sticky
        call.on_gone, call.on_maybe_gone = relay.leave, relay.on_maybe_gone
        relay.begin(sticky.choose(call, self.now()))
        if call.is_half_closed:
            relay.on_maybe_gone()
        return relay.done


class _Relay:
    """Relays one call, with retries. `done` resolves once a response has been forwarded."""

    sticky: Sticky | None = None

    def __init__(self, call: GatewayCall, proxy: Proxy) -> None:
        self._call = call
        self._proxy = proxy
        self._tried: tuple[Target, ...] = ()
        self._connection: BackendConnection | None = None
        self._stream: BodyStream | None = None
        self._tunnel: Tunnel | None = None
        self._is_chunked = False
        self._head: AnswerHead | None = None
        self._is_reported = False
        """Whether the result of the current attempt has been reported to the breaker."""
        self.done: Promise[None] = Promise()

    def begin(self, target: Target) -> None:
        self._target = target
        self._is_reported = False
        (target.parent or target).running += 1
        if not target.breaker.is_closed:
            target.breaker.begin(self._proxy.now())
        timeout_s = self._proxy.timeout_s
        connection = target.idle_connection()
        if connection is not None:
            self._send(connection, timeout_s, 0.0)
            return
        self._connection = None
        began_s = target.clock.time()
        target.connect(
            timeout_s,
            lambda opened: self._send(opened, timeout_s, target.clock.time() - began_s),
            self.on_failure,
        )

    def leave(self) -> None:
        self._give_up(CallerGone("the caller left before the response was complete"))

    def on_maybe_gone(self) -> None:
        """React to a caller that has half-closed, or to a call that is late (its page's time budget has run
        out). A late call continues until the response head arrives or the backend times out, because only
        that shows whether the backend is slow or has failed."""
        if self._call.is_late and self._head is not None:
            self.leave()
            return
        self._proxy.offer_slot(self._call)
        if self._tunnel is not None:
            self._tunnel.on_end_of_input()
        elif self._call.is_half_closed and self._connection is not None:
            self._connection.limit_waits(HALF_CLOSED_S)

    # --- the end of an attempt --------------------------------------------------------------------

    def _give_up(self, error: KvError) -> None:
        if self.done.is_done:
            return
        self._end(error)
        if self._connection is not None:
            self._connection.cancel()
        if self._stream is not None:
            self._stream.cut()

    def _end(self, failure: KvError | None) -> None:
        target, call = self._target, self._call
        (target.parent or target).running -= 1
        if not isinstance(failure, BackendFailure) or failure.is_sent:
            call.is_sent = True
        if failure is None:
            # Skip `succeed` in the usual case, in which the breaker has no failures to reset.
            breaker = target.breaker
            if not self._is_reported and (breaker.failures or not breaker.is_closed or target.parent):
                target.succeed(self._proxy.now())
            self.done.resolve(None)
            return
        is_stale = self._is_stale(failure)
        self._report_failure(failure, is_stale)
        if call.request.is_answered:
            call.code = failure.code
            self.done.resolve(None)
        elif self._may_repeat(failure, is_stale):
            self._tried += (target,)
            try:
                self.begin(self._next_target(is_stale))
            except KvError as error:
                self.done.fail(error)
        else:
            self.done.fail(failure)

    def _next_target(self, is_stale: bool) -> Target:
        if self.sticky is None:
            return self._proxy.backend.choose(self._proxy.now(), self._tried)
        # If the attempt failed only because the backend had closed an idle connection, retry at the same URL,
        # so that the session stays there.
        return self._target if is_stale else self.sticky.choose(self._call, self._proxy.now(), self._tried)

    def _is_stale(self, failure: KvError) -> bool:
        """Whether the failure may just mean that the backend had closed an idle keep-alive connection."""
        connection = self._connection
        return (
            isinstance(failure, BackendFailure)
            and not isinstance(failure, BackendTimeout)
            and connection is not None
            and connection.is_reused
            and not connection.has_answered
        )

    def _may_repeat(self, failure: KvError, is_stale: bool) -> bool:
        call = self._call
        if not isinstance(failure, BackendFailure) or isinstance(failure, BackendTimeout) or call.is_late:
            return False
        if isinstance(failure, OwnShortage):
            return False  # another URL would end a sticky session at a healthy one
        if len(self._tried) + 1 == ATTEMPTS_MAX or not (is_stale or len(self._proxy.backend.targets) > 1):
            return False
        return not failure.is_sent or (call.method in REPEATABLE and call.request.upload is None)

    # --- reporting to the breaker ----------------------------------------------------------------

    def _report_head(self, head: AnswerHead) -> None:
        """Tell the breaker about a response that has a failing status, or whose body is still arriving. A
        stream is judged by its head alone: it may last for hours, and a backend's restart breaks all its
        streams at once."""
        target, now_s = self._target, self._proxy.now()
        if head.code in self._proxy.failing:
            self._is_reported = True
            target.fail(now_s, self._described(f"it answered {head.code}"))
            return
        self._is_reported = head.code == 101 or self._is_stream(head)
        if self._is_reported or not target.breaker.is_closed:
            target.succeed(now_s)

    def _is_stream(self, head: AnswerHead) -> bool:
        return self._proxy.has_streams or b"text/event-stream" in head.lines

    def _report_failure(self, failure: KvError, is_stale: bool) -> None:
        target, now_s = self._target, self._proxy.now()
        if isinstance(failure, BackendFailure):
            if not (self._is_reported or is_stale or self._is_excused(failure)):
                target.fail(now_s, self._described(failure.detail), is_sent=failure.is_sent)
                return
            if not (is_stale and self._may_repeat(failure, is_stale)):
                target.report(now_s, self._described(failure.detail))
        if self._head is None:
            target.breaker.abandon()
        elif not self._is_reported:
            target.succeed(now_s)

    def _is_excused(self, failure: BackendFailure) -> bool:
        """Whether a healthy backend could also cause this failure."""
        if isinstance(failure, OwnShortage):
            return True
        if isinstance(failure, BackendTimeout):
            return self._head is not None and self._head.length is None  # a stream that has nothing to send
        upload = self._call.request.upload
        # Servers close the connection if a request body is too large or too slow.
        return failure.is_sent and upload is not None and not upload.is_complete

    def _described(self, reason: str) -> str:
        return f"request {self._call.id} for backend {self._proxy.backend.name}: {reason}"

    # --- the request ------------------------------------------------------------------------------

    def _send(self, connection: BackendConnection, timeout_s: float, spent_s: float) -> None:
        if self.done.is_done:
            connection.cancel()
            return
        self._connection = connection
        call, body = self._call, self._call.body
        upload = call.request.upload
        is_complete = upload is None or (upload.is_complete and not upload.waiting_bytes)
        framing = b"\r\n"
        if is_complete:
            if body or call.method not in REPEATABLE:
                framing = b"Content-Length: %d\r\n\r\n" % len(body)
            elif call.request.upgrade is not None:
                framing = _UPGRADE + b"Connection: Upgrade\r\n\r\n"
        elif upload is not None and upload.size is not None:
            framing = b"Content-Length: %d\r\n\r\n" % upload.size
        else:
            self._is_chunked = True
            framing = b"Transfer-Encoding: chunked\r\n\r\n"
            body = _chunk(body) if body else b""
        if self._proxy.rewriting is None:
            head = f"{call.method} {call.path}{call.query} HTTP/1.1\r\n{self._target.host_line}{call.fields}"
        else:
            head = self._proxy.rewriting.request_head(call, self._target)
        request = b"".join((head.encode("utf-8", "surrogateescape"), framing, body))
        is_head = call.method == "HEAD"
        connection.send(request, self, timeout_s, spent_s, is_head=is_head, is_complete=is_complete)
        if call.is_half_closed:
            connection.limit_waits(HALF_CLOSED_S)
        if not is_complete:
            assert upload is not None
            upload.start(self._pass_on, self._give_up)

    def _pass_on(self, piece: bytes, is_last: bool) -> None:
        connection, upload = self._connection, self._call.request.upload
        if self.done.is_done or connection is None or upload is None:
            return
        if self._is_chunked:
            piece = (_chunk(piece) if piece else b"") + (b"0\r\n\r\n" if is_last else b"")
        if not connection.write(piece) and not is_last:
            upload.pause()
            connection.on_drain(upload.resume)
        if is_last:
            connection.end()

    # --- the answer -------------------------------------------------------------------------------

    def on_interim(self, head: AnswerHead) -> None:
        if head.code != 100:  # the gateway sends its own 100 Continue
            self._call.request.inform(b"".join((head.status_line, self._rewritten(head).lines, b"\r\n")))

    def on_switch(self, head: AnswerHead) -> None:
        call, connection, upgrade = self._call, self._connection, self._call.request.upgrade
        assert connection is not None
        if upgrade is None or b"\nsec-websocket-accept:" not in b"\n" + head.lines.lower():
            raise InvalidArgument("it switched protocols unexpectedly")
        self._head = head
        self._report_head(head)
        own = f"X-Request-Id: {call.id}\r\n{call.answer_fields}".encode()
        lines = b"".join((head.status_line, self._rewritten(head).lines, own, _UPGRADE))
        self._stream = call.respond_stream(RelayedResponse(101, lines, b"", True))
        idle_s = self._proxy.stream_idle_s or max(WEBSOCKET_IDLE_S, self._proxy.timeout_s)
        late = BackendTimeout("it did not close its WebSocket", is_sent=True)
        self._tunnel = Tunnel(
            self._target.loop, upgrade, self._stream, connection, idle_s, lambda: self._give_up(late)
        )
        call.at_end(self._tunnel.stop)
        if call.on_stream is not None and not self.done.is_done:
            call.on_stream(call, self._give_up)
        if call.is_half_closed:
            self._tunnel.on_end_of_input()

    def _rewritten(self, head: AnswerHead) -> AnswerHead:
        rewriting = self._proxy.rewriting
        if rewriting is None:
            return head
        return replace(head, lines=rewriting.response_lines(head.lines, self._call, self._target))

    def on_answer(self, head: AnswerHead, piece: bytes, is_last: bool) -> None:
        call, proxy = self._call, self._proxy
        if b"//" in head.lines:
            head = replace(head, lines=proxy.backend.links.made_relative(head.lines, call.scheme))
        if proxy.rewriting is not None:
            head = self._rewritten(head)
        self._head = head
        if head.code in proxy.failing or not is_last:
            self._report_head(head)
        own = f"X-Request-Id: {call.id}\r\n{call.answer_fields}".encode()
        length = len(piece) if is_last else None
        lines, is_sized = headers.answer_head(head, own, _date_line, length, is_to_head=call.method == "HEAD")
        response = RelayedResponse(head.code, lines, piece, is_sized)
        if is_last:
            call.respond(response)
            self._end(None)
            return
        self._stream = call.respond_stream(response)
        if call.on_stream is not None and not self.done.is_done:
            call.on_stream(call, self._give_up)
        if call.is_late:
            self.leave()
        elif proxy.stream_idle_s and self._is_stream(head) and not call.is_half_closed:
            assert self._connection is not None
            self._connection.set_timeout(proxy.stream_idle_s)

    def on_piece(self, piece: bytes, is_last: bool) -> None:
        stream, connection = self._stream, self._connection
        assert stream is not None
        if self._tunnel is not None:
            piece = self._tunnel.from_backend(piece)
        self._call.sent_bytes += len(piece)
        is_taken = not piece or stream.write(piece)
        if is_last:
            stream.end()
            self._end(None)
        elif not is_taken and connection is not None:
            connection.pause_reading()
            stream.on_drain(connection.resume_reading)

    def on_failure(self, failure: BackendFailure) -> None:
        if self.done.is_done:
            return  # the caller left while the connection was being opened
        if self._call.is_half_closed and isinstance(failure, BackendTimeout):
            self.leave()
            return
        self._end(failure)
        if self._stream is not None:
            self._stream.cut()


def _date_line() -> bytes:
    return _date_line_at(int(time.time()))  # noqa: TID251 - the Date header shows wall time


@lru_cache(1)
def _date_line_at(wall_s: int) -> bytes:
    return f"Date: {formatdate(wall_s, usegmt=True)}\r\n".encode()


def _chunk(piece: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(piece), piece)
