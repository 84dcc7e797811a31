"""The state of one request, and the loop that runs the request through its steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

from kvstore.gateway.tokens import Token
from kvstore.http.messages import BodyStream, Request, Response
from kvstore.runtime.promises import Promise


class Principal(msgspec.Struct, frozen=True):
    """An authenticated caller."""

    subject: str
    kind: str
    """The method of authentication: `jwt` or `token`."""
    scope: str = ""
    tier: str = ""
    country: str = ""


class Call:
    """Steps read what earlier ones found out, and set what they find out themselves."""

    __slots__ = (
        "_undo",
        "address",
        "answer_fields",
        "backend",
        "body",
        "code",
        "fields",
        "id",
        "is_half_closed",
        "is_late",
        "is_sent",
        "method",
        "on_doubt",
        "on_gone",
        "path",
        "principal",
        "query",
        "request",
        "route",
        "scheme",
        "sent_bytes",
        "started_s",
        "status",
        "token",
    )

    def __init__(self, request: Request, request_id: str, now_s: float) -> None:
        self.request = request
        self.id = request_id
        self.started_s = now_s
        self.is_late = False
        """It is a section whose page has stopped waiting for it."""
        self.is_half_closed = False
        """The caller has closed its side of the connection. Most likely it has left, but it may still read:
        TCP shows no difference until something is written."""
        self.method = request.method
        self.path = ""
        """In its one form (`steps/paths.py`)."""
        self.query = ""
        """With its question mark, or empty."""
        self.address = request.address
        """The caller's, behind proxies that are trusted."""
        self.scheme = "http"
        """What the caller speaks, behind proxies that are trusted."""
        self.body = request.body
        """As far as it is held; `request.upload` has what is not."""
        self.fields = ""
        """Lines of the head that the gateway sends to the backend for itself."""
        self.answer_fields = ""
        """Lines for the head of the answer: what is left of the caller's limits."""
        self.route = ""
        """The pattern of the route, for logs and metrics."""
        self.principal: Principal | None = None
        self.token: Token | None = None
        """If the caller came with a token of the store."""
        self.backend = ""
        self.is_sent = False
        """A backend may have got some of it. Known when the call is over."""
        self.status = 0
        self.code = ""
        """Of the problem, if the gateway itself answered one."""
        self.sent_bytes = 0
        self.on_gone: Callable[[], None] | None = None
        """Set by whoever waits and can stop at once if the caller leaves."""
        self.on_doubt: Callable[[], None] | None = None
        """Called when the call becomes late or half closed."""
        self._undo: list[Callable[[], object]] | None = None
        request.on_gone = self.leave
        request.on_end_of_input = self.half_close

    @property
    def endpoint(self) -> str:
        """Method and path as they are sent on. Patterns cover its `canonical` form."""
        return f"{self.method} {self.path}"

    def respond(self, response: Response) -> None:
        self.status = response.status
        self.sent_bytes = len(response.body)
        self.request.respond(response)

    def respond_stream(self, response: Response) -> BodyStream:
        """`response.body` is the first piece of the body. Add the size of each later piece to
        `sent_bytes`."""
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
        self.on_gone = self.on_doubt = self.request.on_gone = self.request.on_end_of_input = None
        if self._undo is not None:
            for undo in self._undo:
                undo()
            self._undo = None

    def time_out(self) -> None:
        self.is_late = True
        if self.on_doubt is not None:
            self.on_doubt()

    def half_close(self) -> None:
        self.is_half_closed = True
        if self.on_doubt is not None:
            self.on_doubt()

    def leave(self) -> None:
        if self.on_gone is not None:
            self.on_gone()


Step = Callable[[Call], Promise[Any] | None]
"""A step passes a call on by returning None, or a promise that must resolve first. It rejects the call by
raising a `KvError` or by failing that promise. A step that responds to the call is the last to run."""


OnEnd = Callable[[Call, BaseException | None], None]


def go_through(
    steps: Iterator[Step], call: Call, on_end: Callable[[Call, BaseException | None], None]
) -> None:
    """Run the steps on a call, then call `on_end` once, with the error that stopped the call if there was
    one.

    Uses callbacks because a coroutine per request would add a tenth to the gateway's CPU time."""
    try:
        for step in steps:
            waiting = step(call)
            if waiting is not None:
                if not waiting.is_done:
                    waiting.on_done(partial(_go_on, steps, call, on_end))
                    return
                waiting.result()
            if call.request.is_answered:
                break
    except Exception as error:  # noqa: BLE001 - on_end turns it into a response
        on_end(call, error)
    else:
        on_end(call, None)


def _go_on(
    steps: Iterator[Step],
    call: Call,
    on_end: OnEnd,
    settled: Promise[Any],
) -> None:
    if settled.error is not None:
        on_end(call, settled.error)
    elif call.request.is_answered:
        on_end(call, None)
    else:
        go_through(steps, call, on_end)
