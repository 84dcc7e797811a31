"""Measures the memory that only the garbage collector can free, in another process."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.processes import until


class Garbage:
    """Reaches each Python process that starts after its creation."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self._report = directory / "garbage"
        (directory / "sitecustomize.py").write_text(_REPORTER)
        monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)

    def collect(self, pid: int) -> int:
        """The bytes of garbage since the last call. The first call switches the process's collector off."""
        self._report.unlink(missing_ok=True)
        os.kill(pid, signal.SIGUSR2)
        return int(until(self._report.read_text, ignoring=(FileNotFoundError,)))


_REPORTER = """
import gc, pathlib, signal, tracemalloc

def report(*_):
    gc.disable()
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    gc.collect()
    pathlib.Path(__file__).with_name("garbage").write_text(str(before - tracemalloc.get_traced_memory()[0]))

signal.signal(signal.SIGUSR2, report)
"""
