"""etcd's API as JSON over HTTP: `POST /v3/...`, `GET /version`, and the routes for monitoring.

The body of a streaming method holds all its requests, one object after the other. Each response is one chunk,
with `{"result": ...}` and a newline. A large answer of any other method is sent in chunks too.
"""

from collections import deque
from functools import partial
from typing import Final

from kvstore.base.http.messages import JSON, BodyStream, Headers, Request, Response, reason_of
from kvstore.base.runtime.promises import Promise, then
from kvstore.base.runtime.turns import Slices, detach
from kvstore.errors import Denied, KvError, Overloaded, TooLarge
from kvstore.node.meta.access import Credentials
from kvstore.ports.etcd.api import not_built, status
from kvstore.ports.etcd.api.large_messages import LARGE_BYTES, PIECE_BYTES
from kvstore.ports.etcd.api.messages import Message
from kvstore.ports.etcd.api.methods import METHODS, VERSION, Method
from kvstore.ports.etcd.api.status import Status, over_limit, request_too_large
from kvstore.ports.etcd.call import EtcdCall
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.probe_paths import PROBE_PATHS
from kvstore.ports.etcd.transport import monitoring
from kvstore.ports.etcd.transport.json_messages import encode, from_json, json_pieces, to_json
from kvstore.ports.etcd.transport.metadata import credentials_of, timeout_s_of
from kvstore.ports.http.origins import HostNames, refuse_cross_origin

SMALL_BODY_BYTES: Final = 4096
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
        config = port.service.backend.config
        self._hosts = HostNames(config, lambda: (node.etcd for node in config.nodes if node.etcd))

    def handle(self, request: Request) -> None:
        path = _path_of(request.target)
        method = _BY_PATH.get(path)
        try:
            if method is not None and request.method == "POST":
                self._call(method, request)
            elif method is not None:
                problem = Status(status.UNIMPLEMENTED, f"kvstore: {path} takes only POST, and no WebSocket")
                request.respond(Response(405, JSON + b"Allow: POST\r\n", _failure(problem).body))
            elif path in ("/version", "/health") and request.method in ("GET", "HEAD"):
                request.respond(
                    monitoring.health(self._port.service, request.target) if path == "/health" else _version()
                )
            elif path in PROBE_PATHS and request.method in ("GET", "HEAD"):
                then(monitoring.probe(self._port.service, request.target), partial(_respond, request))
            elif path == "/metrics" and request.method in ("GET", "HEAD"):
                self._refuse_foreign_pages(request)
                then(monitoring.metrics(self._port.service, request), partial(_respond, request))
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
        if isinstance(error, Overloaded):
            return _failure(status.status_of(error, has_token=False))
        code = status.UNAVAILABLE if error.retryable else status.INVALID_ARGUMENT
        return Response(error.http_status, JSON, _failure(Status(code, f"kvstore: {error}")).body)

    def _refuse_foreign_pages(self, request: Request) -> None:
        access, headers = self._port.service.backend.access, request.headers
        is_checked = self._hosts.is_for_all or "Origin" in headers
        try:
            refuse_cross_origin(headers)
            if is_checked and (access.is_open or self._is_observed_stranger(request)):
                self._hosts.check(request)
        except Denied as error:
            raise Status(status.PERMISSION_DENIED, f"kvstore: {error}") from None

    def _is_observed_stranger(self, request: Request) -> bool:
        caller = self._port.service.backend.access.authenticate_locally(_credentials_in(request))
        return caller.is_observed and not caller.name

    def _call(self, method: Method, request: Request) -> None:
        port, headers = self._port, request.headers
        self._refuse_foreign_pages(request)
        timeout = headers.get("Grpc-Timeout")
        channel = _Channel(port, request)
        call = channel.call = EtcdCall(
            port,
            method,
            channel,
            _credentials_in(request),
            timeout_s_of(None if timeout is None else timeout.encode(errors="replace")),
            headers.get("Grpc-Metadata-Hasleader") == "true",
        )
        call.wants_stale = "1" in (headers.get("Grpc-Metadata-Kv-Stale"), headers.get("KV-Stale"))
        call.started_s -= request.waited_s
        call.on_close(channel.on_close)
        request.on_gone = channel.on_gone
        request.on_end_of_input = channel.on_end_of_input
        call.request_bytes = len(request.body)
        if call.request_bytes > SMALL_BODY_BYTES:
            channel.hold_body()
        port.start(call)


class _Channel:
    """Implements `call.Channel`, and `held_bytes.Holder` for a large body."""

    call: EtcdCall
    has_more_requests = False

    def __init__(self, port: EtcdPort, request: Request) -> None:
        self.is_backed_up = False
        self.held_bytes = 0
        self._port = port
        self._request = request
        self._messages: deque[Message] | None = None
        self._is_malformed = False
        self._stream: BodyStream | None = None

    @property
    def has_room(self) -> bool:
        return self._port.held.has_room(0)

    def hold_body(self) -> None:
        self.held_bytes = len(self._request.body)
        self._port.held.add(self)
        self._port.held.change(self.held_bytes)

    def shed(self, byte_count: int, reason: str) -> None:
        self._release()
        self._port.service.backend.runtime.call_soon(self.call.fail, over_limit(reason))

    def _release(self) -> None:
        if self.held_bytes:
            self._port.held.remove(self)
            self._port.held.change(-self.held_bytes)
            self.held_bytes = 0

    def on_close(self) -> None:
        """Break the reference cycles, which would keep the body in memory until a garbage collection."""
        self._release()
        self._request.body, self._messages = b"", deque()
        del self.call

    def on_gone(self) -> None:
        self._request.on_gone = self._request.on_end_of_input = None
        self.call.abandon(status.CANCELLED)

    def on_end_of_input(self) -> None:
        """Handle the end of the client's input. The client may have gone, or may have closed only its sending
        side and still wait for the answer. The two look alike, so an ordinary call gets the usual time to
        answer. An open-ended call, such as a watch, is cancelled."""
        call, request_s = self.call, self._port.request_s
        if call.method.is_open_ended:
            call.fail(Status(status.CANCELLED, "context canceled"))
        else:
            call.timeout_s = min(call.timeout_s or request_s, request_s)

    def take(self) -> Message | None:
        if self._messages is None:
            try:
                self._messages = deque(self._parse(self.call.method))
            except Status:
                self._is_malformed = True
                raise
        return self._messages.popleft() if self._messages else None

    def _parse(self, method: Method) -> list[Message]:
        messages = from_json(method.request, self._request.body)
        if any(each.ByteSize() > self._port.request_bytes_max for each in messages):
            raise request_too_large()
        if method.streams_requests:
            return messages
        if len(messages) > 1:
            raise Status(status.INVALID_ARGUMENT, f"kvstore: {method.name} takes one JSON object")
        return messages or [method.request()]

    def send(self, message: Message) -> None:
        self._write(encode({"result": to_json(message)}) + b"\n")

    def encode_event(self, event: Message) -> bytes:
        return b"," + encode(to_json(event))

    def send_events(self, response: Message, pieces: list[bytes]) -> None:
        head = encode(to_json(response)).removesuffix(b"}")
        first = pieces[0].removeprefix(b",")
        self._write(b"".join((b'{"result":', head, b',"events":[', first, *pieces[1:], b"]}}\n")))

    def _write(self, chunk: bytes) -> None:
        if self._stream is None:
            self._stream = self._request.respond_stream(Response(200, JSON))
        if not self._stream.write(chunk) and not self.is_backed_up:
            self.is_backed_up = True
            self._stream.on_drain(self._on_drain)

    def _on_drain(self) -> None:
        if self._stream is not None and self._stream.is_open and self._request.on_gone is not None:
            self.is_backed_up = False
            self.call.wake()

    def finish(self, last: Message | None, failure: Status | None) -> None:
        request = self._request
        request.on_gone = request.on_end_of_input = None
        if self._stream is not None:
            if failure is not None:
                self._stream.write(_stream_failure(failure).body)
            self._stream.end()
        elif failure is not None:
            is_of_stream = self.call.method.streams_responses and not self._is_malformed
            request.respond((_stream_failure if is_of_stream else _failure)(failure))
        elif last is None:
            request.respond(Response(200, JSON))
        elif (size := self.call.answer_bytes or last.ByteSize()) <= PIECE_BYTES:
            request.respond(Response(200, JSON, encode(to_json(last))))
        else:
            detach(_LargeAnswer(self._port, request, size).send(last))


class _LargeAnswer:
    """Encodes a large answer in pieces, no faster than the client reads. Implements `Holder`."""

    def __init__(self, port: EtcdPort, request: Request, byte_count: int) -> None:
        self.held_bytes = byte_count
        self._held = port.held
        self._slices = Slices(port.service.backend.turns)
        self._request = request
        self._stream: BodyStream | None = None
        self._drained: Promise[None] = Promise()
        self._call_soon = port.service.backend.runtime.call_soon

    async def send(self, message: Message) -> None:
        self._request.on_gone = self._release
        self._held.add(self)
        self._held.unsent += self.held_bytes
        self._held.change(self.held_bytes)
        body, paused_at = bytearray(), 0
        for piece in json_pieces(message):
            if len(body) >= LARGE_BYTES:
                await self._write(bytes(body))
                body, paused_at = bytearray(), 0
            elif len(body) - paused_at >= PIECE_BYTES:
                paused_at = len(body)
                await self._slices.pause()
            if not self.held_bytes:
                return
            body += piece
        self._release()
        if self._stream is None:
            self._request.respond(Response(200, JSON, bytes(body)))
        else:
            self._stream.write(bytes(body))
            self._stream.end()

    def shed(self, byte_count: int, reason: str) -> None:
        self._release()
        if self._stream is None:
            self._call_soon(self._request.respond, _failure(over_limit(reason)))
        else:
            self._stream.cut()

    async def _write(self, content: bytes) -> None:
        if self._stream is None:
            self._stream = self._request.respond_stream(Response(200, JSON))
        self._stream.write(content)
        self._drained = drained = Promise[None]()
        self._stream.on_drain(lambda: drained.resolve(None))
        await drained

    def _release(self) -> None:
        if self.held_bytes:
            self._request.on_gone = None
            self._held.remove(self)
            self._held.unsent -= self.held_bytes
            self._held.change(-self.held_bytes)
            self.held_bytes = 0
            self._call_soon(self._drained.resolve, None)


def is_open_ended(target: str) -> bool:
    method = _BY_PATH.get(_path_of(target))
    return method is not None and method.is_open_ended


def _credentials_in(request: Request) -> Credentials:
    token = request.headers.get("Authorization") or request.headers.get("Grpc-Metadata-Token")
    return credentials_of(token, request.client_name, request.address)


def _path_of(target: str) -> str:
    path = target.partition("?")[0].encode(errors="replace").decode()
    return path.replace("beta", "", 1) if path.startswith("/v3beta/") else path


def _respond(request: Request, response: Response | None, error: BaseException | None) -> None:
    request.respond(_failure(status.status_of(error)) if response is None else response)


def _version() -> Response:
    return Response.json(200, {"etcdserver": VERSION, "etcdcluster": f"{VERSION.rpartition('.')[0]}.0"})


def _failure(failure: Status) -> Response:
    content = {"error": failure.text, "message": failure.text, "code": failure.code}
    return Response.json(_HTTP_STATUS.get(failure.code, 500), content)


def _stream_failure(failure: Status) -> Response:
    code = _HTTP_STATUS.get(failure.code, 500)
    error = {"grpc_code": failure.code, "http_code": code, "message": failure.text}
    return Response(code, JSON, encode({"error": error | {"http_status": reason_of(code)}}) + b"\n")
