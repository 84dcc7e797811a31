"""Counts and logs the requests for which the counters in this process had no room."""

import logging
import math
from typing import Final

from kvstore.base.forks import now_s

WARNING_GAP_S: Final = 600.0

log = logging.getLogger("kvstore.apps.limiter")


class Overflows:
    def __init__(self, problem: str) -> None:
        self.count = 0
        self._problem = problem
        self._warned_at = -math.inf

    def note(self) -> None:
        self.count += 1
        if now_s() - self._warned_at >= WARNING_GAP_S:
            self._warned_at = now_s()
            log.warning("%s (%d so far)", self._problem, self.count)
