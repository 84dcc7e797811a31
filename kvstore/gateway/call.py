"""The state of one request (a "call"), and the loop that runs it through its steps (see `Step`)."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from kvstore.base.http.messages import BodyStream, Request, Response
from kvstore.base.runtime.promises import Promise
from kvstore.errors import KvError
from kvstore.gateway.tokens import Token


class Principal(msgspec.Struct, frozen=True):
    """An authenticated caller."""

    subject: str
    kind: str
    """The method of authentication: `jwt` or `token`."""
    scope: str = ""
    tier: str = ""
    country: str = ""
    issuer: str = ""
    """The token's issuer. Set only if the gateway accepts several issuers, whose subjects could collide."""
    claims: str = ""
    """The extra JWT claims to pass to the backend, as JSON text (so that the struct is hashable), or
    empty."""
    spaced_scopes: frozenset[str] = frozenset()
    """The scopes that hold a blank, like the group `Domain Admins`. `scope` has the others, joined by
    spaces."""

    @property
    def user(self) -> str:
        """A unique name. With several issuers, a subject is unique only together with its issuer."""
        return f"{self.issuer}#{self.subject}" if self.issuer else self.subject


@dataclass(slots=True, eq=False)  # not a Struct, whose attributes are slower to assign
class GatewayCall:
    """One request to the gateway. Each step reads the fields that earlier steps set, and fills in its own."""

    request: Request
    id: str
    started_s: float
    is_late: bool = False
    """True if this call fetches one section of a composed page, and that page's time budget has run out."""
    is_half_closed: bool = False
    """Whether the caller has closed its side of the connection. The caller has probably left, but may still
    be reading: TCP shows no difference until the gateway writes."""
    method: str = ""
    path: str = ""
    """The normalized path (see `steps/paths.py`)."""
    query: str = ""
    """The query including its question mark, or empty."""
    address: str = ""
    """The caller's IP address. Behind a trusted proxy it comes from X-Forwarded-For."""
    scheme: str = "http"
    """The scheme that the caller used. Behind a trusted proxy it comes from X-Forwarded-Proto."""
    body: bytes = b""
    """The buffered part of the request body. `request.upload` has the rest."""
    fields: str = ""
    """The header lines to send to the backend."""
    answer_fields: str = ""
    """Header lines to add to the response, such as the caller's remaining rate limit."""
    route: str = ""
    """The pattern of the route, for logs and metrics."""
    principal: Principal | None = None
    token: Token | None = None
    """The caller's API token, on routes with `auth: token`."""
    on_stream: Callable[[GatewayCall, Callable[[KvError], None]], object] | None = None
    """Called once a response is being streamed, with the call and a function that cuts the stream."""
    has_api_key: bool = False
    """Whether the token came in X-API-Key. If not, that header is forwarded like any other."""
    backend: str = ""
    is_sent: bool = False
    """Whether a backend may have received part of the request. Valid once the call has ended."""
    status: int = 0
    code: str = ""
    """The error code, if the gateway itself answered with an error or cut the response short."""
    would_refuse: tuple[str, ...] = ()
    """The shadow policies that would have rejected this call."""
    sent_bytes: int = 0
    is_displaced: bool = False
    """True if this call fetches an optional or late section, and another request has taken its slot."""
    on_displaced: Callable[[], None] | None = None
    """Called when an optional section loses its slot. Its call may go on."""
    on_gone: Callable[[], None] | None = None
    """Called if the caller disconnects. A step that waits sets this callback, to stop waiting."""
    on_maybe_gone: Callable[[], None] | None = None
    """Called when the call becomes late or half-closed."""
    caller_left: Promise[None] | None = None
    """Set if the call outlives its caller. A disconnect or half-close then only resolves this promise."""
    _undo: list[Callable[[], object]] | None = None

    def __post_init__(self) -> None:
        request = self.request
        self.method, self.address, self.body = request.method, request.address, request.body
        request.on_gone, request.on_end_of_input = self.leave, self.half_close

    @property
    def endpoint(self) -> str:
        """The method and the path as they are forwarded. Apply `canonical` before matching a pattern."""
        return f"{self.method} {self.path}"

    def respond(self, response: Response) -> None:
        self.status = response.status
        self.sent_bytes = len(response.body)
        self.request.respond(response)

    def respond_stream(self, response: Response) -> BodyStream:
        """`response.body` is the first piece. Add the size of each later piece to `sent_bytes`."""
        self.status = response.status
        self.sent_bytes = len(response.body)
        return self.request.respond_stream(response)

    def at_end(self, undo: Callable[[], object]) -> None:
        """Register `undo` to run when the call ends, whether it succeeds or fails."""
        if self._undo is None:
            self._undo = [undo]
        else:
            self._undo.append(undo)

    def end(self) -> None:
        # Break the reference cycles, so that the call is freed without the garbage collector.
        self.on_gone = self.on_maybe_gone = self.request.on_gone = self.request.on_end_of_input = None
        if self.request.upload is not None:
            self.request.upload.close()
        if self._undo is not None:
            for undo in self._undo:
                undo()
            self._undo = None

    def time_out(self) -> None:
        self.is_late = True
        if self.on_maybe_gone is not None:
            self.on_maybe_gone()

    def half_close(self) -> None:
        self.is_half_closed = True
        if self.on_maybe_gone is not None:
            self.on_maybe_gone()

    def leave(self) -> None:
        if self.on_gone is not None:
            self.on_gone()


type Step = Callable[[GatewayCall], Promise[Any] | None]
"""A step passes a call on by returning None, or a promise that must resolve first. It rejects the call by
raising a `KvError` or by failing that promise. A step that responds to the call is the last to run."""

type OnEnd = Callable[[GatewayCall, BaseException | None], None]


def run_steps(steps: Iterator[Step], call: GatewayCall, on_end: OnEnd) -> None:
    """Run the steps on a call, then call `on_end` once, with the error that stopped the call if there was
    one.

    Uses callbacks because a coroutine per request would add a tenth to the gateway's CPU time."""
    try:
        for step in steps:
            waiting = step(call)
            if waiting is not None:
                if not waiting.is_done:
                    waiting.on_done(partial(_resume, steps, call, on_end))
                    return
                waiting.result()
            if call.request.is_answered:
                break
    except Exception as error:  # noqa: BLE001 - on_end turns it into a response
        on_end(call, error)
    else:
        on_end(call, None)


def _resume(steps: Iterator[Step], call: GatewayCall, on_end: OnEnd, settled: Promise[Any]) -> None:
    if settled.error is not None:
        on_end(call, settled.error)
    elif call.request.is_answered:
        on_end(call, None)
    else:
        run_steps(steps, call, on_end)
