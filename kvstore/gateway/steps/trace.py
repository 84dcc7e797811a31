"""W3C Trace Context: the ids by which a request is traced across services."""

import re
from collections.abc import Callable
from typing import Final

_TRACEPARENT: Final = re.compile(
    r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?", re.ASCII
)


def next_traceparent(received: str | None, getrandbits: Callable[[int], int]) -> tuple[str, bool]:
    """Return the `traceparent` to forward, and whether it continues the received trace. A missing or invalid
    header starts a new trace, and `tracestate` must then be dropped (W3C Trace Context 3.2). The caller's
    span stays the parent, because the gateway exports no span of its own."""
    if received is None:
        return _new_trace(getrandbits), False
    match = _TRACEPARENT.fullmatch(received.strip())
    if match is not None:
        version, trace, parent, flags = match.groups()
        if version != "ff" and trace.strip("0") and parent.strip("0"):
            is_known = version == "00" and len(match[0]) == 55
            if is_known or version != "00":
                return f"00-{trace}-{parent}-{int(flags, 16) & 3:02x}", True
    return _new_trace(getrandbits), False


def _new_trace(getrandbits: Callable[[int], int]) -> str:
    """Sets the sampled flag, because OpenTelemetry by default records nothing under an unsampled parent."""
    ids = getrandbits(192).to_bytes(24).hex()
    return f"00-{ids[:32]}-{ids[32:]}-01"
