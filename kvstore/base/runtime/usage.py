"""Reads how much memory and processor time this process uses."""

import resource
from pathlib import Path
from typing import NamedTuple


class Usage(NamedTuple):
    resident_bytes: int
    peak_bytes: int
    user_s: float
    system_s: float
    children_user_s: float
    children_system_s: float
    """Child processes count once they have ended."""
    thread_user_s: float
    thread_system_s: float
    """These are the times of the calling thread."""


def read_usage() -> Usage | None:
    """Returns None if `/proc` cannot be read."""
    try:
        resident_bytes = int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        return None
    own, children, thread = map(
        resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN, resource.RUSAGE_THREAD)
    )
    peak_bytes = max(resident_bytes, own.ru_maxrss * 1024)
    return Usage(resident_bytes, peak_bytes, *own[:2], *children[:2], *thread[:2])
