"""Limits the bytes of large requests that run at once. A running request is copied several times on its way
to the log, while a queued one holds only the bytes that have arrived."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.turns import Turns
from kvstore.ports.etcd.api.status import RESOURCE_EXHAUSTED, Status
from kvstore.ports.etcd.call import EtcdCall

LARGE_BYTES: Final = 1 << 16
RUNNING_BYTES_MAX: Final = 16 << 20
WAIT_S_MAX: Final = 30.0


class LargeRequests:
    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        self._running_bytes = 0
        self._waiting: dict[EtcdCall, tuple[float, Callable[[], None]]] = {}

    def admit(self, call: EtcdCall, run: Callable[[], None]) -> None:
        """Queue a call, and `run` it when there is room unless it has ended. Call `release` afterwards."""
        self._waiting[call] = self._turns.runtime.now(), run
        call.on_close(lambda: self._forget(call))
        self._advance()

    def release(self, call: EtcdCall) -> None:
        self._running_bytes -= call.request_bytes
        self._advance()

    def sweep(self) -> None:
        late_s = self._turns.runtime.now() - WAIT_S_MAX
        for call in [call for call, (since_s, _) in self._waiting.items() if since_s < late_s]:
            detail = f"other large requests have kept this one waiting for {WAIT_S_MAX:g} s"
            call.fail(Status(RESOURCE_EXHAUSTED, f"etcdserver: too many requests: {detail}"))

    def _forget(self, call: EtcdCall) -> None:
        self._waiting.pop(call, None)

    def _advance(self) -> None:
        while self._waiting and self._running_bytes < RUNNING_BYTES_MAX:
            call = next(iter(self._waiting))
            self._running_bytes += call.request_bytes
            self._start(self._waiting.pop(call)[1])

    def _start(self, run: Callable[[], None]) -> None:
        self._turns.next().on_done(lambda _: run())
