"""Functions that work only on Linux, such as naming a process and counting its usable cores."""

import ctypes
import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_NAME: Final = 15


def signal_at_parents_end(number: int) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)


def set_process_name(name: str) -> None:
    """Set the name that `top` shows. Only its last 15 bytes fit."""
    ctypes.CDLL(None).prctl(_PR_SET_NAME, name.encode()[-15:])


def is_working(pid: int) -> bool:
    """Whether a thread of the process runs, or waits for a processor or a disk. True if that is unknown."""
    try:
        stats = [(thread / "stat").read_bytes() for thread in Path(f"/proc/{pid}/task").iterdir()]
    except OSError:
        return True
    # In each `stat` file, the letter of the thread's state follows its name in parentheses. The name may hold
    # any character, so search from the right. S means sleeping, and T and t mean stopped.
    return any(stat.rpartition(b") ")[2][:1] not in (b"S", b"T", b"t") for stat in stats)


def usable_cores(root: Path = Path("/")) -> int:
    """Count the cores that this process may use, by its affinity and the quotas of its control groups."""
    counts: list[float] = [len(os.sched_getaffinity(0))]
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                mount, group = root / "sys/fs/cgroup" / controllers, Path(path.lstrip("/"))
                counts += (_quota_of(mount / each) for each in (group, *group.parents))
    return max(1, int(min(counts)))


def _quota_of(group: Path) -> float:
    for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        with suppress(OSError):
            quota, period = " ".join((group / name).read_text() for name in names).split()
            if quota.isdecimal():
                return int(quota) / int(period)
    return math.inf
