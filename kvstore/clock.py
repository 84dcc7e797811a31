"""The clock for the timeouts of clients."""

import sys
import time
from collections.abc import Callable
from functools import partial

now_s: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if sys.platform == "linux" else partial(time.monotonic)
)
"""The time of `time.monotonic` and of event loops. It keeps running while a test freezes `time.monotonic`, as
freezegun does, so that a timeout still ends."""
