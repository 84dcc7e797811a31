"""Forks as Python makes them, and as uWSGI does: in C, without Python's hooks."""

import ctypes
import os
import pickle
import signal
import time
import traceback

CHILD_S_MAX = 20


def fork_in_c():
    """For a process whose other threads are at rest: a child cannot run if one of them wanted the GIL."""
    time.sleep(0.05)
    return ctypes.PyDLL(None).fork()


def in_child(work, fork=os.fork):
    """What `work` returns in a forked process. It is an AssertionError if that raises or hangs."""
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
