"""Hooks around `Api.handle`: they record requests, and delay, drop or replace answers."""

import asyncio
import json
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgpack

from kvstore.base.http.connection import Connection
from kvstore.base.http.messages import BodyStream, Request, Response, Sink

SHARED = "/v1/requests"


@dataclass
class Seen:
    """A request as it arrived at a node. Names of headers are in lower case."""

    node: str
    method: str
    target: str
    headers: dict[str, str]
    body: bytes
    response: Response | None = field(default=None, repr=False)
    """The answer of the API, once there is one. Not set for streams."""


@dataclass
class Answer:
    """A scripted answer. `content` is encoded as the client accepts it; `raw` is sent as it is."""

    status: int
    content: Any = None
    headers: dict[str, str] = field(default_factory=dict)
    raw: bytes | None = None

    def response_to(self, seen: Seen) -> Response:
        if self.raw is not None:
            kind, body = "application/octet-stream", self.raw
        elif "Content-Type" not in self.headers and "msgpack" in seen.headers.get("accept", ""):
            kind, body = "application/msgpack", msgpack.packb(self.content)
        else:
            kind, body = "application/json", json.dumps(self.content).encode()
        headers = {"Content-Type": kind, "KV-Request-Id": "r-1"} | self.headers
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return Response(self.status, head.encode(), body)


def problem(status: int, code: str, headers: dict[str, str] | None = None, **fields: Any) -> Answer:
    content = {"type": f"urn:kvstore:problem:{code}", "title": code, "status": status, "code": code}
    return Answer(
        status,
        content | {"detail": f"detail of {code}", "retryable": status in (429, 503)} | fields,
        {"Content-Type": "application/problem+json"} | (headers or {}),
    )


class Drop(Exception):
    """Raised by a hook: close the connection instead of answering."""


type Hook = Callable[[Seen], Answer | None]
"""Runs in a thread of its own, so it may block. Returns an answer in place of the node's, or None."""


class Interceptor:
    """The requests inside a `POST /v1/requests` are recorded and pass the hooks too, each by itself."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.wake = wake
        """Makes the nodes run the work that a delayed answer has scheduled."""
        self.seen: list[Seen] = []
        self.before: Hook | None = None
        """Runs before the API gets a request."""
        self.after: Hook | None = None
        """Runs when the API has answered, so a write has happened. Not for streams or shared requests."""
        self.cuts_watch: Callable[[int], bool] = lambda number: False
        """Whether to cut a watch instead of sending the next line. Lines are counted over all watches."""
        self.failures: list[BaseException] = []
        """Exceptions of hooks and nodes, which the test's own thread would not see."""
        self._line_count = 0
        self._shared: dict[Connection, str] = {}
        """The node of each connection whose latest request is a shared one."""

    def requests(self, method: str | None = None, path: str = "/v1/kv") -> list[Seen]:
        return [seen for seen in self.seen if seen.target.startswith(path) and method in (None, seen.method)]

    def intercept(self, node: str, request: Request, handle: Callable[[Request], None]) -> None:
        headers = {name.lower(): value for name, value in request.headers.items()}
        seen = Seen(node, request.method, request.target, headers, request.body)
        self.seen.append(seen)
        if isinstance(request.sink, Connection):
            self._shared.pop(request.sink, None)
            if seen.target == SHARED:
                self._shared[request.sink] = node
        tap = request.sink = _Tap(self, seen, request, request.sink)
        tap.run(self.before, otherwise=lambda: handle(request))

    def drop(self, node: str, sink: Sink) -> None:
        """An inner request has no connection of its own: dropping it cuts the node's shared requests."""
        shared = [connection for connection, at in self._shared.items() if at == node]
        for connection in [sink] if isinstance(sink, Connection) else shared:
            connection.abort()

    def cuts_next_line(self) -> bool:
        self._line_count += 1
        return self.cuts_watch(self._line_count)


class _Tap:
    """Stands between the API and the sink of one request."""

    def __init__(self, hooks: Interceptor, seen: Seen, request: Request, sink: Sink) -> None:
        self._hooks, self._seen, self._request, self._sink = hooks, seen, request, sink
        self._loop = asyncio.get_running_loop()

    def run(self, hook: Hook | None, otherwise: Callable[[], None]) -> None:
        """Do what the hook decides, or `otherwise`."""
        if hook is None:
            otherwise()
        else:
            threading.Thread(target=self._run_in_thread, args=(hook, otherwise), daemon=True).start()

    def _run_in_thread(self, hook: Hook, otherwise: Callable[[], None]) -> None:
        try:
            answer = hook(self._seen)
            then = otherwise if answer is None else lambda: self._send(answer.response_to(self._seen))
        except Exception as error:  # noqa: BLE001 - raised at the end of the test
            if not isinstance(error, Drop):
                self._hooks.failures.append(error)
            then = self._drop
        with suppress(RuntimeError):  # The cluster has stopped meanwhile.
            self._loop.call_soon_threadsafe(then)

    def _drop(self) -> None:
        self._hooks.drop(self._seen.node, self._sink)

    def _send(self, response: Response) -> None:
        self._request.is_answered = True
        self._sink.answer(self._request, response)
        self._hooks.wake()

    def answer(self, request: Request, response: Response) -> None:
        self._seen.response = response
        hook = None if self._seen.target == SHARED else self._hooks.after
        self.run(hook, otherwise=lambda: self._send(response))

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        if not self._seen.target.startswith("/v1/watch"):
            return self._sink.open_stream(request, response)
        stream = _WatchStream(self._hooks, self._sink.open_stream(request, Response(200, response.head)))
        stream.write(response.body)
        return stream

    def inform(self, request: Request, interim: bytes) -> None:
        self._sink.inform(request, interim)


class _WatchStream:
    """Sends line by line, until `cuts_watch` cuts the stream."""

    def __init__(self, hooks: Interceptor, stream: BodyStream) -> None:
        self._hooks, self._stream = hooks, stream
        self._is_cut = False
        self.on_drain, self.end, self.cut = stream.on_drain, stream.end, stream.cut

    @property
    def is_open(self) -> bool:
        return self._stream.is_open and not self._is_cut

    def write(self, piece: bytes) -> bool:
        has_room = True
        for line in piece.splitlines(keepends=True):
            if not self._is_cut and self._hooks.cuts_next_line():
                self._is_cut = True
                self._stream.cut()
            has_room = not self._is_cut and self._stream.write(line)
        return has_room
