"""etcd's API as JSON over HTTP/1.1: `POST /v3/...`, `GET /version` and `GET /health`.

The body of a streaming method holds all its requests, one object after the other. Each response is one chunk,
with `{"result": ...}` and a newline.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvstore.errors import Denied, KvError, TooLarge
from kvstore.http.messages import JSON, BodyStream, Headers, Request, Response, reason_of
from kvstore.ports.etcd import not_built, status
from kvstore.ports.etcd.call import Call
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.health import problems_of
from kvstore.ports.etcd.json_messages import encode, from_json, json_pieces, to_json
from kvstore.ports.etcd.messages import Message
from kvstore.ports.etcd.metadata import credentials_of, timeout_s_of
from kvstore.ports.etcd.methods import METHODS, VERSION, Method
from kvstore.ports.etcd.status import Status, request_too_large
from kvstore.ports.http.origins import refuse_cross_origin, refuse_rebinding

PIECES_PER_TURN: Final = 1000
_BY_PATH: Final = {path: method for method in METHODS.values() for path in method.json_paths}
_HTTP_STATUS: Final = {
    status.CANCELLED: 408,
    status.INVALID_ARGUMENT: 400,
    status.DEADLINE_EXCEEDED: 504,
    status.NOT_FOUND: 404,
    status.PERMISSION_DENIED: 403,
    status.RESOURCE_EXHAUSTED: 429,
    status.FAILED_PRECONDITION: 412,
    status.OUT_OF_RANGE: 400,
    status.UNIMPLEMENTED: 501,
    status.UNAVAILABLE: 503,
    status.UNAUTHENTICATED: 401,
}


class JsonApi:
    """The callbacks of an `HttpServer`."""

    def __init__(self, port: EtcdPort) -> None:
        self._port = port

    def handle(self, request: Request) -> None:
        path = request.target.partition("?")[0].encode(errors="replace").decode()
        if path.startswith("/v3beta/"):
            path = path.replace("beta", "", 1)
        method = _BY_PATH.get(path)
        try:
            if method is not None and request.method == "POST":
                self._call(method, request)
            elif method is not None:
                problem = Status(status.UNIMPLEMENTED, f"kvstore: {path} takes only POST, and no WebSocket")
                request.respond(Response(405, JSON + b"Allow: POST\r\n", _failure(problem).body))
            elif path in ("/version", "/health") and request.method in ("GET", "HEAD"):
                request.respond(self._health() if path == "/health" else _version())
            elif not_built.advice_for(path):
                raise not_built.refusal(path)
            else:
                raise Status(status.NOT_FOUND, f"kvstore: the etcd port has no {request.method} {path:.200}")
        except Status as refusal:
            request.respond(_failure(refusal))

    def body_limit(self, method: str, target: str) -> tuple[str, int]:
        """Leave room for base64 and for the names of fields. The message's own size is checked later."""
        return "etcd.request_bytes_max", 2 * self._port.request_bytes_max

    def refusal(self, error: KvError, headers: Headers) -> Response:
        """Return the answer to input that the server could not parse as a request."""
        if isinstance(error, TooLarge):
            return _failure(request_too_large())
        code = status.UNAVAILABLE if error.retryable else status.INVALID_ARGUMENT
        return Response(error.http_status, JSON, _failure(Status(code, f"kvstore: {error}")).body)

    def _call(self, method: Method, request: Request) -> None:
        port, headers = self._port, request.headers
        try:
            refuse_cross_origin(headers)
            if "Origin" in headers and port.service.backend.access.is_open:
                refuse_rebinding(headers, ())
        except Denied as error:
            raise Status(status.PERMISSION_DENIED, f"kvstore: {error}") from None
        messages = from_json(method.request, request.body)
        if any(each.ByteSize() > port.request_bytes_max for each in messages):
            raise request_too_large()
        if len(messages) > 1 and not method.streams_requests:
            raise Status(status.INVALID_ARGUMENT, f"kvstore: {method.name} takes one JSON object")
        token = headers.get("Authorization") or headers.get("Grpc-Metadata-Token")
        timeout = headers.get("Grpc-Timeout")
        channel = _Channel(request, messages)
        call = channel.call = Call(
            port,
            method,
            channel,
            credentials_of(token, request.client_name, request.address),
            timeout_s_of(None if timeout is None else timeout.encode(errors="replace")),
            headers.get("Grpc-Metadata-Hasleader") == "true",
        )
        request.on_gone = lambda: call.abandon(status.CANCELLED)
        if method.is_open_ended:
            # A client that has closed its connection looks the same as one that has closed only its half.
            request.on_end_of_input = lambda: call.fail(Status(status.CANCELLED, "context canceled"))
        port.start(call, None if method.streams_requests else channel.take() or method.request())

    def _health(self) -> Response:
        if problems := problems_of(self._port.service.backend):
            return Response.json(503, {"health": "false", "reason": "; ".join(problems)})
        return Response.json(200, {"health": "true"})


class _Channel:
    """Implements `call.Channel`."""

    call: Call
    has_more_requests = False

    def __init__(self, request: Request, messages: list[Message]) -> None:
        self.is_backed_up = False
        self._request = request
        self._messages = deque(messages)
        self._stream: BodyStream | None = None

    def take(self) -> Message | None:
        return self._messages.popleft() if self._messages else None

    def send(self, message: Message) -> None:
        if self._stream is None:
            self._stream = self._request.respond_stream(Response(200, JSON))
        if not self._stream.write(encode({"result": to_json(message)}) + b"\n") and not self.is_backed_up:
            self.is_backed_up = True
            self._stream.on_drain(self._on_drain)

    def _on_drain(self) -> None:
        if self._stream is not None and self._stream.is_open:
            self.is_backed_up = False
            self.call.wake()

    def finish(self, last: Message | None, failure: Status | None) -> None:
        request = self._request
        request.on_gone = request.on_end_of_input = None
        if self._stream is not None:
            if failure is not None:
                self._stream.write(_stream_failure(failure).body)
            self._stream.end()
        elif failure is None:
            self._respond(iter(()) if last is None else json_pieces(last), bytearray())
        else:
            request.respond((_stream_failure if self.call.method.streams_responses else _failure)(failure))

    def _respond(self, pieces: Iterator[bytes], body: bytearray) -> None:
        """A large answer is encoded over several turns of the loop."""
        step = list(islice(pieces, PIECES_PER_TURN))
        body += b"".join(step)
        if len(step) == PIECES_PER_TURN:
            self.call.service.backend.runtime.call_soon(self._respond, pieces, body)
        else:
            self._request.respond(Response(200, JSON, bytes(body)))


def _version() -> Response:
    return Response.json(200, {"etcdserver": VERSION, "etcdcluster": f"{VERSION.rpartition('.')[0]}.0"})


def _failure(failure: Status) -> Response:
    content = {"error": failure.text, "message": failure.text, "code": failure.code}
    return Response.json(_HTTP_STATUS.get(failure.code, 500), content)


def _stream_failure(failure: Status) -> Response:
    code = _HTTP_STATUS.get(failure.code, 500)
    error = {"grpc_code": failure.code, "http_code": code, "message": failure.text}
    return Response(code, JSON, encode({"error": error | {"http_status": reason_of(code)}}) + b"\n")
