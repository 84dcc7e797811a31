"""Reads how much memory and processor time this process uses."""

from __future__ import annotations

import resource
from pathlib import Path
from typing import NamedTuple


class Usage(NamedTuple):
    resident_bytes: int
    peak_bytes: int
    user_s: float
    system_s: float


def read_usage() -> Usage | None:
    """Returns None if `/proc` cannot be read."""
    try:
        resident_bytes = int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        return None
    own = resource.getrusage(resource.RUSAGE_SELF)
    return Usage(resident_bytes, max(resident_bytes, own.ru_maxrss * 1024), own.ru_utime, own.ru_stime)
