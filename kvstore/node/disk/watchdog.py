"""Terminates the process if a log write hangs.

Small syncs run on the event loop, so a hanging disk can block the loop, and the check needs its own thread.
Meanwhile the node acknowledges nothing and its peers elect other leaders. Exiting lets a supervisor restart
the node (pitfall 22 in docs/pitfalls.md).
"""

import logging
import threading
from collections.abc import Callable

from kvstore.base.runtime.log_lines import exit_now
from kvstore.node.replication.stall_detector import StallDetector

log = logging.getLogger(__name__)


def watch_log(busy_s: Callable[[], float], limit_s: float, period_s: float = 1.0) -> None:
    """Start a daemon thread that exits the process with code 1 once `busy_s()` exceeds `limit_s`."""

    never = threading.Event()
    stall = StallDetector(limit_s, period_s)

    def watch() -> None:
        # Wait on an event, because `time.sleep` fails under libfaketime, which tests use to shift the clock.
        while not never.wait(period_s):
            seconds = busy_s()
            if stall.is_over(seconds):
                log.critical("the disk has not finished a log write for %.0f s: this process exits", seconds)
                exit_now(1)

    threading.Thread(target=watch, name="kv-watchdog", daemon=True).start()
