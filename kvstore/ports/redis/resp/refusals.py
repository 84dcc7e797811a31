"""Reports commands that exceed a limit. Libraries tend to repeat such a command for ever, and say nothing."""

import logging
import math
from dataclasses import dataclass
from typing import Final

from kvstore import phrases
from kvstore.service.backend import Backend

log = logging.getLogger("kvstore.ports.redis.refusals")

REPEATED_COUNT: Final = 3
FORGET_S: Final = 600.0
"""Refusals are *repeated* from `REPEATED_COUNT` on, until there has been none for this long."""
WARN_AGAIN_S: Final = 60.0
_TEXT_BYTES: Final = 300


@dataclass(slots=True)
class _Series:
    count: int = 0
    last_s: float = -math.inf
    warned_s: float = -math.inf


class Refusals:
    def __init__(self, backend: Backend) -> None:
        self._now = backend.runtime.now
        self._request_s = backend.config.timeouts.request_s
        self._series: dict[tuple[str, str], _Series] = {}
        """By command and limit. Both come from fixed lists."""
        self._total = backend.metrics.counter(
            "kv_redis_refusals_total",
            "Redis commands that exceeded a limit, which is a setting or `fixed`.",
            ("command", "limit"),
        )
        self._repeated = backend.metrics.gauge(
            "kv_redis_repeated_refusals",
            "Such refusals, from the third on, until there has been none for 10 minutes.",
            ("command", "limit"),
        )
        backend.metrics.on_scrape(self._fill_metrics)

    def on_error(self, command: str, database: int, reply: bytes) -> None:
        """Takes an encoded reply, and ignores it unless it names a limit or is a timeout."""
        text = reply[1:_TEXT_BYTES].decode(errors="replace").rstrip() if reply.startswith(b"-") else ""
        if found := phrases.limit_in(text):
            limit = found
        elif phrases.kind_of(text) == "timed_out":
            # A command that is too slow gets this if the leader's refusal comes too late.
            limit = "timeouts.request_s"
        else:
            return
        series, now_s = self._series.setdefault((command, limit), _Series()), self._now()
        if not found and now_s < series.last_s + self._request_s:
            return  # An outage fails many commands at once. Only those that follow each other count.
        self._total.of(command, limit).value += 1
        series.count = series.count + 1 if now_s < series.last_s + FORGET_S else 1
        series.last_s = now_s
        if series.count >= REPEATED_COUNT and now_s >= series.warned_s + WARN_AGAIN_S:
            series.warned_s = now_s
            log.warning(
                "the Redis command %s was refused %d times, last in database %d (limit: %s): %r",
                command.upper(),
                series.count,
                database,
                limit,
                text,
            )

    def _fill_metrics(self) -> None:
        self._repeated.cells.clear()
        for labels, series in self._series.items():
            if series.count >= REPEATED_COUNT and self._now() < series.last_s + FORGET_S:
                self._repeated.of(*labels).value = series.count
