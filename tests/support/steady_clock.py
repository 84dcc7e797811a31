"""A clock for tests with real sockets and short time-outs: it leaves out the time that the process stalls.

Client and server share one loop there. When a busy machine holds it up, neither of them was slow.
"""

from __future__ import annotations

import asyncio
import time

STEP_S_MAX = 0.01
"""The most that passes between two looks at the clock."""


def ignore_stalls() -> None:
    """For the rest of the running loop's life. uvloop's timers have a clock of their own, which stays."""
    loop = asyncio.get_running_loop()
    if not isinstance(loop, asyncio.BaseEventLoop) or "time" in vars(loop):
        return
    steady_s = real_s = time.monotonic()

    def now() -> float:
        nonlocal steady_s, real_s
        before_s, real_s = real_s, time.monotonic()
        steady_s += min(real_s - before_s, STEP_S_MAX)
        return steady_s

    def keep_looking() -> None:
        """So that waiting is not taken for a stall."""
        loop.call_later(STEP_S_MAX / 2, keep_looking)

    loop.time = now
    keep_looking()
