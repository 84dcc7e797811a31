"""Semaphores, used as the workload `lock` uses locks."""

from chaos.workloads.base import Workload
from chaos.workloads.lock import Lock


class Semaphore(Lock, Workload):  # Only direct subclasses of Workload are found.
    """A few contended semaphores, which never have more holders than permits."""

    name = "semaphore"
    permits = 3
