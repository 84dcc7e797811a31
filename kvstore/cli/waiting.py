"""Shows on the terminal what a blocked command is waiting for."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvstore.cli import output

INTERVAL_S = 1.0
"""Interval between status checks. A command that waits for less than this prints no status."""


@contextmanager
def show_status(get_status: Callable[[], str], *, is_quiet: bool) -> Iterator[None]:
    """While the block runs, calls `get_status` in a thread and prints its result whenever that changes."""
    if not output.is_interactive(is_quiet=is_quiet):
        yield
        return
    is_over = threading.Event()

    def report() -> None:
        printed = None
        while not is_over.wait(INTERVAL_S):
            found = get_status()
            if found != printed and not is_over.is_set():
                output.hint(found, is_quiet=is_quiet)
            printed = found

    threading.Thread(target=report, name="kvctl-waiting", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()
