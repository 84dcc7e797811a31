"""The clock for the expiry of leases and locks: monotonic, and running while the machine is suspended."""

import time

_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""The id of a clock that counts suspended time. On macOS CLOCK_MONOTONIC does, unlike `time.monotonic`.
Windows has no such ids, and its `time.monotonic` counts that time."""


def claim_s() -> float:
    return time.monotonic() if _BOOT_CLOCK is None else time.clock_gettime(_BOOT_CLOCK)
