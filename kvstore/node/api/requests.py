"""Several requests in one, each with its own answer, sent as soon as it is known.

A client that has many calls for one node spends more on requests than on operations. Here they share one
HTTP exchange and nothing else: each has headers, and so an identity, a deadline and an epoch of its own, and
goes through the same handler as if it had come alone. What one of them waits for keeps no other waiting.
"""

from __future__ import annotations

import logging

import msgspec
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.errors import InvalidArgument, TooLarge, UnsupportedMedia
from kvstore.http.messages import MSGPACK, BodyStream, Request, Response
from kvstore.node.api.context import AUTHORIZATION, Context
from kvstore.wire import api, bodies

log = logging.getLogger(__name__)

TARGETS = ("/v1/kv/", "/v1/batch", "/v1/txn", "/v1/caches/")
"""How targets begin that may be asked for here: of what is answered whole, and not for operators."""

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
    answers = _Answers(context, request, asked)
    for inner in list(answers.open):
        answers.dispatch(inner)


def _check(asked: bodies.PackedRequest, where: str) -> None:
    """Refuse what the HTTP server would not have let through. How large a body may be, handlers know."""
    if not asked.target.startswith(TARGETS):
        raise InvalidArgument(f"{where}.target must begin with {' or '.join(TARGETS)}")
    if not (asked.method + asked.target + "".join(asked.headers.values())).isprintable():
        raise InvalidArgument(f"{where} has control characters in its method, target or headers")


class _Inner(Request):
    """One of the requests, by its place among them."""

    __slots__ = ("number",)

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


class _Answers:
    """The common answer: what the single ones are written to (`http.messages.Sink`)."""

    def __init__(self, context: Context, request: Request, asked: list[bodies.PackedRequest]) -> None:
        self._context = context
        self._request = request
        self._stream: BodyStream | None = None
        self._unsent: list[bytes] = []
        self.open = dict.fromkeys(_Inner(number, each, request, self) for number, each in enumerate(asked))
        request.on_gone = self._gone

    def dispatch(self, inner: _Inner) -> None:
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
        del self.open[request]
        body = b"" if request.method == "HEAD" else response.body
        self._unsent.append(_encode((request.number, response.status, response.head, body)))
        if not self.open:
            # Else a cycle keeps the body until the garbage collector runs, thousands of requests later.
            self._request.on_gone = None
            self._send()
        elif len(self._unsent) == 1:
            # One pass mostly answers several, and each write is a system call that wakes the caller.
            self._context.call_soon(self._send)

    def _send(self) -> None:
        if not self._unsent:
            return
        piece, self._unsent = b"".join(self._unsent), []
        context, outer = self._context, self._request
        if self._stream is None:
            response = Response(200, MSGPACK + _STREAM + context.head(outer), piece)
            if not self.open:
                context.respond(outer, response)
                return
            self._stream = outer.respond_stream(response)
        else:
            self._stream.write(piece)
        if not self.open:
            self._stream.end()
            context.metrics.observe_request(outer.route, outer.method, 200, context.now() - outer.started_s)

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        raise AssertionError("nothing in TARGETS is answered by a stream")

    def inform(self, request: Request, interim: bytes) -> None:
        raise AssertionError("nothing in TARGETS has interim answers")

    def _gone(self) -> None:
        for inner in list(self.open):
            if inner.on_gone is not None:
                inner.on_gone()
