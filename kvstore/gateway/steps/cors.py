"""CORS: answers preflights, and tells browsers which origins may read a response (Fetch 3.2)."""

import re
from collections.abc import Sequence
from typing import Final

from kvstore.base.http.messages import BodyStream, Headers, RelayedResponse, Request, Response, Sink
from kvstore.errors import Denied, InvalidArgument
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.origins import origin_pattern
from kvstore.gateway.settings import CorsSettings
from kvstore.gateway.steps.preflights import asked_method

_EXPOSED: Final = (
    *("X-Request-Id", "Retry-After", "RateLimit", "RateLimit-Policy"),
    *("WWW-Authenticate", "Idempotency-Replayed"),
)
"""The gateway's own response headers, which scripts may always read."""
_NAMES: Final = re.compile(r"[\w!#$%&'*+.^`|~, \t-]*", re.ASCII)
_ALLOWING: Final = re.compile(
    rb"^access-control-(?:allow-[a-z-]+|max-age):.*\n", re.IGNORECASE | re.MULTILINE
)
_VARY: Final = re.compile(rb"^vary:[^\r]*", re.IGNORECASE | re.MULTILINE)


class Cors:
    """Adds the CORS headers to responses. It runs first in a route, so that error responses get them too."""

    def __init__(self, settings: CorsSettings) -> None:
        self._is_public = "*" in settings.origins
        self._origins = origin_pattern(settings.origins)
        self._methods = _listed([each.upper() for each in settings.methods])
        self._headers = _listed(settings.headers)
        self._credentials = "Access-Control-Allow-Credentials: true\r\n" if settings.credentials else ""
        self._exposed = f"Access-Control-Expose-Headers: {', '.join((*_EXPOSED, *settings.expose))}\r\n"
        self._max_age = f"Access-Control-Max-Age: {int(settings.max_age)}\r\n"

    def __call__(self, call: GatewayCall) -> None:
        """Add the headers, and answer a preflight. Raises Denied or InvalidArgument, but only for a
        preflight."""
        self.add_to(call.request)
        if (method := asked_method(call)) is not None:
            self._answer_preflight(call, method)

    def add_to(self, request: Request) -> None:
        """Make the response to this request carry the headers, whichever step gives it."""
        request.sink = _CorsSink(request.sink, self.fields_for(request.headers))

    def fields_for(self, headers: Headers) -> bytes:
        """The header lines that let the request's origin read a response. Empty if it may not."""
        origin = "*" if self._is_public else headers.get("Origin", "")
        if not (self._is_public or self._origins.fullmatch(origin)):
            return b""
        return f"Access-Control-Allow-Origin: {origin}\r\n{self._credentials}{self._exposed}".encode()

    def _answer_preflight(self, call: GatewayCall, method: str) -> None:
        request = call.request
        fields = self.fields_for(request.headers)
        if not fields:
            raise Denied("the request's Origin is not among the origins that this route allows")
        names = ", ".join(request.headers.getall("Access-Control-Request-Headers", ()))
        if not _NAMES.fullmatch(names):
            raise InvalidArgument("Access-Control-Request-Headers must be a list of header names")
        if self._headers is not None:
            names = self._headers
        head = (
            f"Access-Control-Allow-Methods: {self._methods or method}\r\n"
            + (f"Access-Control-Allow-Headers: {names}\r\n" if names else "")
            + f"{self._max_age}X-Request-Id: {call.id}\r\n"
            + "Vary: Access-Control-Request-Method, Access-Control-Request-Headers\r\n"
        )
        call.respond(Response(204, head.encode()))


def _listed(names: Sequence[str]) -> str | None:
    """Join the names, or return None if they include `*`. The preflight response then echoes what was asked
    for, because with credentials browsers do not treat `*` as a wildcard."""
    return None if "*" in names else ", ".join(names)


def with_cors(response: Response, fields: bytes) -> Response:
    """Return a copy of the response with the CORS header lines `fields`, replacing the backend's own.

    `Vary: Origin` is added even if `fields` is empty. Otherwise a cache could serve this response, which
    lacks the CORS headers, to an allowed origin."""
    head, vary_count = _VARY.subn(rb"\g<0>, Origin", response.head, count=1)
    own = fields if vary_count else fields + b"Vary: Origin\r\n"
    if isinstance(response, RelayedResponse):
        return RelayedResponse(
            response.status, _ALLOWING.sub(b"", head) + own, response.body, response.is_sized
        )
    return Response(response.status, head + own, response.body)


class _CorsSink:
    def __init__(self, sink: Sink, fields: bytes) -> None:
        self._sink = sink
        self._fields = fields

    def answer(self, request: Request, response: Response) -> None:
        self._sink.answer(request, with_cors(response, self._fields))

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        return self._sink.open_stream(request, with_cors(response, self._fields))

    def inform(self, request: Request, interim: bytes) -> None:
        self._sink.inform(request, interim)
