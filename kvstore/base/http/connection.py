"""One client connection: parses requests, and writes the responses in the order of their requests.

A "head" is a request line with its header fields. Each parsed request is an `Exchange`, which passes through
up to two queues. It waits in `_held` until it may run: only safe requests (GET, HEAD, OPTIONS) run
concurrently (RFC 9112 9.3.2). It is then in `_open` until its response and all earlier responses are written.
Reading stops when too many requests wait, or when the peer does not read the responses.

A connection that waits for its peer registers in `HttpServer.slow`. The server enforces the deadlines and
chooses which connection to drop when there are too many.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from multidict import istr

from kvstore.base.http.body import Body, ChunkedBody, SizedBody
from kvstore.base.http.known_heads import feed
from kvstore.base.http.messages import NO_HEADERS, BodyStream, Request, Response
from kvstore.base.http.parser import Head, HttpVersion10, HttpVersion11, parse_error, request_parser
from kvstore.base.http.refusals import (
    ExpectationFailed,
    UnknownVersion,
    body_too_large,
    check_codings,
    check_transfer_codings,
    headers_too_large,
    tls_expected,
)
from kvstore.base.http.stream import Stream, StreamedExchange
from kvstore.base.http.upgrade import Upgrade, is_handshake
from kvstore.base.http.upload import Upload
from kvstore.errors import InvalidArgument, KvError, MethodNotAllowed, RequestTimeout

if TYPE_CHECKING:
    from kvstore.base.http.server import HttpServer

log = logging.getLogger("kvstore.http.connection")

_SAFE = frozenset({"GET", "HEAD", "OPTIONS"})
_NO_BODY = frozenset({204, 304})
_HEAD_END = b"\r\n\r\n"
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_CONTENT_LENGTH = istr("Content-Length")
_CONTENT_ENCODING = istr("Content-Encoding")
_TRANSFER_ENCODING = istr("Transfer-Encoding")


class Exchange(Request):
    """A request, plus the state that its connection needs to answer it."""

    __slots__ = ("closing", "is_last", "ready", "stream", "takes_chunks")

    def __init__(
        self, head: Head, body: bytes, connection: Connection, is_last: bool, closing: bytes
    ) -> None:
        # Sets the fields of `Request` without calling its constructor, to save a call per request.
        self.method = head.method
        self.target = head.path
        self.headers = head.headers
        self.body = body
        self.address = connection.address
        self.client_name = connection.client_name
        self.sink = connection
        self.is_answered = False
        self.on_end_of_input = self.on_gone = None
        self.is_last = is_last
        """The connection closes after this response."""
        self.closing = closing
        """The response's Connection header line, or empty."""
        self.takes_chunks = head.version is HttpVersion11
        self.ready: bytes | None = None
        """The encoded response, while it waits for earlier responses to be written."""
        self.stream: Stream | None = None


class UploadExchange(Exchange):
    """A request that is dispatched before its body has arrived."""

    __slots__ = ("_upload",)

    def __init__(
        self, head: Head, upload: Upload, connection: Connection, is_last: bool, closing: bytes
    ) -> None:
        super().__init__(head, b"", connection, is_last, closing)
        self._upload = upload

    @property
    def upload(self) -> Upload:
        return self._upload

    def respond(self, response: Response) -> None:
        self._close_if_unread()
        super().respond(response)

    def respond_stream(self, response: Response) -> BodyStream:
        self._close_if_unread()
        return super().respond_stream(response)

    def _close_if_unread(self) -> None:
        """Close the connection after this response if the body has not fully arrived: a next request could be
        read only after the rest of that body."""
        if not self._upload.is_complete:
            self.is_last, self.closing = True, b"Connection: close\r\n"


class UpgradeExchange(Exchange):
    """A WebSocket handshake. It is the last request of its connection, whatever the response."""

    __slots__ = ("upgrade",)

    def __init__(self, head: Head, upgrade: Upgrade, connection: Connection) -> None:
        super().__init__(head, b"", connection, True, b"Connection: close\r\n")
        self.upgrade = upgrade

    def respond_stream(self, response: Response) -> BodyStream:
        if response.status == 101:
            self.closing = b"Connection: Upgrade\r\n"
        return super().respond_stream(response)


class _Unread:
    """A placeholder for a request head that could not be parsed."""

    method, path, headers, version = "POST", "", NO_HEADERS, HttpVersion11


_UNREAD: Any = _Unread()


class Connection(asyncio.Protocol):
    """The asyncio protocol of one client connection.

    A connection is waiting for a head, for a body or for its handlers' responses, or it is idle or lingering.
    A lingering connection has sent its last response, and discards input for a while before it closes."""

    __slots__ = (
        "_body",
        "_body_limit",
        "_buffered_bytes",
        "_first_bytes",
        "_head",
        "_head_bytes",
        "_held",
        "_expects_continue",
        "_is_pumping",
        "_is_refusing",
        "_is_stopping",
        "_kept_back",
        "_last_bytes",
        "_limits",
        "_open",
        "_parse",
        "_parser",
        "_server",
        "_upgrade",
        "_upload",
        "_uploaded_bytes",
        "address",
        "client_name",
        "is_in_head",
        "is_lingering",
        "is_paused",
        "is_slow",
        "plain_paths",
        "since_s",
        "transport",
        "unread_bytes",
    )

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._limits = server.limits
        self._parser = self._new_parser()
        self._parse = server.known_heads.parse
        self.transport: asyncio.Transport | None = None
        self._open: deque[Exchange] = deque()
        self._held: deque[Exchange] = deque()
        self._head_bytes = 0
        """How many bytes of an incomplete head have arrived. `_first_bytes` keeps their start, to recognize a
        HEAD request, and `_last_bytes` their end, to find a head's end that is split across two reads."""
        self._first_bytes = self._last_bytes = b""
        self._head: Head | None = None
        """The head of the request whose body is being received."""
        self._body: Body | None = None
        self._body_limit = ("", 0)
        self._upload: UploadExchange | None = None
        """The request whose body is being received, if that request was already dispatched."""
        self._upgrade: Upgrade | None = None
        """The receiver of all input after a WebSocket handshake."""
        self._uploaded_bytes = 0
        """Bytes of the current upload received since `since_s`."""
        self._expects_continue = False
        """The peer waits for `100 Continue` before it sends the body."""
        self._buffered_bytes = 0
        self._kept_back = b""
        """Unparsed input beyond the pipelining limit. Reading is paused while there is any."""
        self.is_paused = False
        """Writing is paused, because the peer does not read what we wrote."""
        self._is_pumping = False
        self._is_refusing = False
        """Further input is discarded, because a request was refused or the last request has arrived."""
        self._is_stopping = False
        self.is_in_head = True
        self.is_lingering = False
        self.is_slow = True
        """The connection is waiting for its peer, and is listed in `HttpServer.slow`."""
        self.since_s = 0.0
        """When the current wait for the peer, or the idle time, began."""
        self.unread_bytes = 0
        """While writing is paused: the size of the write buffer at time `since_s`, to measure the peer's
        reading."""
        self.address = ""
        self.client_name = ""
        """The common name of the peer's certificate, or empty."""
        self.plain_paths: frozenset[str] | None = None
        """The only paths allowed to a peer that uses plaintext on a TLS port. None allows all paths."""

    # --- events of the transport ------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport) or hasattr(transport, "write")
        self.transport = transport  # type: ignore[assignment]
        peer = transport.get_extra_info("peername")
        self.address = peer[0] if isinstance(peer, tuple) else ""
        self.since_s = self._server.loop.time()
        self._server.admit(self)

    def connection_lost(self, error: BaseException | None) -> None:
        self.transport = None
        self._account_body(0)
        self._server.forget(self)
        if self._upgrade is not None:
            self._upgrade.end()
        for exchange in tuple(self._open):
            if exchange.stream is not None:
                exchange.stream.wake()
            if exchange.on_gone is not None:
                exchange.on_gone()
        self._open.clear()
        self._held.clear()

    def eof_received(self) -> bool:
        """Handle a half-close by the peer. Return True, which keeps the socket open, if responses are still
        due. If the half-close cuts an upload short, close the socket anyway."""
        self._is_refusing = True
        if not (self._open or self._held) or self._upload is not None:
            return False
        self.is_lingering = False  # no input is unread, so closing cannot cause a reset
        (self._held or self._open)[-1].is_last = True
        for exchange in tuple(self._open):
            if exchange.on_end_of_input is not None:
                exchange.on_end_of_input()
        return True

    def pause_writing(self) -> None:
        self.is_paused = True
        if self.transport is not None:
            self.unread_bytes = self.transport.get_write_buffer_size()
            self._wait_for_peer()

    def resume_writing(self) -> None:
        self.is_paused = False
        is_answered = not (self._open or self._held)
        if self.is_lingering and is_answered:
            self._linger()
            return
        if self._body is not None or (self.is_in_head and is_answered):
            self._wait_for_peer()
        else:
            self._stop_waiting_for_peer()
        if self._open and self._open[0].stream is not None:
            self._open[0].stream.wake()
        self._pump()

    def data_received(self, data: bytes) -> None:
        if self._is_refusing:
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
        if self._body is not None:
            at = self._continue_body(data, 0)
        room = self._limits.pipeline_max - len(self._open) - len(self._held)
        while at < end and not self._is_refusing:
            if room <= 0:
                self._keep_back(data[at:])
                return
            at = self._read_request(data, at)
            room -= 1

    # --- heads and bodies -------------------------------------------------------------------------

    def _new_parser(self) -> Any:
        limits = self._limits
        return request_parser(limits.target_bytes_max, limits.field_bytes_max, limits.headers_max)

    def _read_request(self, data: bytes, at: int) -> int:
        """Parse one request, or its available part, from position `at`. Return the position after it."""
        found = data.find(_HEAD_END, at)
        end = found + 4 if found >= 0 else len(data)
        if self._last_bytes:
            over_the_seam = (self._last_bytes + data[at : at + 3]).find(_HEAD_END)
            if over_the_seam >= 0:
                end = at + over_the_seam + 4 - len(self._last_bytes)
        piece = data if end - at == len(data) else data[at:end]
        try:
            head = feed(self._parser, piece) if self._head_bytes else self._parse(self._parser, piece)
        except Exception as error:  # noqa: BLE001 - whatever hostile bytes make the parser raise
            self._refuse(parse_error(error, piece, self._limits.target_bytes_max), begun=piece)
            return end
        head_bytes = self._head_bytes + end - at
        if head_bytes > self._limits.header_bytes_max:
            self._refuse(headers_too_large(self._limits.header_bytes_max), begun=piece)
            return end
        if head is None:
            self._continue_head(piece)
            return end
        if self._head_bytes:
            self._head_bytes, self._first_bytes, self._last_bytes = 0, b"", b""
        if self.plain_paths is not None and head.path.partition("?")[0] not in self.plain_paths:
            self._refuse(tls_expected(), head)
            return end
        if head.upgrade:
            if head.method == "CONNECT":
                self._refuse(MethodNotAllowed("CONNECT is for proxies, and this is none"), head)
                return end
            if self._server.takes_uploads and is_handshake(head):
                self._accept_handshake(head, data[end:])
                return len(data)
            # We ignore the upgrade (RFC 9110 7.8). The parser now expects another protocol, so replace it.
            self._parser = self._new_parser()
        headers = head.headers
        length = headers.get(_CONTENT_LENGTH)
        if length is not None:
            size = int(length)
            behind = end + size
            if (
                behind <= len(data)
                and size <= self._limits.body_bytes_unasked
                and (size == 0 or headers.get(_CONTENT_ENCODING) is None)
            ):
                self._accept(head, data[end:behind])
                return behind
            return self._begin_body(head, SizedBody(size), data, end)
        if headers.get(_TRANSFER_ENCODING) is not None:
            return self._begin_body(head, ChunkedBody(), data, end)
        self._accept(head, b"")
        return end

    def _continue_head(self, piece: bytes) -> None:
        if self._head_bytes == 0:
            piece = piece.lstrip(b"\r\n")
            if not piece:
                return  # some clients send an extra empty line after a body (RFC 9112 2.2)
        if not self.is_in_head:
            self.is_in_head = True
            if not (self._open or self._held):
                self._wait_for_peer()
        self._head_bytes += len(piece)
        self._first_bytes = (self._first_bytes + piece)[:5]
        self._last_bytes = (self._last_bytes + piece)[-3:]

    def _begin_body(self, head: Head, body: Body, data: bytes, at: int) -> int:
        """Start reading a body that is large, chunked, encoded or incomplete. Refuse the request instead if
        its head shows that the body is not acceptable."""
        if self._server.takes_uploads:
            return self._begin_upload(head, body, data, at)
        name, allowed = self._body_limit = self._server.body_limit(head.method, head.path)
        try:
            check_codings(head.headers, is_http_1_0=head.version is HttpVersion10)
            if body.size > allowed:
                raise body_too_large(name, allowed, body.size)
            self._meet_expectation(head, is_body_coming=at == len(data))
        except KvError as error:
            self._refuse(error, head)
            return len(data)
        self._head, self._body = head, body
        self.is_in_head = False
        self._wait_for_peer()
        return self._continue_body(data, at)

    def _begin_upload(self, head: Head, body: Body, data: bytes, at: int) -> int:
        """Dispatch the request before its body. `100 Continue` is sent when the handler starts reading."""
        try:
            check_transfer_codings(head.headers, is_http_1_0=head.version is HttpVersion10)
            expects = self._expects(head, is_body_coming=at == len(data))
            at = body.feed(data, at)
        except KvError as error:
            self._refuse(error, head)
            return len(data)
        if body.is_complete:
            self._accept(head, body.content())
            return at
        upload = Upload(self, body.size if isinstance(body, SizedBody) else None)
        upload.push(body.content(), False)
        self._head, self._body, self._expects_continue = head, body, expects
        self._account_body(upload.waiting_bytes)
        self._accept(head, b"", upload)
        return at

    def _continue_upload(self, exchange: UploadExchange, data: bytes, at: int) -> int:
        body, upload = self._body, exchange.upload
        assert body is not None
        try:
            at = body.feed(data, at)
            if upload.bytes_max is not None and body.size > upload.bytes_max:
                raise body_too_large("body_bytes_max", upload.bytes_max, body.size)
        except KvError as error:
            self._break_upload(exchange, error)
            return len(data)
        if body.is_complete:
            self._head = self._body = self._upload = None
            self._is_refusing = exchange.is_last
            self._stop_waiting_for_peer()
        else:
            self._note_upload_progress(len(data))
        upload.push(body.content(), body.is_complete)
        self._account_body(0 if body.is_complete else upload.waiting_bytes)
        return at

    def _note_upload_progress(self, received_bytes: int) -> None:
        """Restart the upload's deadline each time the peer has sent `body_bytes_min`."""
        self._uploaded_bytes += received_bytes
        if self.is_slow and self._uploaded_bytes >= self._limits.body_bytes_min:
            self._stop_waiting_for_peer()
            self._wait_for_peer()

    def _break_upload(self, exchange: UploadExchange, error: KvError) -> None:
        self._server.refused += 1
        self._is_refusing = True
        self._stop_waiting_for_peer()
        exchange.upload.break_off(error)

    def hold_upload(self) -> None:
        """Stop reading, because the handler consumes the body more slowly than the peer sends it."""
        if self.transport is not None:
            self.transport.pause_reading()
            self._stop_waiting_for_peer()

    def continue_upload(self) -> None:
        if self.transport is None or self._upload is None:
            return
        if self._expects_continue and self._open and self._open[0] is self._upload:
            self.transport.write(_CONTINUE)
        self._expects_continue = False
        self._account_body(self._upload.upload.waiting_bytes)
        self._wait_for_peer()
        self.transport.resume_reading()

    def _meet_expectation(self, head: Head, is_body_coming: bool) -> None:
        # Omit `100 Continue` while earlier requests are unanswered, because it must not overtake their
        # responses. The peer eventually sends the body anyway.
        if self._expects(head, is_body_coming) and not self._open and self.transport is not None:
            self.transport.write(_CONTINUE)

    def _expects(self, head: Head, is_body_coming: bool) -> bool:
        """Return whether the peer waits for `100 Continue` before sending its body. `is_body_coming` is true
        if no byte of the body has arrived yet. Raises: ExpectationFailed."""
        expects = head.headers.get("Expect")
        if expects is None or head.version is not HttpVersion11 or not is_body_coming:
            return False
        if expects.strip().lower() != "100-continue":
            raise ExpectationFailed("the only expectation met here is 100-continue")
        return True

    def _continue_body(self, data: bytes, at: int) -> int:
        """Feed the current body from position `at`. Return the position after the bytes that it consumed."""
        if self._upload is not None:
            return self._continue_upload(self._upload, data, at)
        body, head = self._body, self._head
        assert body is not None
        assert head is not None
        try:
            at = body.feed(data, at)
            name, allowed = self._body_limit
            if body.size > allowed:
                raise body_too_large(name, allowed, body.size)
        except KvError as error:
            self._refuse(error, head)
            return len(data)
        if body.is_complete:
            self._head = self._body = None
            self._account_body(0)
            self._accept(head, body.content())
        else:
            self._account_body(body.taken_bytes)
        return at

    def _account_body(self, buffered_bytes: int) -> None:
        self._server.buffered_bytes += buffered_bytes - self._buffered_bytes
        self._buffered_bytes = buffered_bytes
        if self._server.buffered_bytes > self._limits.buffered_bytes_max:
            self._server.drop_slowest()

    @property
    def has_partial_body(self) -> bool:
        return self._body is not None

    @property
    def has_unread_answer(self) -> bool:
        return self.is_paused

    # --- requests and answers ---------------------------------------------------------------------

    def _accept(self, head: Head, body: bytes, upload: Upload | None = None) -> None:
        """Dispatch a parsed request, or hold it until earlier requests are answered."""
        self.is_in_head = False
        if self.is_slow:
            self._stop_waiting_for_peer()
        version = head.version
        is_last = head.should_close
        closing = b""
        if version is not HttpVersion11 and version != HttpVersion10:
            kind = UnknownVersion if version.major > 1 else InvalidArgument
            self._refuse(kind("this server speaks HTTP/1.1 and HTTP/1.0"), head)
            return
        if is_last:
            closing = b"Connection: close\r\n"
            self._is_refusing = upload is None
        elif version is not HttpVersion11:
            closing = b"Connection: keep-alive\r\n"
        if upload is None:
            exchange = Exchange(head, body, self, is_last, closing)
        else:
            exchange = self._upload = UploadExchange(head, upload, self, is_last, closing)
        if self._open or self._held or self.is_paused or self._is_pumping:
            self._held.append(exchange)
            self._pump()
        else:
            self._open.append(exchange)
            self._server.dispatch(exchange)

    def _accept_handshake(self, head: Head, early: bytes) -> None:
        if self.transport is None:
            return
        self.is_in_head = False
        self._is_refusing = self.is_lingering = True
        self._stop_waiting_for_peer()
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
            held.popleft()
            running.append(exchange)
            if exchange.ready is None:
                self._server.dispatch(exchange)
            else:
                self._write_ready()
        self._is_pumping = False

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
        self.finish(request)

    def _announce_close(self, exchange: Exchange) -> None:
        """While the server stops: add `Connection: close` to this response, unless more requests follow."""
        is_more_asked = self._body is not None or self.is_in_head or self._kept_back
        if (self._held or self._open)[-1] is exchange and not is_more_asked:
            exchange.is_last, exchange.closing = True, b"Connection: close\r\n"
            self._is_refusing = True

    def _encoded(self, method: str, response: Response, closing: bytes) -> bytes:
        status, body = response.status, response.body
        if response.is_relayed:
            return b"".join((response.head, closing, b"\r\n", body))
        first = self._server.status_lines.get(status) or self._server.status_line(status)
        if status in _NO_BODY:
            return b"".join((first, response.head, closing, b"\r\n"))
        length = b"Content-Length: %d\r\n\r\n" % len(body)
        if method == "HEAD":
            body = b""
        return b"".join((first, response.head, closing, length, body))

    def finish(self, exchange: StreamedExchange) -> None:
        """Remove the first exchange from `_open`, now that its response is written, and go on to the next."""
        self._open.popleft()
        if exchange.is_last or (self._is_stopping and self.is_idle):
            self._close_after_answer()
            return
        if self._open:
            self._write_ready()
        elif self._held:
            self._pump()
        elif self.is_in_head:
            self._wait_for_peer()
        else:
            self.since_s = self._server.now_s
        if self._kept_back:
            self._resume_input_if_room()

    def _write_ready(self) -> None:
        """Write the response that is now first in line, if it is ready. `finish` continues with the next."""
        exchange = self._open[0]
        if exchange.stream is not None:
            exchange.stream.come_first()
        elif exchange.ready is not None and self.transport is not None:
            self.transport.write(exchange.ready)
            self.finish(exchange)

    def status_line(self, status: int) -> bytes:
        return self._server.status_line(status)

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._server.loop.call_soon(callback)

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

    def _refuse(self, error: KvError, head: Head | None = None, begun: bytes = b"") -> None:
        """Answer an unreadable request with `error`, after the earlier requests, and then close. If its head
        could not be parsed, `begun` has the offending bytes, which show whether the method was HEAD."""
        self._is_refusing = True
        self._head = self._body = None
        self._account_body(0)
        self._stop_waiting_for_peer()
        self._server.refused += 1
        log.debug("refused a request of %s: %s", self.address, error.detail)
        if head is None:
            method = "HEAD" if (self._first_bytes + begun.lstrip(b"\r\n")).startswith(b"HEAD ") else "POST"
        else:
            method = head.method
        response = self._server.refusal(error, NO_HEADERS if head is None else head.headers)
        exchange = Exchange(_UNREAD, b"", self, True, b"Connection: close\r\n")
        exchange.ready = self._encoded(method, response, exchange.closing)
        exchange.is_answered = True
        self.is_lingering = True
        self._held.append(exchange)
        self._pump()

    def refuse_busy(self, error: KvError) -> None:
        """Refuse a new connection before it has sent a request."""
        self._refuse(error)

    def expire(self) -> None:
        """Refuse a request whose head or body took too long. If no byte of a request has arrived, abort the
        connection without a response."""
        if self.is_in_head and self._head_bytes == 0:
            self.abort()
            return
        if self._upload is not None:
            limits = self._limits
            error = RequestTimeout(
                f"less than {limits.body_bytes_min} bytes of the body came within {limits.body_s:g} s",
                limit_s=limits.body_s,
            )
            self._break_upload(self._upload, error)
            return
        what, limit_s = (
            ("header", self._limits.header_s) if self.is_in_head else ("body", self._limits.body_s)
        )
        self._refuse(
            RequestTimeout(f"the {what} did not arrive whole within {limit_s:g} s", limit_s=limit_s),
            self._head,
        )

    def _close_after_answer(self) -> None:
        transport = self.transport
        if transport is None:
            return
        self._is_refusing = True
        self._held.clear()
        self._open.clear()
        if self._upload is not None:
            self._head = self._body = self._upload = None
            self._account_body(0)
            self.is_lingering = True
            transport.resume_reading()
        if self._upgrade is not None:
            self._upgrade.end()
            transport.resume_reading()
        # When the server stops, the peer may still be sending requests, so linger in that case too.
        self.is_lingering = self.is_lingering or self._is_stopping
        if not self.is_lingering:
            transport.close()
            return
        # Closing with unread input would reset the connection and destroy the response in transit (RFC 9112
        # 9.6). So linger: half-close, and discard input for a while after the response is sent.
        if transport.can_write_eof():
            transport.write_eof()
        transport.set_write_buffer_limits(0)
        if not self.is_paused:
            self._linger()

    def _linger(self) -> None:
        self._stop_waiting_for_peer()
        self.since_s = self._server.loop.time()
        self._server.linger(self)

    def stop(self) -> None:
        """Close the connection after its last response. An idle connection stays open until `end_idle` is
        called, because closing it at once would lose a request that is in transit."""
        self._is_stopping = True
        if self._upgrade is not None:
            self._upgrade.stop()

    def end_idle(self) -> None:
        """Close the connection if it has no request in progress."""
        if self.is_idle or (self.is_in_head and not (self._head_bytes or self._open or self._held)):
            self._close_after_answer()

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    # --- flow -------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        is_asking = self._body is not None or self.is_in_head or self._kept_back
        return not (self._open or self._held or is_asking or self.is_lingering)

    def unread_now(self) -> int:
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def _wait_for_peer(self) -> None:
        self._uploaded_bytes = 0
        self.since_s = self._server.loop.time()
        self.is_slow = True
        self._server.slow[self] = None

    def _stop_waiting_for_peer(self) -> None:
        if self.is_slow and not self.is_paused:
            self.is_slow = False
            self._server.slow.pop(self, None)

    def _keep_back(self, data: bytes) -> None:
        """Save `data` unparsed, and stop reading until half of the pipelined requests are answered."""
        if self.transport is None:
            return
        self._kept_back = data
        self.transport.pause_reading()
        self._resume_input_if_room()

    def _resume_input_if_room(self) -> None:
        if len(self._open) + len(self._held) <= self._limits.pipeline_max // 2:
            self._server.loop.call_soon(self._resume_input)

    def _resume_input(self) -> None:
        """Parse the input that was kept back, then resume reading."""
        if self.transport is None or not self._kept_back:
            return
        data, self._kept_back = self._kept_back, b""
        self.data_received(data)
        if not self._kept_back and self.transport is not None:
            self.transport.resume_reading()
