"""Reads the resource usage of node processes from the kernel."""

import os
import time
from pathlib import Path


def cpu_s(pid: int) -> float:
    """Seconds of processor time that the process has used."""
    # The id that clock_getcpuclockid(3) returns on Linux. /proc has the time only in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def rss_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


def peak_rss_mib(pid: int) -> float:
    """The most since the process began, or since `reset_peak_rss`."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def reset_peak_rss(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")
