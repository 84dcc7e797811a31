"""Requests and responses as the handlers see them, independent of server and event loop.

The server creates requests from sockets; the simulator and the tests create them directly. A handler calls
`respond` or `respond_stream` exactly once, at any time. If the caller has disconnected, nothing happens.
"""

from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

import msgspec
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.base.http.upload import Upload

if TYPE_CHECKING:
    from kvstore.base.http.upgrade import Upgrade

type Headers = CIMultiDictProxy[str]

NO_HEADERS: Headers = CIMultiDictProxy(CIMultiDict())

JSON = b"Content-Type: application/json\r\n"
MSGPACK = b"Content-Type: application/msgpack\r\n"

_encode_json = msgspec.json.Encoder().encode


class Response:
    """A response: status, header lines and body.

    `head` holds the encoded header lines, each ending in CRLF, so that a handler can format them in one step.
    It must not contain Content-Length, Date or Connection, which the server adds."""

    __slots__ = ("body", "head", "status")

    is_relayed: ClassVar[bool] = False

    def __init__(self, status: int, head: bytes = b"", body: bytes = b"") -> None:
        self.status = status
        self.head = head
        self.body = body

    @classmethod
    def json(cls, status: int, content: Any, head: bytes = b"") -> Response:
        return cls(status, JSON + head, _encode_json(content))

    @property
    def headers(self) -> Headers:
        """`head` parsed, for tests and tools."""
        parsed: CIMultiDict[str] = CIMultiDict()
        for line in self.head.split(b"\r\n"):
            name, colon, value = line.partition(b":")
            if colon:
                parsed.add(name.decode("latin-1"), value.strip().decode("latin-1"))
        return CIMultiDictProxy(parsed)

    def __repr__(self) -> str:
        return f"<Response {self.status} {self.head!r} {self.body[:200]!r}>"


class RelayedResponse(Response):
    """A response relayed from another server. `head` begins with the status line and has all fields except
    Connection and Transfer-Encoding. `is_sized` is true if it has Content-Length."""

    __slots__ = ("is_sized",)

    is_relayed = True

    def __init__(self, status: int, head: bytes, body: bytes, is_sized: bool) -> None:
        self.status = status
        self.head = head
        self.body = body
        self.is_sized = is_sized


class BodyStream(Protocol):
    """A response body sent in pieces. When `write` returns False, wait for `on_drain`."""

    @property
    def is_open(self) -> bool:
        """False once the caller has disconnected. Later writes are dropped."""
        ...

    def write(self, piece: bytes) -> bool:
        """Send a piece. Return False if the caller reads more slowly than we write, or has disconnected."""
        ...

    def on_drain(self, callback: Callable[[], None]) -> None:
        """Call back once, when writing may resume or the caller has disconnected."""
        ...

    def end(self) -> None: ...

    def cut(self) -> None:
        """Close the connection, so that the caller sees that the body is incomplete."""
        ...


class Sink(Protocol):
    """The receiver of a request's response: a connection, or a test."""

    def answer(self, request: Request, response: Response) -> None: ...

    def open_stream(self, request: Request, response: Response) -> BodyStream: ...

    def inform(self, request: Request, interim: bytes) -> None: ...


class Request:
    """One request. `body` is complete, unless the body is still arriving through `upload`.

    `target` is the raw request target, with surrogate escapes for bytes that are not UTF-8. `address` is the
    caller's address without the port. `client_name` identifies the caller's certificate, or is empty.
    """

    __slots__ = (
        "address",
        "body",
        "client_name",
        "has_left",
        "headers",
        "is_answered",
        "method",
        "on_end_of_input",
        "on_gone",
        "sink",
        "target",
    )

    waited_s = 0.0
    """How much of its timeout the request has spent waiting for memory, or for its turn."""
    may_stream = True
    """Whether the handler may answer this request with `respond_stream`."""
    upgrade: Upgrade | None = None
    """The connection's further input if the request is a WebSocket handshake, and otherwise None. Only a
    server with `takes_uploads` has such requests."""

    @property
    def is_tls(self) -> bool:
        return getattr(self.sink, "is_tls", False)

    @property
    def upload(self) -> Upload | None:
        """The body that is still arriving, or None. Always None unless the server has `takes_uploads` set."""
        return None

    def __init__(
        self, method: str, target: str, headers: Headers, body: bytes, address: str, sink: Sink
    ) -> None:
        self.method = method
        self.target = target
        self.headers = headers
        self.body = body
        self.address = address
        self.client_name = ""
        self.sink = sink
        self.is_answered = False
        self.has_left = False
        """Whether the client has reset the connection. After an orderly close it may still wait for the
        response, so its writes must be stored."""
        self.on_gone: Callable[[], None] | None = None
        """Called if the caller disconnects before the response is complete."""
        self.on_end_of_input: Callable[[], None] | None = None
        """Called if the caller half-closes the connection. The caller may still read a response, but more
        likely its process has exited."""

    def respond(self, response: Response) -> None:
        assert not self.is_answered, "a request is answered once"
        self.is_answered = True
        self.sink.answer(self, response)

    def respond_stream(self, response: Response) -> BodyStream:
        """Send status, headers and `response.body` now, and return a stream for the rest of the body."""
        assert not self.is_answered, "a request is answered once"
        self.is_answered = True
        return self.sink.open_stream(self, response)

    def inform(self, interim: bytes) -> None:
        """Send an interim response (1xx): status line, fields and the empty line."""
        if not self.is_answered:
            self.sink.inform(self, interim)


def reason_of(status: int) -> str:
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return "Unknown"
