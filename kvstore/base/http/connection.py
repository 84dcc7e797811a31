"""One HTTP connection: dispatches its requests, and writes the responses in the order of the requests.

Each parsed request is an `Exchange`, which passes through up to two queues. It waits in `_held` until it may
run: only safe requests (GET, HEAD, OPTIONS) run concurrently (RFC 9112 9.3.2). It is then in `_open` until
its response and all earlier responses are written. Reading stops when too many requests wait, when a large
body waits for memory, or when the peer does not read the responses.
"""

import asyncio
import logging
from collections import deque
from typing import TYPE_CHECKING, Any

from kvstore.base.budget import Reservation
from kvstore.base.http.exchanges import Exchange, LargeExchange, UpgradeExchange, UploadExchange
from kvstore.base.http.messages import NO_HEADERS, Request, Response
from kvstore.base.http.parser import Head, HttpVersion10, HttpVersion11
from kvstore.base.http.reader import RequestReader
from kvstore.base.http.refusals import UnknownVersion
from kvstore.base.http.stream import Stream
from kvstore.base.http.upgrade import Upgrade
from kvstore.base.http.upload import Upload
from kvstore.base.tcp import connection as tcp
from kvstore.errors import InvalidArgument, KvError, Unavailable

if TYPE_CHECKING:
    from kvstore.base.http.server import HttpServer

log = logging.getLogger("kvstore.http.connection")

_SAFE = frozenset({"GET", "HEAD", "OPTIONS"})
_NO_BODY = frozenset({204, 304})


class _Unread:
    """A placeholder for a request head that could not be parsed."""

    method, path, headers, version = "POST", "", NO_HEADERS, HttpVersion11


_UNREAD: Any = _Unread()


class Connection(tcp.Connection):
    listener: HttpServer

    def __init__(self, server: HttpServer) -> None:
        super().__init__(server)
        self._limits = server.limits
        self._reader = RequestReader(self)
        self._open: deque[Exchange] = deque()
        self._held: deque[Exchange] = deque()
        self._upgrade: Upgrade | None = None
        """The receiver of all input after a WebSocket handshake."""
        self._kept_back = b""
        """Unparsed input beyond the pipelining limit. Reading is paused while there is any."""
        self._is_pumping = self._is_stopping = self._is_body_paused = False
        self.is_in_head = True

    # --- events of the transport ------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if not self.is_refusing:
            self.wait_for_peer()

    def connection_lost(self, error: BaseException | None) -> None:
        super().connection_lost(error)
        self._reader.close()
        if self._upgrade is not None:
            self._upgrade.end()
        for exchange in tuple(self._open):
            exchange.has_left = error is not None
            if exchange.stream is not None:
                exchange.stream.wake()
            if exchange.on_gone is not None:
                if exchange.reservation is not None:
                    exchange.reservation.release()  # Its handler need not answer any more.
                exchange.on_gone()
        self._forget_requests()

    def eof_received(self) -> bool:
        """Handle a half-close by the peer. Return True, which keeps the socket open, if responses are still
        due. If the half-close cuts an upload short, close the socket anyway."""
        self.is_refusing = True
        if not (self._open or self._held) or self._reader.upload is not None:
            return False
        self.is_lingering = False  # no input is unread, so closing cannot cause a reset
        (self._held or self._open)[-1].is_last = True
        self.may_be_abandoned = all(each.method in _SAFE for each in (*self._open, *self._held))
        for exchange in tuple(self._open):
            if exchange.on_end_of_input is not None:
                exchange.on_end_of_input()
        return True

    def resume_writing(self) -> None:
        self.is_paused = False
        is_answered = not (self._open or self._held)
        if self.is_lingering and is_answered:
            self._linger()
            return
        if (self._reader.body is not None and not self._is_body_paused) or (self.is_in_head and is_answered):
            self.wait_for_peer()
        else:
            self.stop_waiting_for_peer()
        if self._open and self._open[0].stream is not None:
            self._open[0].stream.wake()
        self._pump()

    def data_received(self, data: bytes) -> None:
        if self.is_refusing:
            if self._upgrade is not None:
                self._upgrade.push(data)
            return
        if self._is_stopping and not self._is_pumping:
            # The server is stopping. Hold back all requests in `data` until they are parsed, so that only the
            # response to the last of them has `Connection: close`.
            self._is_pumping = True
            self.data_received(data)
            self._is_pumping = False
            self._pump()
            return
        at, end = 0, len(data)
        if self._reader.body is not None:
            at = self._reader.continue_body(data, 0)
        room = self._limits.pipeline_max - len(self._open) - len(self._held)
        while at < end and not self.is_refusing:
            if room <= 0:
                self._keep_back(data[at:])
                return
            at = self._reader.read_request(data, at)
            room -= 1

    # --- requests and answers ---------------------------------------------------------------------

    def accept(
        self, head: Head, body: bytes, upload: Upload | None = None, reservation: Reservation | None = None
    ) -> None:
        """Dispatch a parsed request, or hold it until earlier requests are answered."""
        self.is_in_head = False
        if self.is_slow:
            self.stop_waiting_for_peer()
        version = head.version
        is_last = head.should_close
        closing = b""
        if version is not HttpVersion11 and version != HttpVersion10:
            kind = UnknownVersion if version.major > 1 else InvalidArgument
            self.refuse(kind("this server speaks HTTP/1.1 and HTTP/1.0"), head)
            if reservation is not None:
                reservation.release()
            return
        if is_last:
            closing = b"Connection: close\r\n"
            self.is_refusing = upload is None
        elif version is not HttpVersion11:
            closing = b"Connection: keep-alive\r\n"
        if reservation is not None:
            large = LargeExchange(head, body, self, is_last, closing)
            large.reservation, large.waited_s = reservation, self._reader.waited_s
            self._held.append(large)
            self._pump()
            return
        if upload is None:
            exchange = Exchange(head, body, self, is_last, closing)
        else:
            exchange = self._reader.upload = UploadExchange(head, upload, self, is_last, closing)
        if self._open or self._held or self.is_paused or self._is_pumping:
            self._held.append(exchange)
            self._pump()
        else:
            self._open.append(exchange)
            self.listener.dispatch(exchange)

    def accept_handshake(self, head: Head, early: bytes) -> None:
        if self.transport is None:
            return
        self.is_in_head = False
        self.is_refusing = self.is_lingering = True
        self.stop_waiting_for_peer()
        self._upgrade = upgrade = Upgrade(self.transport)
        upgrade.push(early)
        if self._is_stopping:
            upgrade.stop()
        self._held.append(UpgradeExchange(head, upgrade, self))
        self._pump()

    def _pump(self) -> None:
        """Dispatch the held requests that may run now: one unsafe request, or any number of safe ones.

        No request starts while an HTTP/1.0 request is open, because a streamed HTTP/1.0 response ends by
        closing the connection."""
        if self._is_pumping:
            return
        self._is_pumping = True
        held, running = self._held, self._open
        while held and not self.is_paused:
            exchange = held[0]
            last = running[-1] if running else None
            if last and not (last.takes_chunks and last.method in _SAFE and exchange.method in _SAFE):
                break
            if exchange.reservation is not None and exchange.reservation.is_paused:
                break
            held.popleft()
            running.append(exchange)
            if isinstance(exchange, LargeExchange):
                self._dispatch_large(exchange)
            elif exchange.ready is None:
                self.listener.dispatch(exchange)
            else:
                self._write_ready()
        self._is_pumping = False

    def _dispatch_large(self, exchange: LargeExchange) -> None:
        reservation = exchange.reservation
        if reservation.is_refused:
            error = reservation.error or reservation.budget.refusal()
            exchange.respond(self.listener.refusal(error, exchange.headers))
        else:
            reservation.resize(len(exchange.body))
            exchange.waited_s += reservation.waited_s
            self.listener.dispatch(exchange)

    def answer(self, request: Request, response: Response) -> None:
        transport = self.transport
        if transport is None:
            return
        assert isinstance(request, Exchange)
        if self._is_stopping and not request.is_last:
            self._announce_close(request)
        encoded = self._encoded(request.method, response, request.closing)
        running = self._open
        if running[0] is not request:
            request.ready = encoded
            return
        transport.write(encoded)
        self.finish()

    def _announce_close(self, exchange: Exchange) -> None:
        """While the server stops: add `Connection: close` to this response, unless more requests follow."""
        is_more_asked = self._reader.body is not None or self.is_in_head or self._kept_back
        if (self._held or self._open)[-1] is exchange and not is_more_asked:
            exchange.is_last, exchange.closing = True, b"Connection: close\r\n"
            self.is_refusing = True

    def _encoded(self, method: str, response: Response, closing: bytes) -> bytes:
        status, body = response.status, response.body
        if response.is_relayed:
            return b"".join((response.head, closing, b"\r\n", body))
        first = self.listener.status_lines.get(status) or self.listener.status_line(status)
        if status in _NO_BODY:
            return b"".join((first, response.head, closing, b"\r\n"))
        sent = b"" if method == "HEAD" else body
        return b"%b%b%bContent-Length: %d\r\n\r\n%b" % (first, response.head, closing, len(body), sent)

    def finish(self) -> None:
        """Remove the first exchange from `_open`, now that its response is written, and go on to the next."""
        exchange = self._open.popleft()
        if exchange.is_last or (self._is_stopping and self.is_idle):
            self._close_after_answer()
            return
        if self._open:
            self._write_ready()
        elif self._held:
            self._pump()
        elif self.is_in_head:
            self.wait_for_peer()
        else:
            self.since_s = self.listener.now_s
        if self._kept_back:
            self._resume_input_if_room()

    def _write_ready(self) -> None:
        """Write the response that is now first in line, if it is ready. `finish` continues with the next."""
        exchange = self._open[0]
        if exchange.stream is not None:
            exchange.stream.come_first()
        elif exchange.ready is not None and self.transport is not None:
            self.transport.write(exchange.ready)
            self.finish()

    def open_stream(self, request: Request, response: Response) -> Stream:
        assert isinstance(request, Exchange)
        if self._is_stopping and not request.is_last:
            self._announce_close(request)
        request.stream = stream = Stream(self, request, response)
        if self._open and self._open[0] is request:
            stream.come_first()
        return stream

    def inform(self, request: Request, interim: bytes) -> None:
        """Send an interim (1xx) response. It is dropped if earlier responses are due or the peer is
        HTTP/1.0."""
        assert isinstance(request, Exchange)
        if self.transport is not None and self._open[0] is request and request.takes_chunks:
            self.transport.write(interim)

    # --- refusing, closing ------------------------------------------------------------------------

    def refuse(self, error: KvError, head: Head | None = None, begun: bytes = b"") -> None:
        """Answer an unreadable request with `error`, after the earlier requests, and then close. If its head
        could not be parsed, `begun` has the offending bytes, which show whether the method was HEAD."""
        self.is_refusing = True
        self._reader.drop_body()
        self.regulate_body()
        self.account(0)
        self.stop_waiting_for_peer()
        self.listener.refused += 1
        log.debug("refused a request of %s: %s", self.address, error.detail)
        method = head.method if head else "HEAD" if self._reader.is_head_request(begun) else "POST"
        response = self.listener.refusal(error, NO_HEADERS if head is None else head.headers)
        exchange = Exchange(_UNREAD, b"", self, True, b"Connection: close\r\n")
        exchange.ready = self._encoded(method, response, exchange.closing)
        exchange.is_answered = True
        self.is_lingering = True
        self._held.append(exchange)
        self._pump()

    def refuse_busy(self) -> None:
        self.refuse(Unavailable("this node has as many connections as it may", limit="connections_max"))

    def expire(self) -> None:
        """End a wait for input that has timed out. If no byte of a request has arrived, abort the connection
        without a response."""
        self.listener.dropped += 1
        if self.is_in_head and self._reader.head_bytes == 0:
            self.abort()
        else:
            self._reader.expire()

    def abort(self) -> None:
        if self._open and self._open[0].stream is not None:
            self._open[0].stream.mark_cut()
        super().abort()

    def _close_after_answer(self) -> None:
        transport = self.transport
        if transport is None:
            return
        self.is_refusing = True
        self._forget_requests()
        if self._reader.upload is not None:
            self._reader.head = self._reader.body = self._reader.upload = None
            self.account(0)
            self.is_lingering = True
            transport.resume_reading()
        if self._upgrade is not None:
            self._upgrade.end()
            transport.resume_reading()
        # Lingering means discarding input for a while before closing, so that unread input does not reset the
        # connection. It is also needed when the server stops, since the peer may still be sending requests.
        self.is_lingering = self.is_lingering or self._is_stopping
        if self.is_lingering:
            self._half_close(transport)
        else:
            transport.close()

    def _forget_requests(self) -> None:
        """A request that runs takes memory until its handler answers, with or without a connection."""
        for exchange in self._open:
            if exchange.reservation is not None:
                exchange.reservation.release_after(self.listener.timeout_s_of(exchange.headers))
        for exchange in self._held:
            if exchange.reservation is not None:
                exchange.reservation.release()
        self._held.clear()
        self._open.clear()

    def stop(self) -> None:
        """Prepare to close. The last response gets `Connection: close`, so that the peer closes its end."""
        self._is_stopping = True
        if self._upgrade is not None:
            self._upgrade.stop()

    def end_idle(self) -> None:
        if self._open_transport() is None:
            return  # It closes once its output is sent. Lingering would cut that short.
        if self.is_idle or (self.is_in_head and not (self._reader.head_bytes or self._open or self._held)):
            self._close_after_answer()

    # --- flow -------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        is_asking = self._reader.body is not None or self.is_in_head or self._kept_back
        return not (self._open or self._held or is_asking or self.is_lingering)

    @property
    def wait_limit_s(self) -> float:
        return self._limits.header_s if self.is_in_head else self._limits.body_s

    @property
    def has_unreserved_body(self) -> bool:
        return self._reader.body is not None and self._reader.reservation is None

    @property
    def has_requests(self) -> bool:
        return bool(self._open or self._held)

    @property
    def first_open(self) -> Exchange | None:
        return self._open[0] if self._open else None

    def regulate_body(self) -> None:
        """Read no more of a body while it waits for memory. The peer's time to send it begins afterwards."""
        reservation = self._reader.reservation
        is_paused = reservation is not None and reservation.is_paused
        if is_paused != self._is_body_paused:
            self._is_body_paused = is_paused
            self.hold_input(is_paused)
            if is_paused:
                self.stop_waiting_for_peer()
            elif reservation is not None:
                self.wait_for_peer()

    def on_turn(self) -> None:
        """The budget has granted or refused one of this connection's requests."""
        self._reader.discard_if_refused()
        for exchange in self._held:
            if exchange.reservation is not None and exchange.reservation.is_refused:
                exchange.body = b""
        if self._open_transport():
            self.regulate_body()
            self._pump()

    def _keep_back(self, data: bytes) -> None:
        """Save `data` unparsed, and stop reading until half of the pipelined requests are answered."""
        if self.transport is None:
            return
        self._kept_back = data
        self.transport.pause_reading()
        self._resume_input_if_room()

    def _resume_input_if_room(self) -> None:
        if len(self._open) + len(self._held) <= self._limits.pipeline_max // 2:
            self.listener.loop.call_soon(self._resume_input)

    def _resume_input(self) -> None:
        """Parse the input that was kept back, then resume reading."""
        if self.transport is None or not self._kept_back:
            return
        data, self._kept_back = self._kept_back, b""
        self.data_received(data)
        if not (self._kept_back or self._is_body_paused) and self.transport is not None:
            self.transport.resume_reading()
