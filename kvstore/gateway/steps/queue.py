"""Lets requests wait for a slot of their backend, and limits the slots of each caller."""

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from kvstore.base.failure_log import FailureLog
from kvstore.base.runtime.promises import Promise
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import CallerGone, Shed
from kvstore.gateway.settings import BackendSettings, QueueSettings
from kvstore.gateway.steps.shedder import Shedder
from kvstore.gateway.steps.turns import Turns
from kvstore.rules.limits.subject import subject_of_address

log = logging.getLogger(__name__)

UPLOADS_MAX: Final = 500
"""Of the waiting requests whose body is streamed. Each holds a few hundred KiB."""


class _Waiter(NamedTuple):
    caller: str
    call: GatewayCall
    admitted: Promise[None]


class SlotQueue:
    """The step that replaces the shedder of a backend with `queue` or `concurrent_per_caller`."""

    def __init__(self, shedder: Shedder, now: Callable[[], float], call_later: Callable[..., Any]) -> None:
        self._shedder = shedder
        self._now = now
        self._call_later = call_later
        self._settings: QueueSettings | None = None
        self._turns: Turns[_Waiter] = Turns()
        self._upload_count = 0
        self._is_scheduled = False
        self._sheds = FailureLog(log)
        shedder.on_room = self._schedule

    @property
    def waiting_count(self) -> int:
        return self._turns.waiting_count

    def configure(self, backend: BackendSettings) -> None:
        """Requests that already wait keep their places and deadlines."""
        self._settings = backend.queue
        self._turns.set_share(backend.concurrent_per_caller or math.inf)
        self._schedule()

    def __call__(self, call: GatewayCall) -> Promise[None] | None:
        """Raises, or the promise fails with: Shed, CallerGone."""
        caller, turns = _caller_of(call), self._turns
        if self._settings is None:
            if not turns.is_below_share(caller):
                raise self._shed("this caller has its share of the slots", "concurrent_per_caller and queue")
        elif turns.first() is not None or not (turns.is_below_share(caller) and self._shedder.make_room()):
            return self._wait(_Waiter(caller, call, Promise()), self._settings)
        self._take_slot(caller, call)
        return None

    def give_way(self, call: GatewayCall) -> None:
        """The step that keeps an optional section from a slot for which a request waits. Raises: Shed."""
        if self._turns.first() is not None:
            raise self._shed("other requests wait for a slot", "concurrent")

    def _wait(self, waiter: _Waiter, settings: QueueSettings) -> Promise[None]:
        caller, call, admitted = waiter
        if call.is_half_closed or (call.caller_left is not None and call.caller_left.is_done):
            raise _gone()
        is_streamed = call.request.upload is not None and not call.request.upload.is_complete
        if is_streamed and self._upload_count >= UPLOADS_MAX:
            raise self._shed(f"{UPLOADS_MAX} streamed uploads wait already", "concurrent")
        displaced = None
        if self.waiting_count >= settings.length and (displaced := self._turns.surplus(caller)) is None:
            raise self._full()
        self._turns.add(caller, waiter)
        self._upload_count += is_streamed
        timer = self._call_later(settings.wait, self._time_out, admitted, settings.wait)

        def end_wait(_: object) -> None:
            timer.cancel()
            self._turns.remove(caller, waiter)
            self._upload_count -= is_streamed

        admitted.on_done(end_wait)
        # An ordinary close looks like a half-close, so both count as leaving.
        call.on_gone = call.on_maybe_gone = partial(self._give_up, waiter)
        if call.caller_left is not None:
            call.caller_left.on_done(lambda _: admitted.fail(_gone()))
        if displaced is not None:
            displaced.admitted.fail(self._full())
        return admitted

    def _schedule(self) -> None:
        """Hand out slots in the loop's next turn. At once, it would recurse for each request that an open
        breaker refuses, and would take the slot for which the shedder has just aborted a request."""
        if not self._is_scheduled and self.waiting_count:
            self._is_scheduled = True
            self._call_later(0, self._admit)

    def _admit(self) -> None:
        self._is_scheduled = False
        if all(self._admit_first() for _ in range(self._shedder.limit)):
            self._schedule()

    def _admit_first(self) -> bool:
        """Return False if no request is due, or no slot can be had."""
        if (waiter := self._turns.first()) is None or not self._shedder.make_room():
            return False
        caller, call, admitted = waiter
        if call.request.upload is not None and call.request.upload.error is not None:
            admitted.fail(call.request.upload.error)
        elif not admitted.is_done:  # `make_room` may start a pipelined request that displaces it
            self._take_slot(caller, call)
            admitted.resolve(None)
        return True

    def _take_slot(self, caller: str, call: GatewayCall) -> None:
        self._shedder(call)
        self._turns.hold(caller)
        call.at_end(partial(self._release, caller, call))

    def _release(self, caller: str, call: GatewayCall) -> None:
        self._turns.release(caller)
        # After a whole response the slot can be passed on at once. In a burst, the loop's turns are long.
        if call.status and not call.code:
            self._admit_first()

    def _give_up(self, waiter: _Waiter) -> None:
        if waiter.call.is_late:
            reason = "a section got no slot within its page's budget"
            waiter.admitted.fail(self._shed(reason, "concurrent and concurrent_per_caller"))
        else:
            waiter.admitted.fail(_gone())

    def _time_out(self, admitted: Promise[None], wait_s: float) -> None:
        settings = "queue.wait, concurrent and concurrent_per_caller"
        admitted.fail(self._shed(f"the request got no slot within {wait_s:g} s", settings))

    def _full(self) -> Shed:
        return self._shed("the queue is full", "queue.length and concurrent")

    def _shed(self, reason: str, settings: str) -> Shed:
        name = self._shedder.name
        self._shedder.shed_count += 1
        self._sheds.write(self._now(), f"{name} shed a request: {reason}; see its {settings}")
        return Shed(f"{name} is busy: {reason}", retry_after=1)


def _caller_of(call: GatewayCall) -> str:
    if call.principal is not None:
        return f"{call.principal.kind} {call.principal.user}"
    return call.address and subject_of_address(call.address)


def _gone() -> CallerGone:
    return CallerGone("the caller left while its request waited for a slot")
