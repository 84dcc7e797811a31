"""Declares a schedule again at each of its slots, for both clients and for kvctl."""

import logging
from collections.abc import Callable
from typing import Any, Final

from kvstore.client.base.driver import BaseDriver
from kvstore.client.base.supervisor import PAUSE_S
from kvstore.client.schedules import Declared, ScheduleCalls
from kvstore.client.steps import Steps
from kvstore.client.transport.plan import execute
from kvstore.errors import Conflict, KvError, QuotaExceeded, is_store_at_fault, is_unwritable

log = logging.getLogger("kvstore.client")

LOOK_S: Final = 10.0
"""The longest pause between two declarations. So a long wait notices a clock that was set, or a machine that
was suspended."""


class Scheduler:
    """Keeps one schedule declared. Its methods are generators of steps (`client/steps.py`). It reads no
    clock, because each answer of the store says how long to wait."""

    def __init__(
        self,
        driver: BaseDriver,
        calls: ScheduleCalls,
        fields: dict[str, Any],
        on_job: Callable[[int], object] = lambda item_id: None,
        warn: Callable[[str], object] = log.warning,
    ) -> None:
        self._driver, self._calls, self._fields = driver, calls, fields
        self._on_job, self._warn = on_job, warn
        self._is_created = False
        """Whether the schedule is known to have been stored. Later declarations then do not create it again,
        so that removing a schedule also stops the workers that are running."""
        self._pause_s = 0.0
        self._failure = ""
        """The code of the error that was last reported, until a declaration succeeds."""

    def begin(self, limit_s: float) -> Steps[None]:
        """Declare the schedule for the first time, and raise any error. If the store merely cannot take the
        job now, only warn: the worker must still start, because its work may be what makes room."""
        try:
            yield from self._declare(limit_s)
        except KvError as error:
            if not (isinstance(error, QuotaExceeded | Conflict) or is_unwritable(error)):
                raise
            self._on_failure(error)

    def keep(self, is_over: Callable[[], bool]) -> Steps[None]:
        """Go on through all errors, until `is_over` or the client closes."""
        pause: Callable[[float], object] = self._driver.pause
        while True:
            yield pause(self._pause_s)
            if is_over() or self._driver.is_finishing:
                return
            try:
                yield from self._declare(self._driver.timeout_s)
            except KvError as error:
                if not (is_over() or self._driver.is_finishing):
                    self._on_failure(error)

    def _declare(self, limit_s: float) -> Steps[None]:
        driver, call = self._driver, self._calls.declare(self._fields, if_exists=self._is_created)
        found: Declared = yield driver.claim(
            execute(driver.core, call, limit_s, driver.event()), lambda: None
        )
        self._is_created, self._failure = True, ""
        self._pause_s = min(max(0.0, found.schedule.due_in_s), LOOK_S)
        if found.item_id is not None:
            self._on_job(found.item_id)

    def _on_failure(self, error: KvError) -> None:
        # Only a stored schedule can show that a clock is wrong.
        self._is_created |= isinstance(error, Conflict) or error.fields.get("schedule_exists") is True
        if error.code != self._failure:
            self._warn(f"{self._calls} puts no job for now, and goes on: {error}")
        self._failure, self._pause_s = error.code, PAUSE_S if is_store_at_fault(error) else LOOK_S
