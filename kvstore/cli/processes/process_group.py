"""A command with all that it starts, as one process group: a job, as shells call it.

It begins in the background of our terminal, so that what shares our own group (`kvctl lock … | less`, a
script) keeps the terminal and its Ctrl-C. When the job asks for the terminal, it gets it, as from a shell.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.cli import exit_codes
from kvstore.cli.failures import Failure

KILLED_S_MAX = 10.0
"""How long to wait for what was killed: only a hanging disk makes the kernel take its time."""
POLL_S = 0.02
_WANTS_TERMINAL = (signal.SIGTTIN, signal.SIGTTOU)


class ProcessGroup:
    def __init__(
        self, command: Sequence[str] | str, variables: Mapping[str, str], content: bytes | None = None
    ) -> None:
        """Start the command, in a shell if it is one text, with `content` on its stdin.

        Raises Failure if that is not possible.
        """
        try:
            self._process = subprocess.Popen(
                command,
                shell=isinstance(command, str),
                env={**os.environ, **variables},
                stdin=None if content is None else subprocess.PIPE,
                process_group=0,
            )
        except OSError as error:
            raise Failure(f"{command[0]}: {error.strerror}", exit_codes.FAILURE) from error
        self.id = self._process.pid
        self._terminal = _Terminal()
        if content is not None:
            threading.Thread(target=self._feed, args=(content,), daemon=True).start()

    def _feed(self, content: bytes) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError), self._process.stdin as sink:
            sink.write(content)

    def signal(self, number: int) -> None:
        """Send a signal to all of it. What belongs to another user (`sudo`) takes none from us, but one from
        the terminal's keys."""
        try:
            os.killpg(self.id, number)
        except ProcessLookupError:
            pass
        except PermissionError:
            self._terminal.lend(self.id)

    def wait(self) -> int:
        """Wait until the command itself has ended, and return its exit code, or minus the signal's number."""
        with _pause() as until_signal:
            while True:
                found, status = os.waitpid(self.id, os.WNOHANG | os.WUNTRACED)
                if not found:
                    until_signal()
                elif os.WIFSTOPPED(status):
                    self._on_stop(os.WSTOPSIG(status))
                else:
                    break
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        if self._terminal.take_back() and code == -signal.SIGINT:
            # A script that we are a part of must hear of Ctrl-C too.
            os.killpg(os.getpgrp(), signal.SIGINT)
        return code

    def _on_stop(self, number: int) -> None:
        if number in _WANTS_TERMINAL and self._terminal.lend(self.id):
            self.signal(signal.SIGCONT)
        elif number in (*_WANTS_TERMINAL, signal.SIGTSTP):
            # Ctrl-Z, or a background job that wants the terminal: stop too, so that our shell takes over.
            was_lent = self._terminal.take_back()
            before = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            os.killpg(os.getpgrp(), number)
            time.sleep(POLL_S)
            signal.signal(signal.SIGTSTP, before)
            if was_lent:
                self._terminal.lend(self.id)
            self.signal(signal.SIGCONT)

    def outlast(self, grace_s: float) -> None:
        """Return when all of it is gone. What is still there after `grace_s` is killed."""
        if not self._is_gone_within(grace_s):
            self.signal(signal.SIGKILL)
            self._is_gone_within(KILLED_S_MAX)

    def _is_gone_within(self, seconds: float) -> bool:
        until = time.monotonic() + seconds
        while not self._is_gone():
            if time.monotonic() > until:
                return False
            time.sleep(POLL_S)
        return True

    def _is_gone(self) -> bool:
        try:
            os.killpg(self.id, 0)
        except ProcessLookupError:
            return True
        except PermissionError:
            return False
        # What is left may be dead and wait for a parent to take note, which in a container may never come.
        return sys.platform == "linux" and not any(_living(self.id))

    def ignores(self, number: int) -> bool:
        """Whether the command itself ignores a signal. False where that can't be known: only Linux tells."""
        try:
            found = re.search(r"SigIgn:\s*(\w+)", Path(f"/proc/{self.id}/status").read_text())
        except OSError:
            return False
        return found is not None and bool(int(found[1], 16) >> (number - 1) & 1)


def _living(group: int) -> Iterator[str]:
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            # After the name, which may hold anything: state, parent, group.
            state, _, found = entry.read_text(errors="replace").rpartition(")")[2].split()[:3]
            if int(found) == group and state not in "ZX":
                yield entry.parent.name


@contextmanager
def _pause() -> Iterator[Callable[[], object]]:
    """Gives a wait for the next signal, a child's end among them, that none can slip past.

    Handlers run between two steps of Python: one whose signal comes right before a wait in the kernel would
    have to wait as well.
    """
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    earlier_pipe = signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    earlier = signal.signal(signal.SIGCHLD, lambda number, frame: None)
    try:
        yield lambda: os.read(reading, 1024)
    finally:
        signal.signal(signal.SIGCHLD, earlier)
        signal.set_wakeup_fd(earlier_pipe)
        os.close(reading)
        os.close(writing)


class _Terminal:
    """Our terminal, if we have one."""

    def __init__(self) -> None:
        self._is_lent = False
        try:
            self._file = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        except OSError:
            self._file = -1

    def lend(self, group: int) -> bool:
        """Bring the group to the terminal's foreground. False if that is not where we are."""
        if self._file >= 0 and os.tcgetpgrp(self._file) == os.getpgrp():
            with _unstopped():
                os.tcsetpgrp(self._file, group)
            self._is_lent = True
        return self._is_lent

    def take_back(self) -> bool:
        """True if it was lent."""
        was_lent, self._is_lent = self._is_lent, False
        if was_lent:
            with _unstopped():
                os.tcsetpgrp(self._file, os.getpgrp())
        return was_lent


@contextmanager
def _unstopped() -> Iterator[None]:
    """Who is in the background is stopped for touching the terminal, unless it blocks the signal."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
