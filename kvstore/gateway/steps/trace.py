"""Names by which a request is found again in the logs of all who handled it. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

_TRACEPARENT: Final = re.compile(
    r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?", re.ASCII
)


def next_traceparent(received: str | None, getrandbits: Callable[[int], int]) -> tuple[str, bool]:
    """The `traceparent` of the request that goes on, and whether it belongs to the trace that came
    (W3C Trace Context 3.2): one that cannot be read is started anew, and its `tracestate` goes."""
    if received is None:
        return _new_trace(getrandbits), False
    match = _TRACEPARENT.fullmatch(received.strip())
    if match is not None:
        version, trace, parent, flags = match.groups()
        if version != "ff" and trace.strip("0") and parent.strip("0"):
            is_known = version == "00" and len(match[0]) == 55
            if is_known or version != "00":
                return f"00-{trace}-{getrandbits(64) or 1:016x}-{int(flags, 16) & 3:02x}", True
    return _new_trace(getrandbits), False


def _new_trace(getrandbits: Callable[[int], int]) -> str:
    """Marked as sampled: OpenTelemetry's default sampler records nothing below a parent that is not."""
    ids = f"{getrandbits(192):048x}"
    return f"00-{ids[:32]}-{ids[32:]}-01"
