"""No start of a thread waits for ever."""

import _thread
import ctypes
import operator
import subprocess
import sys
import threading
from contextvars import ContextVar
from functools import partial

import pytest

from kvstore.base import interruptions
from kvstore.base.interruptions import start


class TimeLimit(BaseException):
    pass


def test_a_time_limit_that_strikes_the_new_thread_reaches_the_caller(monkeypatch):
    create, caller = _thread.start_new_thread, ctypes.c_ulong(threading.get_ident())
    strike = partial(ctypes.pythonapi.PyThreadState_SetAsyncExc, caller, ctypes.py_object(TimeLimit))

    def struck(*arguments):
        """With no bytecode between the two calls, the new thread has mostly not run yet."""
        list(map(operator.call, [partial(create, *arguments), strike]))

    monkeypatch.setattr(_thread, "start_new_thread", struck)
    for _ in range(100):
        with pytest.raises(TimeLimit):
            start(lambda: None, "struck")


def test_a_thread_that_is_given_up_does_no_work_later(monkeypatch):
    delayed, done = [], []
    monkeypatch.setattr(interruptions, "START_S", 0)
    monkeypatch.setattr(
        _thread, "start_new_thread", lambda call, given: delayed.append(partial(call, *given))
    )
    with pytest.raises(RuntimeError, match="can't start"):
        start(lambda: done.append(True), "late")
    delayed.pop()()
    for thread in threading.enumerate():
        if thread.name == "late":  # Those of the test before may still be starting.
            thread.join()
    assert not done


SIGNALS = """
import signal, sys, threading
from kvstore.base.interruptions import SafeLock

def interrupt(*_):
    raise TimeoutError

def spin(lock):
    signal.setitimer(signal.ITIMER_REAL, 0.0001)
    while True:
        with lock:
            pass

signal.signal(signal.SIGALRM, interrupt)
for _ in range(1000):
    bare = getattr(threading, sys.argv[1])()
    try:
        spin(SafeLock(bare))
    except TimeoutError:
        assert not bare.locked()
"""


@pytest.mark.parametrize("kind", ["Lock", "RLock"])
def test_no_signal_leaves_a_lock_held(kind):
    """On Python 3.14, over half of these signals leave a bare lock held."""
    subprocess.run([sys.executable, "-c", SIGNALS, kind], check=True)


FINALIZER = """
from kvstore.base.interruptions import start

class Last:
    def __del__(self):
        start(print, "last")

last = Last()
"""


def test_a_finalizer_at_exit_is_refused_its_thread():
    done = subprocess.run([sys.executable, "-c", FINALIZER], capture_output=True, text=True, check=True)
    assert "at interpreter shutdown" in done.stderr


def test_a_patched_start_sees_the_callers_context(monkeypatch):
    """Sentry and OpenTelemetry carry their context into a thread in this way."""
    tag, seen, plain = ContextVar("tag", default=""), {}, threading.Thread.start

    def patched(thread):
        seen[thread.name] = tag.get()
        plain(thread)

    monkeypatch.setattr(threading.Thread, "start", patched)
    tag.set("shop")
    start(lambda: None, "tagged").join()
    assert seen["tagged"] == "shop"
