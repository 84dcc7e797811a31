"""Serves the routes of `JsonApi` over HTTP/2, since a proxy sends all requests by the same protocol."""

from collections.abc import Callable

from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.base.budget import Budget
from kvstore.base.http.messages import BodyStream, Request, Response
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Overloaded, TooLarge
from kvstore.ports.etcd.dispatch import LARGE_REQUEST_BYTES, LARGE_WAIT_S_MAX
from kvstore.ports.etcd.transport.header_blocks import encode
from kvstore.ports.etcd.transport.http2 import BACKLOG_BYTES, NO_TRAILERS, Stream
from kvstore.ports.etcd.transport.json_api import JsonApi, is_open_ended


class JsonStream:
    """One request and its response. Implements `http2.Receiver`, `Sink` and `BodyStream`."""

    def __init__(self, api: JsonApi, runtime: Runtime, budget: Budget, stream: Stream) -> None:
        self._api = api
        self._runtime = runtime
        self._budget = budget
        self._stream = stream
        self._request: Request | None = None
        """None once the response is complete or has been given up."""
        self._has_head = False
        self._refusal: Response | None = None
        self._on_drain: Callable[[], None] | None = None

    def open(self, fields: dict[bytes, bytes], address: str, client_name: str) -> None:
        headers = CIMultiDict(
            (name.decode("latin-1"), value.decode(errors="surrogateescape")) for name, value in fields.items()
        )
        if ":authority" in headers:
            headers["Host"] = headers[":authority"]
        method, target = headers.get(":method", ""), headers.get(":path", "")
        self._request = Request(method, target, CIMultiDictProxy(headers), b"", address, self)
        self._request.client_name = client_name
        self._stream.waits_since_s = self._runtime.now()
        if is_open_ended(target):
            self._stream.make_lasting()
        if headers.get("expect", "").lower() == "100-continue":
            self._stream.inform(encode((b":status", b"100")))

    # ---- from the stream -------------------------------------------------------------------------

    def on_input(self) -> None:
        request, stream = self._request, self._stream
        if request is None:
            return
        setting, bytes_max = self._api.body_limit(request.method, request.target)
        size = len(stream.inbox) + (stream.declared_bytes or 0)
        if size > bytes_max:
            self._refusal = self._api.refusal(TooLarge(setting), request.headers)
        elif size > LARGE_REQUEST_BYTES and self._refusal is None and not stream.is_lasting:
            try:
                if not stream.has_room(self._budget, size, LARGE_WAIT_S_MAX):
                    return
            except Overloaded as error:
                self._refusal = self._api.refusal(error, request.headers)
        if self._refusal is not None:
            if stream.reservation is not None:
                stream.reservation.release()
            stream.waits_since_s = stream.waits_since_s or self._runtime.now()
            # Discard the rest of the body before refusing, because curl and HAProxy lose an answer that comes
            # while they send. The body's timeout still applies.
            stream.take(len(stream.inbox))
            stream.keep(0)
        if not stream.is_input_ended:
            stream.ask_for_more()
        elif self._refusal is not None:
            request.respond(self._refusal)
        else:
            stream.waits_since_s = None
            request.body = bytes(stream.take(len(stream.inbox)))
            stream.keep(0)  # `JsonApi` accounts for the body from here on.
            self._api.handle(request)

    def on_writable(self) -> None:
        callback, self._on_drain = self._on_drain, None
        if callback is not None:
            callback()

    def on_gone(self) -> None:
        self._give_up()

    def on_limit(self, reason: str) -> None:
        if self._has_head:
            self.cut()
        else:
            self.refuse(503)

    def refuse(self, status: int) -> None:
        self._send_head(Response(status))
        self._stream.send(None, (), NO_TRAILERS)
        self._give_up()

    def _give_up(self) -> None:
        """Abandon the request. Its handler is told only in the next turn of the event loop, because this may
        run inside another call."""
        request, self._request = self._request, None
        self._runtime.call_soon(self._tell_handler, request)

    def _tell_handler(self, request: Request | None) -> None:
        if request is not None and request.on_gone is not None:
            request.on_gone()
        self.on_writable()

    # ---- from the handler ------------------------------------------------------------------------

    def answer(self, request: Request, response: Response) -> None:
        self._send_head(response, (b"content-length", b"%d" % len(response.body)))
        self.write(b"" if request.method == "HEAD" else response.body)
        self.end()

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        self._send_head(response)
        self.write(response.body)
        return self

    def inform(self, request: Request, interim: bytes) -> None:
        raise AssertionError("no route of this port sends an interim response")

    def _send_head(self, response: Response, *more: tuple[bytes, bytes]) -> None:
        fields = [(name.lower().encode(), value.encode()) for name, value in response.headers.items()]
        self._has_head, self._stream.waits_since_s = True, None
        self._stream.answer_count += 1
        self._stream.send(encode((b":status", b"%d" % response.status), *fields, *more), ())

    @property
    def is_open(self) -> bool:
        return self._request is not None and self._stream.receiver is not None

    def write(self, piece: bytes) -> bool:
        if piece and self.is_open:
            self._stream.answer_count += 1
            self._stream.send(None, (piece,))
        return self.is_open and self._stream.outbox.size <= BACKLOG_BYTES

    def on_drain(self, callback: Callable[[], None]) -> None:
        if self.is_open and self._stream.outbox.size > BACKLOG_BYTES:
            self._on_drain = callback
        else:
            self._runtime.call_soon(callback)

    def end(self) -> None:
        if self.is_open:
            self._request = None
            self._stream.send(None, (), NO_TRAILERS)

    def cut(self) -> None:
        self._give_up()
        self._runtime.call_soon(self._stream.abort)
