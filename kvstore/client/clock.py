"""The clock for the expiry of leases and locks: monotonic, and running while the machine is suspended."""

from __future__ import annotations

import time

_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", None)
"""The id of a clock that counts suspended time; None except on Linux. Without it, a machine that resumes from
sleep may briefly believe that it still holds a lock."""


def claim_s() -> float:
    return time.monotonic() if _BOOT_CLOCK is None else time.clock_gettime(_BOOT_CLOCK)
