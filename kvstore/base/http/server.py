"""An HTTP/1.1 server: passes each `Request` to a handler.

Only the parser is aiohttp's, because aiohttp's own server spends 40 to 75 µs per request on a task and a
request object (docs/decisions). This server has no task, future or timer per request. Compression is
deliberately absent.
"""

import logging
from collections.abc import Callable
from email.utils import formatdate
from typing import Protocol

import msgspec

from kvstore.base.budget import Budget
from kvstore.base.encoding.api import problem, timeout_s
from kvstore.base.http import parser
from kvstore.base.http.connection import Connection
from kvstore.base.http.known_heads import KnownHeads
from kvstore.base.http.messages import Headers, Request, Response, reason_of
from kvstore.base.tcp.listener import Listener, ListenerLimits, TlsPort
from kvstore.base.tcp.stages import Stages
from kvstore.errors import KvError

log = logging.getLogger("kvstore.http.server")


class HttpLimits(ListenerLimits, frozen=True):
    target_bytes_max: int = 65_536
    """Limit for the request target. It is far above the 12 KiB of the longest percent-encoded key, so that a
    key that is too long usually reaches the handler and gets the more specific error there."""
    field_bytes_max: int = 16_384
    header_bytes_max: int = 98_304
    """Limit for the target and all header fields together. It also caps the two limits above."""
    headers_max: int = 100
    body_bytes_max: int = 8_388_608
    """The body limit, unless the server is given a `body_limit` function."""
    body_bytes_unasked: int = 16_384
    """The size up to which a body is accepted without calling `body_limit`. The body must arrive together
    with its head, and have a Content-Length and no Content-Encoding."""
    pipeline_max: int = 32
    """How many requests of one connection may wait for their responses."""
    header_s: float = 10.0
    """Time allowed for the request line and headers. For a connection's first request it counts from the
    connect, and for a later request from its first byte."""
    request_s: float = 5.0
    """The timeout of a request that states none."""
    body_bytes_min: int = 65_536
    """A streamed upload has no overall deadline. It must only deliver this many bytes in every `body_s`
    seconds."""


def _consistent(limits: HttpLimits) -> HttpLimits:
    """Lower the limits so that field limit < target limit <= header limit.

    An oversized target then hits its own limit first. And because the first two limits differ, the number in
    the parser's "line too long" error shows whether the target or a field was too long."""
    target = min(limits.target_bytes_max, limits.header_bytes_max)
    field = min(limits.field_bytes_max, target - 1)
    return msgspec.structs.replace(limits, target_bytes_max=target, field_bytes_max=field)


class SlicedReads(Protocol):
    """A `runtime.sliced_input.SlicedInput`."""

    waited_s: float


class HttpServer(Listener):
    """Calls `handle` for each request. `handle` must respond once, now or later, and must not block.

    `body_limit(method, target)` returns the name and the size of a request's body limit, and is called before
    the body is read. `refusal(error, headers)` builds the response to an unreadable request; the headers are
    empty if they could not be parsed. With `takes_uploads`, a request is dispatched with an `upload` before
    its body has arrived, and limiting that body is up to the handler. A WebSocket handshake then has an
    `upgrade`. With a `budget`, a large body is read only once it has room there."""

    limits: HttpLimits

    def __init__(
        self,
        handle: Callable[[Request], None],
        limits: HttpLimits | None = None,
        body_limit: Callable[[str, str], tuple[str, int]] | None = None,
        refusal: Callable[[KvError, Headers], Response] | None = None,
        takes_uploads: bool = False,
        stages: Stages | None = None,
        budget: Budget | None = None,
    ) -> None:
        super().__init__(_consistent(limits or HttpLimits()), stages, budget)
        self.known_heads = KnownHeads(self.limits.target_bytes_max)
        self.body_limit = body_limit or (
            lambda method, target: ("body_bytes_max", self.limits.body_bytes_max)
        )
        self.refusal = refusal or (lambda error, headers: Response(*problem(error)))
        self.refuse_unread: Callable[[str, str, int, float, float], KvError | None] = lambda *_: None
        """May refuse a large request before it is read. Gets its method, target, size, wait and timeout."""
        self.input: SlicedReads | None = None
        """Tells how long a request has waited for its slice. That counts against its timeout."""
        self.bundle_paths: frozenset[str] = frozenset()
        """Their bodies consist of many small requests, and do not queue behind other paths' bodies."""
        self.takes_uploads = takes_uploads
        self.status_lines: dict[int, bytes] = {}
        self.refused = 0
        self._handle = handle
        self._date_line = b""

    async def start(
        self, host: str | list[str] | None, port: int, *, is_shared: bool = False, tls: TlsPort | None = None
    ) -> None:
        """Listen, like `Listener.start`. Raises Fatal if aiohttp's parser is incompatible."""
        parser.check()
        await super().start(host, port, is_shared=is_shared, tls=tls)

    def _new_connection(self) -> Connection:
        return Connection(self)

    def free_memory(self) -> None:
        """Drop the connection whose partial body has been arriving the longest."""
        senders = (each for each in self.slow if isinstance(each, Connection) and each.has_unreserved_body)
        if victim := next(senders, None):
            self.drop(victim)

    def timeout_s_of(self, headers: Headers) -> float:
        try:
            return timeout_s(headers, self.limits.request_s)
        except KvError:  # The handler reports it.
            return self.limits.request_s

    def dispatch(self, exchange: Request) -> None:
        try:
            self._handle(exchange)
        except Exception as error:
            # Handlers answer their own errors, so this is a bug. Log it, answer, and keep serving.
            log.exception("handler of %s failed", exchange.method)
            if not exchange.is_answered:
                if not isinstance(error, KvError):
                    error = KvError("the node failed to handle this request; its log says more")
                exchange.respond(Response(*problem(error)))

    def status_line(self, status: int) -> bytes:
        """Build and cache a response's first lines. They contain the date, so the server's periodic sweep
        clears the cache."""
        line = b"HTTP/1.1 %d %b\r\n%bX-Content-Type-Options: nosniff\r\nCache-Control: no-cache\r\n" % (
            status,
            reason_of(status).encode(),
            self._date_line,
        )
        self.status_lines[status] = line
        return line

    def _sweep(self) -> None:
        self._date_line = f"Date: {formatdate(usegmt=True)}\r\n".encode()
        self.status_lines.clear()
        super()._sweep()
