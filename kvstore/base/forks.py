"""Lets an object notice that it was copied into a forked child, and reset its per-process state.

A child inherits connections and a session that its parent keeps using, locks held by threads that do not
exist in the child, and cached copies that no watch updates. Python's fork hooks cannot detect every fork:
uWSGI forks in C and runs none. So each object remembers its process and compares the pid before it uses such
state.

A server may also patch `threading` with gevent after these objects were created. An unpatched lock blocks all
greenlets, so no lock may be held while waiting for a socket, an event or the start of a thread. Tests patch
`time` in the same way, so timeouts use the clock `now_s`.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.base.interruptions import SafeLock
from kvstore.errors import OutcomeUnknown

now_s: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if sys.platform == "linux" else partial(time.monotonic)
)
"""The clock for timeouts. It shows the same time as `time.monotonic` and event loops. But it keeps running
when a test freezes `time.monotonic`, as freezegun does, so that timeouts still expire."""

_PIDS: Final = 1 << 32
_generation = 0
_hooks: list[Callable[[], None]] = []
_locks: dict[int, SafeLock] = {}
"""One lock per process, because an inherited lock may stay held forever."""


def process() -> int:
    """Return an id for this process that no ancestor had. It combines the pid with the number of forks that
    Python has seen, because a descendant can reuse the pid of a process that has exited."""
    return _generation * _PIDS + os.getpid()


def check_call(began_in: int) -> None:
    """Fail a call that began before a fork. Greenlets and tasks survive a fork, unlike threads."""
    if began_in != process():
        raise OutcomeUnknown("the call belongs to the process that this one was forked from")


class PerProcess:
    """Base of objects with per-process state. Methods must call `_notice_fork` before using that state."""

    def __init__(self) -> None:
        self._process = process()

    def _notice_fork(self) -> None:
        current = process()
        if self._process != current:
            with _locks.setdefault(current, SafeLock(threading.RLock())):
                if self._process != current:
                    self._on_fork()
                    self._process = current

    def _on_fork(self) -> None:
        """Replace the state inherited from the parent. Runs once per child; must not call `_notice_fork`."""
        raise NotImplementedError


def in_each_child(hook: Callable[[], None]) -> None:
    """Run `hook` in the child after each fork that Python sees. Forks made in C do not run it."""
    _hooks.append(hook)


def _run_hooks() -> None:
    for hook in _hooks:
        hook()


def _count_fork() -> None:
    global _generation
    _generation += 1


in_each_child(_count_fork)
if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_run_hooks)
