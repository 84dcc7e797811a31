"""The request handler: runs each request through the chain, and turns errors into responses."""

import logging
from collections.abc import Callable
from typing import Final

from multidict import istr

from kvstore.base.encoding.api import REQUEST_ID, problem
from kvstore.base.http.messages import Headers, Request, Response
from kvstore.errors import InvalidArgument, KvError, Unauthenticated, drop_frames
from kvstore.gateway.backends.failures import BackendFailure
from kvstore.gateway.call import GatewayCall, run_steps
from kvstore.gateway.chain import Chain
from kvstore.gateway.problems import CallerGone, InsufficientScope, LimitReached
from kvstore.gateway.steps.cors import with_cors
from kvstore.gateway.steps.preflights import is_preflight

_REQUEST_ID: Final = istr("X-Request-Id")

log = logging.getLogger(__name__)


class Gateway:
    """`chain` may be replaced at any time: a running request keeps the steps that it started with.
    `on_finished` is called with each finished call and the current time."""

    def __init__(
        self,
        chain: Chain,
        now: Callable[[], float],
        on_finished: Callable[[GatewayCall, float], None],
        id_prefix: str,
    ) -> None:
        self.chain = chain
        self._now = now
        self._on_finished = on_finished
        self._id_prefix = id_prefix
        self._count = 0

    def handle(self, request: Request) -> None:
        call = GatewayCall(request, self._request_id(request.headers), self._now())
        try:
            steps = self.chain.route(call)
        except KvError as error:
            self._on_no_route(call, error)
        else:
            run_steps(iter(steps), call, self._on_end)

    def refusal(self, error: KvError, headers: Headers) -> Response:
        """The response to a request that the HTTP server could not parse."""
        response, cors = _problem(error, self._request_id(headers)), self.chain.cors
        return response if cors is None else with_cors(response, cors.fields_for(headers))

    def _on_no_route(self, call: GatewayCall, error: KvError) -> None:
        cors = self.chain.cors_of(call)
        if cors is not None and _is_passable_preflight(call, error):
            run_steps(iter([cors]), call, self._on_end)
            return
        if cors is not None:
            cors.add_to(call.request)
        self._on_end(call, error)

    def _on_end(self, call: GatewayCall, error: BaseException | None) -> None:
        if error is not None:
            if not isinstance(error, KvError):
                log.error("request %s failed: internal error", call.id, exc_info=error)
                error = KvError("the gateway failed to handle this request; see its log")
            self._refuse(call, error)
            drop_frames(error)
        call.end()
        self._on_finished(call, self._now())

    def _refuse(self, call: GatewayCall, error: KvError) -> None:
        call.code = error.code
        if call.request.is_answered:
            return
        if isinstance(error, CallerGone) and not call.is_half_closed:
            call.status = error.http_status
            return
        if isinstance(error, BackendFailure):
            error.detail = f"{error.title.lower()}; the gateway's log has the reason"
        elif isinstance(error, Unauthenticated) and is_preflight(call):
            error.detail += "; browsers send preflights without a token, so give this route `cors`"
        call.respond(_problem(error, call.id))

    def _request_id(self, headers: Headers) -> str:
        """The caller's X-Request-Id if that is safe to forward and log, otherwise a new id."""
        given = headers.get(_REQUEST_ID)
        if given is not None and REQUEST_ID.fullmatch(given):
            return given
        self._count += 1
        return f"{self._id_prefix}-{self._count:x}"


def _is_passable_preflight(call: GatewayCall, error: KvError) -> bool:
    """Whether this is a CORS preflight that should succeed although its path or method is refused. The
    browser then sends the real request, so that the page's script can read why it is refused."""
    try:
        return not isinstance(error, LimitReached) and is_preflight(call)
    except InvalidArgument:
        return False


def _problem(error: KvError, request_id: str) -> Response:
    error.request_id = request_id
    status, head, body = problem(error)
    head += b"X-Request-Id: %b\r\n" % request_id.encode()
    if isinstance(error, Unauthenticated):
        head += b"WWW-Authenticate: Bearer\r\n"
    if isinstance(error, InsufficientScope):
        challenge = f'Bearer error="insufficient_scope", scope="{error.fields["scope"]}"'
        head += f"WWW-Authenticate: {challenge}\r\n".encode()
    if isinstance(error, LimitReached):
        head += "".join(f"{name}: {value}\r\n" for name, value in error.headers.items()).encode()
    if status == 429:
        head += b"Cache-Control: no-store\r\n"
    return Response(status, head, body)
