"""A loop clock that does not count stalls of the process, for tests with real sockets and short timeouts.

In such tests client and server share one loop. If a busy machine stalls the loop, neither should time out.
"""

import asyncio
import time

STEP_S_MAX = 0.01
"""The clock advances by at most this much between two readings."""


def ignore_stalls() -> None:
    """Patch the clock of the running loop for good. uvloop's timers keep their own clock."""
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
        """Read the clock regularly, so that idle time is not mistaken for a stall."""
        loop.call_later(STEP_S_MAX / 2, keep_looking)

    loop.time = now
    keep_looking()
