"""`POST /v1/requests`: several requests in one, each answered as soon as its answer is known.

Bundling helps a client with many calls for one node, which would spend more time on HTTP than on the
operations. The inner requests share only the HTTP exchange and its credentials. Each has its own headers, and
goes through the same handler as if it had come alone.

A request that waits does not delay the others, unless `RUNNING_MAX` are running. That bound exists because
the answers of all started requests must fit into memory.
"""

import logging
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.base.encoding.bodies import InnerRequest, Requests, is_msgpack
from kvstore.base.http.messages import MSGPACK, BodyStream, Request, Response
from kvstore.base.http.refusals import headers_too_large
from kvstore.errors import InvalidArgument, UnsupportedMedia
from kvstore.ports.http.exchange import AUTHORIZATION, Exchange, UnencodedResponse
from kvstore.ports.http.routes import PER_OPERATION, Routes
from kvstore.ports.http.watch import NOT_BUFFERED
from kvstore.service.answer_budget import SMALL_BYTES, AnswerBytes

log = logging.getLogger(__name__)

RUNNING_MAX: Final = 256
TXN_WEIGHT: Final = 4
"""A transaction counts as this many of the running requests, because it may read several values."""
START_S: Final = 0.02
"""After starting requests for this long, yield to the event loop before starting more."""

_BIN_32: Final = b"\xc6"
_encode = msgspec.msgpack.Encoder().encode

routes = Routes()


@routes.add(
    "POST",
    "/v1/requests",
    grant=PER_OPERATION,
    body={"application/msgpack": Requests},
    body_limit="batch_bytes_max",
    answers={
        200: (
            "A stream of answers as they become known. Each has: request number, status, header lines, body.",
            {"application/msgpack": list[int | bytes]},
        )
    },
    errors=(413, 415),
)
def requests(exchange: Exchange) -> None:
    """Run several requests for keys, batches, transactions or caches. Each is answered when it is done."""
    if not is_msgpack(exchange.request.headers):
        raise UnsupportedMedia("the body must be application/msgpack")
    asked = exchange.body(Requests, 'an object with a list "requests"').requests
    exchange.service.backend.guard.check_count("the body", "batch_ops_max", len(asked), "requests")
    targets = exchange.port.inner_targets
    for number, each in enumerate(asked):
        if not each.target.startswith(targets):
            raise InvalidArgument(f"$.requests[{number}].target must begin with {' or '.join(targets)}")
        # The HTTP server refuses control characters in ordinary requests, but never parses these inner ones.
        if not (each.method + each.target + "".join(each.headers.values())).isprintable():
            raise InvalidArgument(
                f"$.requests[{number}] has control characters in its method, target or headers"
            )
    _Answers(exchange, asked, _drop_large_heads(exchange, asked)).start_more()


def _drop_large_heads(exchange: Exchange, asked: list[InnerRequest]) -> set[int]:
    """Remove the headers of the requests whose head is too large, and return their numbers."""
    bytes_max, numbers = exchange.service.backend.limits.header_bytes_max, set()
    if len(exchange.request.body) > bytes_max:
        for number, each in enumerate(asked):
            names, values = "".join(each.headers), "".join(each.headers.values())
            if len(each.method) + len(each.target) + len(names) + len(values) > bytes_max:
                each.headers = {}
                numbers.add(number)
    return numbers


def _cut(parts: Iterable[bytes]) -> Iterator[memoryview]:
    for part in parts:
        for at in range(0, len(part), SMALL_BYTES):
            yield memoryview(part)[at : at + SMALL_BYTES]


class _Inner(Request):
    """One of the requests. `number` is its position in the body."""

    __slots__ = ("number", "weight")

    may_stream = False

    def __init__(self, number: int, asked: InnerRequest, outer: Request, sink: _Answers) -> None:
        headers = CIMultiDict(asked.headers)
        # The credentials of the outer request apply to all inner ones.
        headers.pop(AUTHORIZATION, None)
        authorization = outer.headers.get(AUTHORIZATION)
        if authorization is not None:
            headers[AUTHORIZATION] = authorization
        super().__init__(
            asked.method, asked.target, CIMultiDictProxy(headers), asked.body, outer.address, sink
        )
        self.client_name = outer.client_name
        self.number = number
        self.weight = TXN_WEIGHT if asked.target.startswith("/v1/txn") else 1


class _Answers:
    """Collects the answers of the inner requests into one stream. Implements `http.messages.Sink`."""

    def __init__(self, exchange: Exchange, asked: list[InnerRequest], too_large: set[int]) -> None:
        self._exchange = exchange
        self._too_large = too_large
        self._runtime = exchange.service.backend.runtime
        self._stream: BodyStream | None = None
        self._unstarted = deque(enumerate(asked))
        self._running: dict[_Inner, None] = {}
        self._weight = 0
        self._unsent: deque[Iterator[memoryview]] = deque()
        self._held = AnswerBytes(exchange.service.backend.answers)
        self._is_send_due = False
        exchange.request.on_gone = self._gone

    def start_more(self) -> None:
        until = self._runtime.now() + START_S
        while self._unstarted and self._weight < RUNNING_MAX and self._held.count <= SMALL_BYTES:
            inner = _Inner(*self._unstarted.popleft(), self._exchange.request, self)
            self._running[inner] = None
            self._weight += inner.weight
            if inner.number in self._too_large:
                self._fail(inner, headers_too_large(self._exchange.service.backend.limits.header_bytes_max))
            else:
                self._dispatch(inner)
            if self._unstarted and self._runtime.now() >= until:
                self._runtime.call_soon(self.start_more)
                return

    def _dispatch(self, inner: _Inner) -> None:
        """Handle one inner request. Exceptions are caught, so that a bug cannot leave the others
        unanswered."""
        try:
            self._exchange.port.handle(inner)
        except Exception as error:
            if inner.is_answered:
                log.exception("handler of %s failed", inner.method)
            else:
                self._fail(inner, error)

    def _fail(self, inner: _Inner, error: Exception) -> None:
        Exchange(self._exchange.port, inner, self._exchange.id, self._runtime.now()).fail(error)

    def answer(self, request: Request, response: Response) -> None:
        assert isinstance(request, _Inner)
        del self._running[request]
        self._weight -= request.weight
        body = b"" if request.method == "HEAD" else response.body
        encoded = _encode((request.number, response.status, response.head, body))
        if isinstance(response, UnencodedResponse):
            # `encoded` ends with an empty body, which takes 2 bytes in MessagePack. Replace them by the type
            # and length of the real body, whose parts follow.
            encoded = encoded[:-2] + _BIN_32 + response.byte_count.to_bytes(4)
            self._unsent.append(_cut(chain([encoded], response.parts)))
            self._held.add(response.byte_count)
        else:
            self._unsent.append(_cut([encoded]))
        self._held.add(len(encoded))
        if not self._running and not self._unstarted:
            self._send()
        elif not self._is_send_due:
            # Wait for the next iteration of the event loop, so that several answers share one system call.
            self._is_send_due = True
            self._runtime.call_soon(self._send_due)

    def _send_due(self) -> None:
        self._is_send_due = False
        self._send()
        self.start_more()

    def _send(self) -> None:
        """Write one piece. The next follows when the caller has read it."""
        piece = bytearray()
        while self._unsent and len(piece) < SMALL_BYTES:
            if (part := next(self._unsent[0], None)) is None:
                self._unsent.popleft()
            else:
                piece += part
        if not piece:
            return
        self._held.add(-len(piece))
        if not self._held.count:
            self._unsent.clear()
        outer = self._exchange
        is_last = not (self._unsent or self._running or self._unstarted)
        if is_last:
            # Break the reference cycle, which would keep the body until the garbage collector runs.
            outer.request.on_gone = None
        if self._stream is None:
            head = MSGPACK + NOT_BUFFERED + outer.head()
            if is_last:
                outer.respond(Response(200, head, bytes(piece)))
                return
            self._stream, has_room = outer.respond_stream(head, bytes(piece)), True
        else:
            has_room = self._stream.write(bytes(piece))
        if is_last:
            self._stream.end()
            outer.count_stream()
        elif self._unsent or not has_room:
            self._is_send_due = True
            self._stream.on_drain(self._send_due)

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        raise AssertionError("no nestable route is answered by a stream")

    def inform(self, request: Request, interim: bytes) -> None:
        raise AssertionError("no nestable route has interim answers")

    def _gone(self) -> None:
        self._unstarted.clear()
        for inner in list(self._running):
            inner.has_left = self._exchange.has_left
            if inner.on_gone is not None:
                inner.on_gone()
