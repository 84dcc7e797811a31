"""Throttled warnings, for failures that may repeat with every request."""

import logging
from typing import Final

QUIET_S: Final = 10.0


class FailureLog:
    """Logs at most one failure every `QUIET_S`, with the number of failures that were suppressed."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._quiet_until_s = float("-inf")
        self._left_out_count = 0

    def write(self, now_s: float, text: str) -> None:
        if now_s < self._quiet_until_s:
            self._left_out_count += 1
            return
        more = f" ({self._left_out_count} more since the last such line)" if self._left_out_count else ""
        self._quiet_until_s, self._left_out_count = now_s + QUIET_S, 0
        self._log.warning("%s%s", text if text.isprintable() else repr(text), more)
