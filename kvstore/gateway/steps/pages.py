"""Composes a page from several backends, so that a client needs only one request per screen.

All sections are fetched concurrently within one time budget. A section that fails is replaced by its fallback
or marked as failed, and the other sections are not affected.
"""

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from msgspec import UNSET

from kvstore.base.failure_log import FailureLog
from kvstore.base.http.messages import JSON, Response
from kvstore.base.runtime.promises import Promise, spawn
from kvstore.errors import KvError, Unavailable
from kvstore.gateway.backends.failures import BackendFailure, BackendTimeout
from kvstore.gateway.call import GatewayCall, Step
from kvstore.gateway.own_requests import fetch
from kvstore.gateway.problems import CallerGone, Shed
from kvstore.gateway.steps.section_paths import PageParameters, filled, placeholders_of

PAGE_ONLY_HEADERS: Final = frozenset(
    {"accept", "accept-encoding", "content-encoding", "content-type", "origin", "range"}
    | {"if-match", "if-modified-since", "if-none-match", "if-range", "if-unmodified-since"}
)
"""Request headers that apply to the page itself, and so are not forwarded to the backends of its sections."""
_ACCEPT: Final = "Accept: application/json, application/*;q=0.5, text/*;q=0.1\r\n"
"""Prefers JSON, and accepts it under names like `application/hal+json`. It avoids `*/*`, which some
frameworks take for the sign of a browser that wants HTML."""

log = logging.getLogger(__name__)


class Timer(Protocol):
    def cancel(self) -> None: ...


class PageSection(NamedTuple):
    steps: Sequence[Step]
    path: str
    is_required: bool
    fallback: Any
    """The data to use if the section fails, or UNSET."""


class PageComposer:
    def __init__(
        self,
        parameters: PageParameters,
        sections: Mapping[str, PageSection],
        budget_s: float,
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        self._sections = sections
        self._starts = sorted(enumerate(sections), key=lambda each: not sections[each[1]].is_required)
        """The sections' numbers and names. Required ones start first, so that they get the last slots."""
        self._paths = {name: section.path for name, section in sections.items()}
        used = {name for path in self._paths.values() for name in placeholders_of(path)}
        self._parameters = parameters if used & parameters.names else None
        self._budget_s = budget_s
        self._now = now
        self._call_later = call_later
        self._failures = {name: FailureLog(log) for name in sections}

    def __call__(self, call: GatewayCall) -> Promise[None]:
        return spawn(self._answer(call))

    async def _answer(self, call: GatewayCall) -> None:
        results = await self._run_all(call)
        missing = {
            name: results[name]["code"]
            for name, section in self._sections.items()
            if section.is_required and results[name]["status"] == "failed"
        }
        if missing:
            names = ", ".join(missing)
            raise Unavailable(f"required sections of the page failed: {names}", sections=missing)
        head = f"Cache-Control: no-store\r\nX-Request-Id: {call.id}\r\n{call.answer_fields}".encode()
        call.respond(Response(200, JSON + head, msgspec.json.encode({"sections": results})))

    def _run_all(self, call: GatewayCall) -> Promise[dict[str, dict[str, Any]]]:
        paths = self._paths
        if self._parameters is not None:
            values = self._parameters.of(call.path, call.query)
            paths = {name: filled(template, values) for name, template in paths.items()}
        began_s = self._now()
        done: Promise[dict[str, dict[str, Any]]] = Promise()
        found: dict[str, dict[str, Any]] = {}
        running: dict[str, GatewayCall] = {}

        def settle(name: str, promise: Promise[bytes]) -> None:
            if name in found:
                return
            now_s, content = self._now(), None if promise.error else _valid_json(promise.result())
            if content is not None:
                found[name] = {"status": "ok", "data": msgspec.Raw(content)}
            else:
                error = promise.error or BackendFailure("its answer is not JSON", is_sent=True)
                found[name] = _substitute(self._sections[name], error)
                if not isinstance(error, CallerGone):
                    what = f"section {name} of {call.route} failed request {call.id}: {error}"
                    self._failures[name].write(now_s, what)
            found[name]["ms"] = round((now_s - began_s) * 1000)
            if len(found) == len(self._sections):
                if not any(each.is_displaced for each in running.values()):  # these may yet turn out late
                    timer.cancel()
                done.resolve({each: found[each] for each in self._sections})

        def on_end(name: str, promise: Promise[bytes]) -> None:
            running[name].on_displaced = None
            if not running[name].is_displaced:
                settle(name, promise)

        def on_displaced(name: str) -> None:
            shed: Promise[bytes] = Promise()
            shed.fail(Shed("a required request needed its slot"))
            # Answering the page now could start its caller's next request, which would take the slot.
            self._call_later(0, partial(settle, name, shed))

        def time_out() -> None:
            late: Promise[bytes] = Promise()
            late.fail(BackendTimeout(f"it missed the page's budget of {self._budget_s:g} s", is_sent=True))
            for name in running:
                settle(name, late)
            pass_on(GatewayCall.time_out)

        def pass_on(event: Callable[[GatewayCall], None]) -> None:
            """Pass an event to the call of every section. Finished calls ignore it."""
            for each in running.values():
                event(each)

        timer = self._call_later(self._budget_s, time_out)
        call.on_gone, call.on_maybe_gone = (
            partial(pass_on, GatewayCall.leave),
            partial(pass_on, GatewayCall.half_close),
        )
        fields = call.fields + _ACCEPT
        for number, name in self._starts:
            section, section_id = self._sections[name], f"{call.id}.{number}"
            running[name], promise = fetch(section.steps, paths[name], fields, section_id, began_s, call)
            running[name].on_displaced = partial(on_displaced, name)
            promise.on_done(partial(on_end, name))
        return done


def _valid_json(body: bytes) -> bytes | None:
    """Return the body as valid UTF-8, or None if a browser would not read it as JSON."""
    try:
        msgspec.json.decode(body)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        # Browsers also take a byte order mark, invalid UTF-8, lone surrogates and numbers of any size.
        text = body.decode("utf-8-sig", "replace")
        try:
            json.loads(text, parse_int=str, parse_constant=int)  # `int` refuses NaN and Infinity
        except ValueError, RecursionError:
            return None
        return text.encode()
    return body


def _substitute(section: PageSection, error: BaseException) -> dict[str, Any]:
    code = error.code if isinstance(error, KvError) else "internal"
    if section.fallback is not UNSET:
        return {"status": "fallback", "data": section.fallback, "code": code}
    return {"status": "failed", "data": None, "code": code}
