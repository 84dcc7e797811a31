"""Active health checks: asks one URL of a backend at intervals, and holds its breaker open while it fails."""

import asyncio
import logging

from kvstore.errors import InvalidArgument
from kvstore.gateway.backends.connection import BackendConnection
from kvstore.gateway.backends.failures import BackendFailure, OwnShortage
from kvstore.gateway.backends.heads import AnswerHead
from kvstore.gateway.backends.target import Target
from kvstore.gateway.settings import HealthSettings

log = logging.getLogger(__name__)


class HealthCheck:
    """Runs from its creation until `stop`. A URL is healthy until checks fail. Each check has a new
    connection, so it also shows that the server still accepts connections."""

    def __init__(self, target: Target, settings: HealthSettings, timeout_s: float) -> None:
        self._target = target
        self._settings = settings
        self._timeout_s = timeout_s
        self._request = (
            f"GET {settings.path} HTTP/1.1\r\n{target.host_line}"
            "User-Agent: kvgateway\r\nConnection: close\r\n\r\n"
        ).encode()
        self._contrary_count = 0
        """The number of consecutive checks that contradict the current state (healthy or unhealthy)."""
        self._connection: BackendConnection | None = None
        self._is_stopped = False
        self._timer: asyncio.Handle = target.loop.call_soon(self._connect)

    def stop(self) -> None:
        self._is_stopped = True
        self._timer.cancel()
        self._hang_up()

    def _connect(self) -> None:
        self._began_s = self._target.clock.time()
        self._target.connect(self._timeout_s, self._send, self.on_failure)

    def _send(self, connection: BackendConnection) -> None:
        self._connection = connection
        if self._is_stopped:
            self._hang_up()
            return
        spent_s = self._target.clock.time() - self._began_s
        connection.send(self._request, self, self._timeout_s, spent_s, is_head=False, is_complete=True)

    def on_interim(self, head: AnswerHead) -> None: ...

    def on_switch(self, head: AnswerHead) -> None:
        raise InvalidArgument("it switched protocols unexpectedly")

    def on_answer(self, head: AnswerHead, piece: bytes, is_last: bool) -> None:
        self._end(None if head.code < 400 else f"it answered {head.code}")

    def on_piece(self, piece: bytes, is_last: bool) -> None:
        raise AssertionError("a check ends with the head of its response")

    def on_failure(self, failure: BackendFailure) -> None:
        self._end(failure.detail, is_counted=not isinstance(failure, OwnShortage))

    def _end(self, problem: str | None, *, is_counted: bool = True) -> None:
        self._hang_up()
        if not self._is_stopped:
            if is_counted:
                self._count(problem)
            self._timer = self._target.loop.call_later(self._settings.interval, self._connect)

    def _hang_up(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.cancel()

    def _count(self, problem: str | None) -> None:
        breaker, url, settings = self._target.breaker, self._target.url, self._settings
        self._contrary_count = self._contrary_count + 1 if (problem is None) == breaker.is_held else 0
        if self._contrary_count < (settings.successes if breaker.is_held else settings.failures):
            return
        self._contrary_count = 0
        if problem is None:
            self._target.recover()
            log.info("%s passes its health check again", url)
        else:
            breaker.hold(settings.interval)
            log.error("%s fails its health check and gets no requests: %s", url, problem)
