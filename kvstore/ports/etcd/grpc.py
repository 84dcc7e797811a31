"""gRPC over HTTP/2: a stream is one call, with its metadata in headers and its status in trailers."""

from __future__ import annotations

from struct import Struct
from typing import Final
from urllib.parse import quote

from google.protobuf.message import DecodeError

from kvstore.ports.etcd import not_built
from kvstore.ports.etcd.call import Call
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.held_bytes import HeldBytes
from kvstore.ports.etcd.http2 import BACKLOG_BYTES, Fields, Http2, Limits, Socket, Stream
from kvstore.ports.etcd.messages import Message
from kvstore.ports.etcd.metadata import credentials_of, timeout_s_of
from kvstore.ports.etcd.methods import METHODS
from kvstore.ports.etcd.status import (
    CANCELLED,
    INTERNAL,
    INVALID_ARGUMENT,
    UNIMPLEMENTED,
    Status,
    request_too_large,
)

TEXT_CHARS_MAX: Final = 1000
_BY_PATH: Final = {method.grpc_path.encode(): method for method in METHODS.values()}
_CONTENT_TYPES: Final = (b"application/grpc", b"application/grpc+proto")
_HEAD: Final = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_NOT_GRPC: Final = ((b":status", b"415"),)
_OK: Final = ((b"grpc-status", b"0"),)
_UNESCAPED: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_PREFIX: Final = Struct(">BI")
"""Precedes each message: whether it is compressed, and its length."""
_PREFIX_BYTES: Final = _PREFIX.size


class GrpcConnection:
    """`client_name` is the common name of the client's certificate, or empty."""

    def __init__(
        self, port: EtcdPort, socket: Socket, limits: Limits, held: HeldBytes, address: str, client_name: str
    ) -> None:
        self.port = port
        self.address = address
        self.client_name = client_name
        self.http2 = Http2(socket, port.service.backend.runtime, limits, held, self._on_stream)

    def _on_stream(self, stream: Stream, fields: Fields) -> None:
        channel = stream.receiver = _Channel(self, stream)
        channel.open(dict(fields))


class _Channel:
    """Implements `call.Channel` and `http2.Receiver`."""

    __slots__ = ("_call", "_connection", "_head", "_is_started", "_stream")

    def __init__(self, connection: GrpcConnection, stream: Stream) -> None:
        self._connection = connection
        self._stream = stream
        self._head: Fields | None = _HEAD
        """None once it is sent."""
        self._call: Call | None = None
        """None if the stream is refused, or has ended."""
        self._is_started = False

    def open(self, headers: dict[bytes, bytes]) -> None:
        connection = self._connection
        path = headers.get(b":path", b"")
        try:
            if headers.get(b"content-type") not in _CONTENT_TYPES or headers.get(b":method") != b"POST":
                self._head = _NOT_GRPC
                raise Status(INVALID_ARGUMENT, "kvstore: expected a POST of application/grpc over HTTP/2")
            method = _BY_PATH.get(path)
            if method is None:
                raise not_built.refusal(path.decode("latin-1"))
            timeout_s = timeout_s_of(headers.get(b"grpc-timeout"))
        except Status as refusal:
            self.finish(None, refusal)
            return
        token = headers.get(b"token") or headers.get(b"authorization")
        credentials = credentials_of(
            token.decode("latin-1") if token else None, connection.client_name, connection.address
        )
        requires_leader = headers.get(b"hasleader") == b"true"
        call = self._call = Call(connection.port, method, self, credentials, timeout_s, requires_leader)
        if method.streams_requests:
            self._start(call, None)
        else:
            self._stream.waits_since_s = call.started_s

    def _start(self, call: Call, request: Message | None) -> None:
        self._is_started = True
        if call.method.streams_responses:
            # Some clients wait for the headers before they use a stream.
            self._send(b"")
        call.port.start(call, request)

    # ---- from the stream -------------------------------------------------------------------------

    def on_input(self) -> None:
        call = self._call
        if call is None:
            return
        if self._is_started:
            call.wake()
        else:
            try:
                self._read_only_request(call)
            except Status as refusal:
                call.fail(refusal)

    def _read_only_request(self, call: Call) -> None:
        stream = self._stream
        size = self._next_size(call)
        if len(stream.inbox) > size or (stream.is_input_ended and len(stream.inbox) < size):
            raise Status(INTERNAL, f"grpc: {call.method.name} takes exactly one whole message")
        if stream.is_input_ended:
            self._start(call, self._parse(call, size))
        else:
            stream.ask_for_more()

    def on_drain(self) -> None:
        if self._call is not None:
            self._call.wake()

    def on_gone(self) -> None:
        call, self._call = self._call, None
        if call is not None:
            call.abandon(CANCELLED)

    # ---- from the call ---------------------------------------------------------------------------

    @property
    def has_more_requests(self) -> bool:
        return not self._stream.is_input_ended or self._stream.receiver is None

    @property
    def is_backed_up(self) -> bool:
        return len(self._stream.outbox) > BACKLOG_BYTES

    def take(self) -> Message | None:
        call, stream = self._call, self._stream
        assert call is not None, "an ended call receives nothing"
        size = self._next_size(call)
        if len(stream.inbox) >= size:
            return self._parse(call, size)
        if stream.inbox and stream.is_input_ended:
            raise Status(INTERNAL, "grpc: the stream ends inside a message")
        if stream.inbox and stream.waits_since_s is None:
            stream.waits_since_s = call.port.now()
        stream.ask_for_more()
        return None

    def send(self, message: Message) -> None:
        self._send(_framed(message))

    def finish(self, last: Message | None, failure: Status | None) -> None:
        self._call = self._stream.waits_since_s = None
        tail: Fields = _OK
        if failure is not None:
            text = quote(failure.text[:TEXT_CHARS_MAX], _UNESCAPED, errors="replace")
            tail = ((b"grpc-status", b"%d" % failure.code), (b"grpc-message", text.encode()))
        if last is None and self._head is not None:
            tail, self._head = (*self._head, *tail), None
        self._send(b"" if last is None else _framed(last), tail)

    def _send(self, content: bytes, tail: Fields | None = None) -> None:
        if self._is_started and (content or tail):
            self._stream.answer_count += 1
        head, self._head = self._head, None
        self._stream.send(head, content, tail)

    # ---- messages --------------------------------------------------------------------------------

    def _next_size(self, call: Call) -> int:
        """The bytes of the next message with its prefix, as far as they are known. Raises: Status."""
        inbox = self._stream.inbox
        if len(inbox) < _PREFIX_BYTES:
            return _PREFIX_BYTES
        is_compressed, length = _PREFIX.unpack_from(inbox)
        if is_compressed:
            raise Status(UNIMPLEMENTED, "kvstore: compression is not supported: turn it off in the client")
        if length > self._connection.port.request_bytes_max:
            raise request_too_large()
        return _PREFIX_BYTES + int(length)

    def _parse(self, call: Call, size: int) -> Message:
        self._stream.waits_since_s = None
        try:
            return call.method.request.FromString(bytes(self._stream.take(size))[_PREFIX_BYTES:])
        except (DecodeError, UnicodeDecodeError) as error:
            raise Status(INTERNAL, f"grpc: error unmarshalling request: {error}") from None


def _framed(message: Message) -> bytes:
    content: bytes = message.SerializeToString()
    return _PREFIX.pack(0, len(content)) + content
