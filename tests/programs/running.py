"""Runs the programs under test."""

import os
import queue
import signal
import subprocess
import threading
from contextlib import contextmanager, nullcontext, suppress

from tests.support.processes import until

WAIT_S = 120.0


class Program:
    """A process in the background. Leaving the context kills it. Its errors go to `log`, or to the test's.
    With `start_new_session`, its children are killed with it."""

    def __init__(self, command, log=None, **options):
        with open(log, "ab") if log else nullcontext() as errors:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True, **options
            )
        self._has_own_session = options.get("start_new_session", False)
        self._lines = queue.SimpleQueue()
        threading.Thread(target=self._read, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def _read(self):
        with self.process.stdout as output:
            for line in output:
                self._lines.put(line.rstrip("\n"))
        self._lines.put(None)

    def lines(self, count):
        """Wait for the next lines of its output."""
        found = []
        while len(found) < count:
            found.append(self._lines.get(timeout=WAIT_S))
            assert found[-1] is not None, f"{self.process.args} ended after {found[:-1]}"
        return found

    def all_lines(self):
        return iter(self._lines.get, None)

    def is_silent(self):
        """Whether it still runs, and all its output has been taken."""
        return self._lines.empty()

    def interrupt(self):
        """Press Ctrl-C, and return the exit code."""
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(WAIT_S)

    @contextmanager
    def frozen(self):
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def kill(self):
        if self._has_own_session:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()


def output_of(*command, given="", wait_s=WAIT_S, **variables):
    """Run a command that must succeed, with the input `given`."""
    environment = os.environ | variables
    done = subprocess.run(
        command, input=given, env=environment, capture_output=True, text=True, timeout=wait_s
    )
    if done.returncode:
        raise Failed(f"{command} ended with {done.returncode}: {done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


class Failed(OSError):
    """A command has ended with an error."""


def eventually(find):
    """Poll a program that may be slow to start, or to open its port."""
    return until(find, WAIT_S, ignoring=(OSError,))
