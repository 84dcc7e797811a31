"""Parses the requests of one connection. A "head" is a request line with its header fields."""

from typing import TYPE_CHECKING, Any

from multidict import istr

from kvstore.base.budget import LARGE_BYTES, WAITING_SHARE, Budget, Reservation
from kvstore.base.http.body import ChunkedBody, SizedBody
from kvstore.base.http.exchanges import UploadExchange
from kvstore.base.http.known_heads import feed
from kvstore.base.http.parser import Head, HttpVersion10, HttpVersion11, parse_error, request_parser
from kvstore.base.http.refusals import (
    ExpectationFailed,
    body_too_large,
    check_codings,
    check_transfer_codings,
    headers_too_large,
    tls_expected,
)
from kvstore.base.http.upgrade import is_handshake
from kvstore.base.http.upload import Upload
from kvstore.errors import KvError, MethodNotAllowed, RequestTimeout

if TYPE_CHECKING:
    from kvstore.base.http.connection import Connection

type Body = SizedBody | ChunkedBody

_SHORT_BYTES = 64 << 10
"""Bodies up to this size, such as many limit checks together, do not queue behind longer ones."""
_HEAD_END = b"\r\n\r\n"
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_CONTENT_LENGTH = istr("Content-Length")
_CONTENT_ENCODING = istr("Content-Encoding")
_TRANSFER_ENCODING = istr("Transfer-Encoding")


class RequestReader:
    """Passes each request to `Connection.accept`, or its error to `Connection.refuse`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._server = server = connection.listener
        self._limits = server.limits
        self._parser = self._new_parser()
        self._parse = server.known_heads.parse
        self.head_bytes = 0
        """How many bytes of an incomplete head have arrived. `_first_bytes` keeps their start, to recognize a
        HEAD request, and `_last_bytes` their end, to find a head's end that is split across two reads."""
        self._first_bytes = self._last_bytes = b""
        self.head: Head | None = None
        """The head of the request whose body is being received."""
        self.body: Body | None = None
        self._body_limit = ("", 0)
        self.reservation: Reservation | None = None
        """The room for `body`, if that is large."""
        self.waited_s = 0.0
        """How long the head of that request has waited for its turn."""
        self.upload: UploadExchange | None = None
        """The request whose body is being received, if that request was already dispatched."""
        self._uploaded_bytes = 0
        """Bytes of the current upload received since its deadline was last restarted."""
        self._expects_continue = False
        """The peer waits for `100 Continue` before it sends the body."""

    def _new_parser(self) -> Any:
        limits = self._limits
        return request_parser(limits.target_bytes_max, limits.field_bytes_max, limits.headers_max)

    def read_request(self, data: bytes, at: int) -> int:
        """Parse one request, or its available part, from position `at`. Return the position after it."""
        found = data.find(_HEAD_END, at)
        end = found + 4 if found >= 0 else len(data)
        if self._last_bytes:
            over_the_seam = (self._last_bytes + data[at : at + 3]).find(_HEAD_END)
            if over_the_seam >= 0:
                end = at + over_the_seam + 4 - len(self._last_bytes)
        piece = data if end - at == len(data) else data[at:end]
        try:
            head = feed(self._parser, piece) if self.head_bytes else self._parse(self._parser, piece)
        except Exception as error:  # noqa: BLE001 - whatever hostile bytes make the parser raise
            self._connection.refuse(parse_error(error, piece, self._limits.target_bytes_max), begun=piece)
            return end
        head_bytes = self.head_bytes + end - at
        if head_bytes > self._limits.header_bytes_max:
            self._connection.refuse(headers_too_large(self._limits.header_bytes_max), begun=piece)
            return end
        if head is None:
            self._continue_head(piece)
            return end
        if self.head_bytes:
            self.head_bytes, self._first_bytes, self._last_bytes = 0, b"", b""
        plain_paths = self._connection.plain_paths
        if plain_paths is not None and head.path.partition("?")[0] not in plain_paths:
            self._connection.refuse(tls_expected(), head)
            return end
        if head.upgrade:
            if head.method == "CONNECT":
                self._connection.refuse(MethodNotAllowed("CONNECT is for proxies, and this is none"), head)
                return end
            if self._server.takes_uploads and is_handshake(head):
                self._connection.accept_handshake(head, data[end:])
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
                self._connection.accept(head, data[end:behind])
                return behind
            return self._begin_body(head, SizedBody(size), data, end)
        if headers.get(_TRANSFER_ENCODING) is not None:
            return self._begin_body(head, ChunkedBody(), data, end)
        self._connection.accept(head, b"")
        return end

    def _continue_head(self, piece: bytes) -> None:
        if self.head_bytes == 0:
            piece = piece.lstrip(b"\r\n")
            if not piece:
                return  # some clients send an extra empty line after a body (RFC 9112 2.2)
        if not self._connection.is_in_head:
            self._connection.is_in_head = True
            if not self._connection.has_requests:
                self._connection.wait_for_peer()
        self.head_bytes += len(piece)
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
            self._connection.refuse(error, head)
            return len(data)
        self.head, self.body = head, body
        self._connection.is_in_head = False
        self._connection.wait_for_peer()
        if body.size > LARGE_BYTES and (budget := self._server.budget) is not None:
            self.reservation = self._reserve(budget, head, body.size, min(body.size, len(data) - at))
            self.discard_if_refused()
        return self.continue_body(data, at)

    def _begin_upload(self, head: Head, body: Body, data: bytes, at: int) -> int:
        """Dispatch the request before its body. `100 Continue` is sent when the handler starts reading."""
        try:
            check_transfer_codings(head.headers, is_http_1_0=head.version is HttpVersion10)
            expects = self._expects(head, is_body_coming=at == len(data))
            at = body.feed(data, at)
        except KvError as error:
            self._connection.refuse(error, head)
            return len(data)
        if body.is_complete:
            self._connection.accept(head, body.content())
            return at
        upload = Upload(self, body.size if isinstance(body, SizedBody) else None)
        upload.push(body.content(), False)
        self.head, self.body, self._expects_continue = head, body, expects
        self._connection.account(upload.waiting_bytes)
        self._connection.accept(head, b"", upload)
        return at

    def _continue_upload(self, exchange: UploadExchange, data: bytes, at: int) -> int:
        body, upload = self.body, exchange.upload
        assert body is not None
        try:
            at = body.feed(data, at)
            if upload.bytes_max is not None and body.size > upload.bytes_max:
                raise body_too_large("body_bytes_max", upload.bytes_max, body.size)
        except KvError as error:
            self._break_upload(exchange, error)
            return len(data)
        if body.is_complete:
            self.head = self.body = self.upload = None
            self._connection.is_refusing = exchange.is_last
            self._connection.stop_waiting_for_peer()
        else:
            self._note_upload_progress(len(data))
        upload.push(body.content(), body.is_complete)
        self._connection.account(0 if body.is_complete else upload.waiting_bytes)
        return at

    def _note_upload_progress(self, received_bytes: int) -> None:
        """Restart the upload's deadline each time the peer has sent `body_bytes_min`."""
        self._uploaded_bytes += received_bytes
        if self._connection.is_slow and self._uploaded_bytes >= self._limits.body_bytes_min:
            self._uploaded_bytes = 0
            self._connection.stop_waiting_for_peer()
            self._connection.wait_for_peer()

    def _break_upload(self, exchange: UploadExchange, error: KvError) -> None:
        self._server.refused += 1
        self._connection.is_refusing = True
        self._connection.stop_waiting_for_peer()
        exchange.upload.break_off(error)

    def hold_upload(self) -> None:
        """Stop reading, because the handler consumes the body more slowly than the peer sends it."""
        if self._connection.transport is not None:
            self._connection.transport.pause_reading()
            self._connection.stop_waiting_for_peer()

    def continue_upload(self) -> None:
        if self.upload is None or self._connection.transport is None:
            return
        if self._expects_continue and self._connection.first_open is self.upload:
            self._connection.transport.write(_CONTINUE)
        self._expects_continue, self._uploaded_bytes = False, 0
        self._connection.account(self.upload.upload.waiting_bytes)
        self._connection.wait_for_peer()
        self._connection.transport.resume_reading()

    def _meet_expectation(self, head: Head, is_body_coming: bool) -> None:
        # Omit `100 Continue` while earlier requests are unanswered, because it must not overtake their
        # responses. The peer eventually sends the body anyway.
        transport = self._connection.transport
        if self._expects(head, is_body_coming) and not self._connection.first_open and transport is not None:
            transport.write(_CONTINUE)

    def _expects(self, head: Head, is_body_coming: bool) -> bool:
        """Return whether the peer waits for `100 Continue` before sending its body. `is_body_coming` is true
        if no byte of the body has arrived yet. Raises: ExpectationFailed."""
        expects = head.headers.get("Expect")
        if expects is None or head.version is not HttpVersion11 or not is_body_coming:
            return False
        if expects.strip().lower() != "100-continue":
            raise ExpectationFailed("the only expectation met here is 100-continue")
        return True

    def continue_body(self, data: bytes, at: int) -> int:
        """Feed the current body from position `at`. Return the position after the bytes that it consumed."""
        if self.upload is not None:
            return self._continue_upload(self.upload, data, at)
        body, head = self.body, self.head
        assert body is not None
        assert head is not None
        try:
            at = body.feed(data, at)
            name, allowed = self._body_limit
            if body.size > allowed:
                raise body_too_large(name, allowed, body.size)
        except KvError as error:
            self._connection.refuse(error, head)
            return len(data)
        if body.size > LARGE_BYTES and self._server.budget is not None:
            self._count_body(self._server.budget, head, body)
        reservation = self.reservation
        if body.is_complete:
            self.head = self.body = self.reservation = None
            self._connection.account(0)
            self._connection.accept(head, body.content(), None, reservation)
        else:
            self._connection.account(body.taken_bytes if reservation is None else 0)
        if reservation is not None:
            self._connection.regulate_body()
        return at

    def _count_body(self, budget: Budget, head: Head, body: Body) -> None:
        if self.reservation is None:  # The body is chunked, so only its limit is known.
            size = body.size if body.is_complete else self._body_limit[1]
            self.reservation = self._reserve(budget, head, size, body.taken_bytes)
        else:
            self.reservation.receive(body.taken_bytes)
        self.discard_if_refused()

    def _reserve(self, budget: Budget, head: Head, size: int, received_bytes: int) -> Reservation:
        timeout_s = self._server.timeout_s_of(head.headers)
        self.waited_s = self._server.input.waited_s if self._server.input else 0.0
        if error := self._server.refuse_unread(head.method, head.path, size, self.waited_s, timeout_s):
            return budget.turn_away(size, error, self._connection.on_turn)
        kind = head.path if head.path in self._server.bundle_paths else self._body_limit[0]
        group = kind, size > _SHORT_BYTES
        return budget.reserve(
            group, size, received_bytes, self._connection.on_turn, WAITING_SHARE * timeout_s - self.waited_s
        )

    def discard_if_refused(self) -> None:
        """A refused body is read to its end, because most clients read no answer before."""
        if self.body is not None and self.reservation is not None and self.reservation.is_refused:
            self.body.discard()

    def drop_body(self) -> None:
        if self.reservation is not None:
            self.reservation.release()
        self.head = self.body = self.reservation = None

    def expire(self) -> None:
        """Refuse a request whose head or body took too long."""
        limit_s = self._connection.wait_limit_s
        if self.upload is not None:
            detail = f"less than {self._limits.body_bytes_min} bytes of the body came within {limit_s:g} s"
            self._break_upload(self.upload, RequestTimeout(detail, limit_s=limit_s))
        else:
            what = "header" if self._connection.is_in_head else "body"
            detail = f"the {what} did not arrive whole within {limit_s:g} s"
            self._connection.refuse(RequestTimeout(detail, limit_s=limit_s), self.head)

    def is_head_request(self, begun: bytes) -> bool:
        """Whether a head that could not be parsed has the method HEAD. `begun` has its latest bytes."""
        return (self._first_bytes + begun.lstrip(b"\r\n")).startswith(b"HEAD ")

    def close(self) -> None:
        """Break the reference cycle with the connection, so that both are freed at once."""
        self.upload = None
        self.drop_body()
        del self._connection
