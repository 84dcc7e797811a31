"""A command and its descendants as one process group, with the job control of a shell.

The command's group starts in the background, so that kvctl's own group (`kvctl lock … | less`, or a script)
keeps the terminal and its Ctrl-C. The command's group is brought to the foreground when it tries to use the
terminal.
"""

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
"""How long to wait for processes after SIGKILL. Only a hanging disk delays their exit."""
POLL_S = 0.02
_WANTS_TERMINAL = () if sys.platform == "win32" else (signal.SIGTTIN, signal.SIGTTOU)


class ProcessGroup:
    def __init__(
        self, command: Sequence[str] | str, variables: Mapping[str, str], content: bytes | None = None
    ) -> None:
        """Starts the command, in a shell if it is a string, with `content` on its stdin. Raises Failure."""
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
        """Sends a signal to the group. If that is not permitted, as for a command under `sudo`, brings the
        group to the foreground instead, so that the user's Ctrl-C reaches it."""
        try:
            os.killpg(self.id, number)
        except ProcessLookupError:
            pass
        except PermissionError:
            self._terminal.lend(self.id)

    def wait(self) -> int:
        """Waits for the command's own process. Returns its exit code, or minus the signal that killed it."""
        with _signal_waiter() as until_signal:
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
            # Ctrl-C went only to the command's group. Pass it on to a script that may be running kvctl.
            os.killpg(os.getpgrp(), signal.SIGINT)
        return code

    def _on_stop(self, number: int) -> None:
        if number in _WANTS_TERMINAL and self._terminal.lend(self.id):
            self.signal(signal.SIGCONT)
        elif number in (*_WANTS_TERMINAL, signal.SIGTSTP):
            # The user pressed Ctrl-Z, or the command needs the terminal while kvctl is in the background.
            # Stop kvctl too, so that the shell sees the whole job as stopped.
            was_lent = self._terminal.take_back()
            before = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            os.killpg(os.getpgrp(), number)
            time.sleep(POLL_S)
            signal.signal(signal.SIGTSTP, before)
            if was_lent:
                self._terminal.lend(self.id)
            self.signal(signal.SIGCONT)

    def wait_or_kill(self, grace_s: float) -> None:
        """Waits until every process of the group has exited, killing those left after `grace_s`."""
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
        # Ignore zombies: a container may have no init process that reaps them.
        return sys.platform == "linux" and not any(_live_pids(self.id))

    def ignores(self, number: int) -> bool:
        """Whether the command's own process ignores a signal. Always False on systems other than Linux."""
        try:
            found = re.search(r"SigIgn:\s*(\w+)", Path(f"/proc/{self.id}/status").read_text())
        except OSError:
            return False
        return found is not None and bool(int(found[1], 16) >> (number - 1) & 1)


def _live_pids(group: int) -> Iterator[str]:
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            # State, parent and group follow the process name, which may contain any character.
            state, _, found = entry.read_text(errors="replace").rpartition(")")[2].split()[:3]
            if int(found) == group and state not in "ZX":
                yield entry.parent.name


@contextmanager
def _signal_waiter() -> Iterator[Callable[[], object]]:
    """Yields a function that blocks until the next signal, including SIGCHLD.

    The function reads a wakeup pipe. Python runs handlers only between bytecodes, so with a plain blocking
    wait, a signal arriving just before the system call would not be handled until the call returns."""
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
    """kvctl's controlling terminal, if it has one."""

    def __init__(self) -> None:
        self._is_lent = False
        try:
            self._file = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        except OSError:
            self._file = -1

    def lend(self, group: int) -> bool:
        """Brings the group to the foreground. Returns False if kvctl is not in the foreground itself."""
        if self._file >= 0 and os.tcgetpgrp(self._file) == os.getpgrp():
            with _sigttou_blocked():
                os.tcsetpgrp(self._file, group)
            self._is_lent = True
        return self._is_lent

    def take_back(self) -> bool:
        """Brings kvctl's own group back to the foreground. Returns whether the terminal had been lent."""
        was_lent, self._is_lent = self._is_lent, False
        if was_lent:
            with _sigttou_blocked():
                os.tcsetpgrp(self._file, os.getpgrp())
        return was_lent


@contextmanager
def _sigttou_blocked() -> Iterator[None]:
    """Blocks SIGTTOU, which would stop a background process that changes the terminal's foreground group."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
