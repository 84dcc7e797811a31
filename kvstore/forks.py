"""State that belongs to one process, and how a forked child notices that it only has a copy.

A child inherits connections that its parent goes on using, a session whose sequence numbers the parent goes
on counting, locks held by threads that the child does not have, and copies that no watch keeps current.
Python's fork hooks are not enough to find out: uWSGI forks in C and runs none. So each object remembers its
process and compares the pid before it uses such state.

A server may also patch `threading` with gevent after these objects were made. A lock from before that blocks
all greenlets, so no lock may be held while waiting for a socket, an event or the start of a thread.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Final

from kvstore.errors import OutcomeUnknown

_PIDS: Final = 1 << 32
_generation = 0
_hooks: list[Callable[[], None]] = []
_locks: dict[int, threading.RLock] = {}
"""By process, since an inherited lock may be held for ever."""


def process() -> int:
    """A number for this process that none of its ancestors had: the pid, and the count of the forks that
    Python has seen, because a descendant can get the pid of a process that has ended."""
    return _generation * _PIDS + os.getpid()


def check_call(began_in: int) -> None:
    """End a call that a child has inherited. Greenlets and tasks survive a fork, unlike threads."""
    if began_in != process():
        raise OutcomeUnknown("the call belongs to the process that this one was forked from")


class PerProcess:
    """An object with state of its process. Its methods call `_notice_fork` before they use that state."""

    def __init__(self) -> None:
        self._process = process()

    def _notice_fork(self) -> None:
        current = process()
        if self._process != current:
            with _locks.setdefault(current, threading.RLock()):
                if self._process != current:
                    self._on_fork()
                    self._process = current

    def _on_fork(self) -> None:
        """Replace what belongs to the parent. Runs once in each child, and must not notice the fork again."""
        raise NotImplementedError


def in_each_child(hook: Callable[[], None]) -> None:
    """Run the hook right after the forks that Python sees. Nothing may rely on it alone."""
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
