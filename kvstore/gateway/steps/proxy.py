"""The last step: the request goes to a backend, and its answer to the caller as it comes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from kvstore.errors import KvError
from kvstore.gateway import headers
from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.backends.connection import BackendConnection
from kvstore.gateway.backends.failures import BackendFailure, BackendTimeout
from kvstore.gateway.backends.heads import AnswerHead
from kvstore.gateway.backends.target import Target
from kvstore.gateway.call import Call
from kvstore.gateway.problems import CallerGone
from kvstore.http.messages import BodyStream, RelayedResponse
from kvstore.node.runtime.promises import Promise

REPEATABLE: Final = frozenset({"GET", "HEAD"})
ATTEMPTS_MAX: Final = 3


class Proxy:
    """`date_line` gives the present time as a header line."""

    def __init__(self, backend: Backend, now: Callable[[], float], date_line: Callable[[], bytes]) -> None:
        self.backend = backend
        self.now = now
        self.date_line = date_line

    def __call__(self, call: Call) -> Promise[None]:
        call.backend = self.backend.name
        relay = _Relay(call, self)
        call.on_gone = relay.leave
        relay.begin(self.backend.choose(self.now()))
        return relay.done


class _Relay:
    """One call, in one attempt or more. `done` settles when an answer has been passed on, or fails."""

    __slots__ = (
        "_attempts",
        "_call",
        "_connection",
        "_is_chunked",
        "_proxy",
        "_status",
        "_stream",
        "_target",
        "done",
    )

    def __init__(self, call: Call, proxy: Proxy) -> None:
        self._call = call
        self._proxy = proxy
        self._attempts = 0
        self._connection: BackendConnection | None = None
        self._stream: BodyStream | None = None
        self._is_chunked = False
        self._status = 0
        self.done: Promise[None] = Promise()

    def begin(self, target: Target) -> None:
        self._target = target
        self._attempts += 1
        target.running += 1
        if not target.breaker.is_closed:
            target.breaker.begin(self._proxy.now())
        timeout_s, deadline_s = self._proxy.backend.timeout_s, self._call.deadline_s
        if deadline_s < math.inf:
            timeout_s = max(0.001, min(timeout_s, deadline_s - self._proxy.now()))
        connection = target.idle_connection()
        if connection is not None:
            self._send(connection, timeout_s, 0.0)
            return
        self._connection = None
        began_s = self._proxy.now()
        target.connect(
            timeout_s,
            lambda opened: self._send(opened, timeout_s, self._proxy.now() - began_s),
            self.on_failure,
        )

    def leave(self) -> None:
        """Nobody waits for the answer any more."""
        if self._call.is_late:
            self._give_up(BackendTimeout("it was not there in time", is_sent=self._connection is not None))
        else:
            self._give_up(CallerGone("the caller left before it was answered whole"))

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
        target.running -= 1
        if not isinstance(failure, BackendFailure) or failure.is_sent:
            call.is_sent = True
        if failure is None and self._status < 500 and not target.breaker.failures:
            self.done.resolve(None)
            return
        is_stale = self._is_stale(failure)
        self._tell_breaker(target.breaker, failure, is_stale)
        if failure is None:
            self.done.resolve(None)
        elif call.request.is_answered:
            call.code = failure.code
            self.done.resolve(None)
        elif self._may_repeat(failure, is_stale):
            try:
                self.begin(self._proxy.backend.choose(self._proxy.now(), but=target))
            except KvError as error:
                self.done.fail(error)
        else:
            self.done.fail(failure)

    def _is_stale(self, failure: KvError | None) -> bool:
        """It failed on a kept connection, which the backend may have closed before: that says nothing."""
        connection = self._connection
        return (
            isinstance(failure, BackendFailure)
            and not isinstance(failure, BackendTimeout)
            and connection is not None
            and connection.is_reused
            and not connection.has_answered
        )

    def _tell_breaker(self, breaker: Breaker, failure: KvError | None, is_stale: bool) -> None:
        if self._status >= 500 or (isinstance(failure, BackendFailure) and not is_stale):
            breaker.fail(self._proxy.now())
        elif self._status:
            breaker.succeed(self._proxy.now())
        else:
            breaker.abandon()

    def _may_repeat(self, failure: KvError, is_stale: bool) -> bool:
        if not isinstance(failure, BackendFailure) or isinstance(failure, BackendTimeout):
            return False
        if self._attempts == ATTEMPTS_MAX or not (is_stale or len(self._proxy.backend.targets) > 1):
            return False
        call = self._call
        return not failure.is_sent or (call.method in REPEATABLE and call.request.upload is None)

    # --- the request ------------------------------------------------------------------------------

    def _send(self, connection: BackendConnection, timeout_s: float, spent_s: float) -> None:
        if self.done.is_done:
            connection.cancel()
            return
        self._connection = connection
        call, body = self._call, self._call.body
        upload = call.request.upload
        is_whole = upload is None or (upload.is_whole and not upload.waiting_bytes)
        line = f"{call.method} {call.path}{call.query} HTTP/1.1\r\n".encode("utf-8", "surrogateescape")
        framing = b"\r\n"
        if is_whole:
            if body or call.method not in REPEATABLE:
                framing = b"Content-Length: %d\r\n\r\n" % len(body)
        elif upload is not None and upload.size is not None:
            framing = b"Content-Length: %d\r\n\r\n" % upload.size
        else:
            self._is_chunked = True
            framing = b"Transfer-Encoding: chunked\r\n\r\n"
            body = _chunk(body) if body else b""
        request = b"".join(
            (line, self._target.host_line, call.fields.encode("utf-8", "surrogateescape"), framing, body)
        )
        is_head = call.method == "HEAD"
        connection.send(request, self, timeout_s, spent_s, is_head=is_head, is_whole=is_whole)
        if not is_whole:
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
        if head.code != 100:  # the gateway itself has asked for the body
            self._call.request.inform(b"".join((head.status_line, head.lines, b"\r\n")))

    def on_answer(self, head: AnswerHead, piece: bytes, is_last: bool) -> None:
        call = self._call
        self._status = head.code
        own = f"X-Request-Id: {call.id}\r\n{call.answer_fields}".encode()
        length = len(piece) if is_last else None
        lines, is_sized = headers.answer_head(
            head, own, self._proxy.date_line, length, is_to_head=call.method == "HEAD"
        )
        response = RelayedResponse(head.code, lines, piece, is_sized)
        if is_last:
            call.respond(response)
            self._end(None)
            return
        self._stream = call.respond_stream(response)

    def on_piece(self, piece: bytes, is_last: bool) -> None:
        stream, connection = self._stream, self._connection
        assert stream is not None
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
            return  # the caller left while a connection was opened
        self._end(failure)
        if self._stream is not None:
            self._stream.cut()


def _chunk(piece: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(piece), piece)
