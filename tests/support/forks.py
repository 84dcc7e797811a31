"""Forks as Python does, and as uWSGI does: without running the `os.register_at_fork` hooks."""

import os
import pickle
import signal
import traceback
from unittest.mock import patch

import pytest

from kvstore.base import forks

CHILD_S_MAX = 20

forks_with_threads = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
"""For a test that forks while threads run, as the programs of our users do."""


def fork_without_hooks():
    """The interpreter's own steps still run: after a bare `fork()` in C, a child hangs if another thread was
    waiting for the GIL. `tests/integration/test_forking_servers.py` has the real uWSGI."""
    with patch.object(forks, "_hooks", []):
        return os.fork()


def in_child(work, fork=os.fork):
    """Run `work` in a forked process and return its result. Raises AssertionError if it raises or hangs."""
    reading, writing = os.pipe()
    child = fork()
    if not child:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(CHILD_S_MAX)
            os.write(writing, pickle.dumps((work(), None)))
        except BaseException:  # noqa: BLE001 - the parent reports it
            os.write(writing, pickle.dumps((None, traceback.format_exc())))
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:
        written = pipe.read()
    os.waitpid(child, 0)
    assert written, "the child hung"
    result, error = pickle.loads(written)
    assert error is None, error
    return result
