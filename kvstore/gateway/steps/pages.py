"""Pages put together from several backends at once, so that a client needs one request for one screen.

All sections run side by side under one budget, each for itself: one that fails is replaced by its fallback or
marked, and takes no other along.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from msgspec import UNSET

from kvstore.errors import KvError, Unavailable
from kvstore.gateway.backends.failures import BackendFailure, BackendTimeout
from kvstore.gateway.call import Call, Step
from kvstore.gateway.own_requests import ask
from kvstore.http.messages import JSON, Response
from kvstore.node.runtime.promises import Promise, spawn

ASKED_FOR_WHOLE: Final = frozenset(
    {
        "accept",
        "accept-encoding",
        "content-encoding",
        "content-type",
        "if-match",
        "if-modified-since",
        "if-none-match",
        "if-range",
        "if-unmodified-since",
        "origin",
        "range",
    }
)
"""What the caller says of the page is not said of its sections."""


class Timer(Protocol):
    def cancel(self) -> None: ...


class Section(NamedTuple):
    steps: Sequence[Step]
    path: str
    is_required: bool
    fallback: Any
    """UNSET if there is none."""


class Page:
    """`call_later` takes seconds and a callback."""

    def __init__(
        self,
        sections: Mapping[str, Section],
        budget_s: float,
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        self._sections = sections
        self._budget_s = budget_s
        self._now = now
        self._call_later = call_later

    def __call__(self, call: Call) -> Promise[None]:
        return spawn(self._answer(call))

    async def _answer(self, call: Call) -> None:
        results = await self._run_all(call)
        missing = {
            name: results[name]["code"]
            for name, section in self._sections.items()
            if section.is_required and results[name]["status"] == "failed"
        }
        if missing:
            names = ", ".join(missing)
            raise Unavailable(f"the page cannot do without what failed: {names}", sections=missing)
        head = f"Cache-Control: no-store\r\nX-Request-Id: {call.id}\r\n{call.answer_fields}".encode()
        call.respond(Response(200, JSON + head, msgspec.json.encode({"sections": results})))

    def _run_all(self, call: Call) -> Promise[dict[str, dict[str, Any]]]:
        began_s = self._now()
        done: Promise[dict[str, dict[str, Any]]] = Promise()
        found: dict[str, dict[str, Any]] = {}
        running: dict[str, Call] = {}

        def settle(name: str, promise: Promise[bytes]) -> None:
            if name in found:
                return
            found[name] = _result(self._sections[name], promise, (self._now() - began_s) * 1000)
            if len(found) == len(self._sections):
                timer.cancel()
                done.resolve({each: found[each] for each in self._sections})

        def give_up(end: Callable[[Call], None]) -> None:
            """The budget is spent, or the caller has left."""
            for name, each in running.items():
                if name not in found:
                    late: Promise[bytes] = Promise()
                    late.fail(BackendTimeout("it was not there in time", is_sent=True))
                    settle(name, late)
                    end(each)

        timer = self._call_later(self._budget_s, partial(give_up, Call.time_out))
        call.on_gone = partial(give_up, Call.leave)
        for number, (name, section) in enumerate(self._sections.items()):
            running[name], promise = ask(
                section.steps, section.path, call.fields, f"{call.id}.{number}", began_s, self._budget_s
            )
            promise.on_done(partial(settle, name))
        return done


def _result(section: Section, promise: Promise[bytes], spent_ms: float) -> dict[str, Any]:
    told: dict[str, Any] = {"ms": round(spent_ms)}
    error: BaseException | None = promise.error
    if error is None:
        body = promise.result()
        try:
            msgspec.json.decode(body)
            return {"status": "ok", "data": msgspec.Raw(body), **told}
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            error = BackendFailure("its answer is not JSON", is_sent=True)
    told["code"] = error.code if isinstance(error, KvError) else "internal"
    if section.fallback is not UNSET:
        return {"status": "fallback", "data": section.fallback, **told}
    return {"status": "failed", "data": None, **told}
