"""Several requests in one, each with its own answer, sent as soon as it is known.

A client that has many calls for one node spends more on requests than on operations. Here they share one
HTTP exchange and nothing else: each has headers, and so an identity, a deadline and an epoch of its own, and
goes through the same handler as if it had come alone. What one of them waits for keeps no other waiting,
unless hundreds are under way: the answers of all that are started must fit into memory.
"""

from __future__ import annotations

import logging
from collections import deque

import msgspec
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.errors import InvalidArgument, TooLarge, UnsupportedMedia
from kvstore.http.messages import MSGPACK, BodyStream, Request, Response
from kvstore.ports.http.answers import SMALL_BYTES
from kvstore.ports.http.context import AUTHORIZATION, Context
from kvstore.wire import api, bodies

log = logging.getLogger(__name__)

TARGETS = ("/v1/kv/", "/v1/batch", "/v1/txn", "/v1/caches/")
"""How targets begin that may be asked for here: of what is answered whole, and not for operators."""

RUNNING_MAX = 256
TXN_WEIGHT = 4
"""Requests under way at a time. A transaction counts as several, because it may read several values."""
START_S = 0.02
"""How long requests are started before the loop gets a turn."""

_STREAM = b"Cache-Control: no-store\r\nX-Accel-Buffering: no\r\n"
_encode = msgspec.msgpack.Encoder().encode


def requests(context: Context, request: Request, query: api.Query) -> None:
    if not bodies.is_msgpack(request.headers):
        raise UnsupportedMedia("the body must be application/msgpack")
    asked = bodies.requests_body(request.body)
    count_max = context.limits.batch_ops_max
    if len(asked) > count_max:
        raise TooLarge(
            f"{len(asked)} requests in one, batch_ops_max is {count_max}",
            limit="batch_ops_max",
            max=count_max,
            size=len(asked),
        )
    for number, each in enumerate(asked):
        _check(each, f"$.requests[{number}]")
    _Answers(context, request, asked).start_more()


def _check(asked: bodies.PackedRequest, where: str) -> None:
    """Refuse what the HTTP server would not have let through. How large a body may be, handlers know."""
    if not asked.target.startswith(TARGETS):
        raise InvalidArgument(f"{where}.target must begin with {' or '.join(TARGETS)}")
    if not (asked.method + asked.target + "".join(asked.headers.values())).isprintable():
        raise InvalidArgument(f"{where} has control characters in its method, target or headers")


class _Inner(Request):
    """One of the requests, by its place among them."""

    __slots__ = ("number", "weight")

    may_stream = False

    def __init__(self, number: int, asked: bodies.PackedRequest, outer: Request, sink: _Answers) -> None:
        headers = CIMultiDict(asked.headers)
        # All of them come from whom the outer request names.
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
    """The common answer: what the single ones are written to (`http.messages.Sink`)."""

    def __init__(self, context: Context, request: Request, asked: list[bodies.PackedRequest]) -> None:
        self._context = context
        self._request = request
        self._stream: BodyStream | None = None
        self._unstarted = deque(enumerate(asked))
        self._running: dict[_Inner, None] = {}
        self._weight = 0
        self._unsent: deque[memoryview] = deque()
        self._unsent_bytes = 0
        self._is_send_due = False
        request.on_gone = self._gone

    def start_more(self) -> None:
        until = self._context.now() + START_S
        while self._unstarted and self._weight < RUNNING_MAX and self._unsent_bytes <= SMALL_BYTES:
            inner = _Inner(*self._unstarted.popleft(), self._request, self)
            self._running[inner] = None
            self._weight += inner.weight
            self._dispatch(inner)
            if self._unstarted and self._context.now() >= until:
                self._context.call_soon(self.start_more)
                return

    def _dispatch(self, inner: _Inner) -> None:
        """Have it answered, whatever happens: a fault in the handler of one is not the others'."""
        try:
            self._context.handle(inner)
        except Exception as error:
            if inner.is_answered:
                log.exception("handler of %s failed", inner.method)
            else:
                self._context.fail(inner, error)

    def answer(self, request: Request, response: Response) -> None:
        assert isinstance(request, _Inner)
        del self._running[request]
        self._weight -= request.weight
        body = b"" if request.method == "HEAD" else response.body
        encoded = memoryview(_encode((request.number, response.status, response.head, body)))
        self._unsent += (encoded[at : at + SMALL_BYTES] for at in range(0, len(encoded), SMALL_BYTES))
        self._count_unsent(len(encoded))
        if not self._running and not self._unstarted:
            self._send()
        elif not self._is_send_due:
            # One pass mostly answers several, and each write is a system call that wakes the caller.
            self._is_send_due = True
            self._context.call_soon(self._send_due)

    def _count_unsent(self, byte_count: int) -> None:
        self._unsent_bytes += byte_count
        self._context.answers_bytes += byte_count

    def _send_due(self) -> None:
        self._is_send_due = False
        self._send()
        self.start_more()

    def _send(self) -> None:
        """Write one piece. The next follows when the caller has read it."""
        piece = bytearray()
        while self._unsent and len(piece) < SMALL_BYTES:
            piece += self._unsent.popleft()
        if not piece:
            return
        self._count_unsent(-len(piece))
        context, outer = self._context, self._request
        is_last = not (self._unsent or self._running or self._unstarted)
        if is_last:
            # Else a cycle keeps the body until the garbage collector runs, thousands of requests later.
            outer.on_gone = None
        if self._stream is None:
            response = Response(200, MSGPACK + _STREAM + context.head(outer), bytes(piece))
            if is_last:
                context.respond(outer, response)
                return
            self._stream, has_room = outer.respond_stream(response), True
        else:
            has_room = self._stream.write(bytes(piece))
        if is_last:
            self._stream.end()
            context.metrics.observe_request(outer.route, outer.method, 200, context.now() - outer.started_s)
        elif self._unsent or not has_room:
            self._is_send_due = True
            self._stream.on_drain(self._send_due)

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        raise AssertionError("nothing in TARGETS is answered by a stream")

    def inform(self, request: Request, interim: bytes) -> None:
        raise AssertionError("nothing in TARGETS has interim answers")

    def _gone(self) -> None:
        self._unstarted.clear()
        for inner in list(self._running):
            if inner.on_gone is not None:
                inner.on_gone()
