"""Makes system calls of a running process fail or hang, using strace.

strace attaches to the process and its threads, tampers with the chosen calls, and logs each with the word
INJECTED or DELAYED. That log is the evidence that the fault took effect.
"""

import shutil
import signal
import subprocess
import time
from pathlib import Path
from types import TracebackType
from typing import Self

ATTACH_S = 5.0


class Injection:
    """Context manager that injects `what` ("error=EIO", "delay_enter=300ms") into `calls` of `pid`."""

    def __init__(self, pid: int, calls: str, what: str, record: Path, paths: tuple[Path, ...] = ()) -> None:
        self._command = ["strace", "-f", "-p", str(pid), "-o", str(record), "-e", f"trace={calls}"]
        self._command += ["-e", f"inject={calls}:{what}"]
        for path in paths:
            self._command += ["-P", str(path)]
        self._record = record
        self._pid = pid
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.begin()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    def begin(self) -> None:
        """Attach; returns when the process is being traced. Raises OSError if it cannot be."""
        self._process = subprocess.Popen(self._command, stderr=subprocess.DEVNULL)
        deadline = time.monotonic() + ATTACH_S
        while not _is_traced(self._pid):
            is_over = self._process.poll() is not None
            if is_over and self.effects:
                return  # The fault killed the process before the first poll.
            if is_over or time.monotonic() > deadline:
                raise OSError(f"strace could not attach to process {self._pid}")
            time.sleep(0.01)

    def end(self) -> None:
        """Detach from the process, which keeps running."""
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)
            try:
                self._process.wait(5)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
            self._process = None

    @property
    def effects(self) -> int:
        """How many calls were tampered with so far."""
        if not self._record.exists():
            return 0
        return sum(
            "(INJECTED)" in line or "(DELAYED)" in line for line in self._record.open(errors="replace")
        )


def can_inject() -> str | None:
    """The missing requirement, or None if strace is installed."""
    return None if shutil.which("strace") else "needs strace"


def _is_traced(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False
    return "TracerPid:\t0\n" not in status
