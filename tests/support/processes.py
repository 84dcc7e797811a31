"""Inspects the child processes that the commands under test start."""

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any


def until(find: Callable[[], Any], limit_s: float = 60.0, ignoring: tuple[type[Exception], ...] = ()) -> Any:
    """Poll until `find` returns something true, and return that. The pauses grow, to spare the processor."""
    began = time.monotonic()
    while True:
        try:
            if found := find():
                return found
        except ignoring as error:
            found = error
        waited_s = time.monotonic() - began
        assert waited_s < limit_s, f"still {found!r} after {limit_s} s"
        time.sleep(min(0.005 + waited_s / 50, 0.1))


def patch_new_processes(monkeypatch: Any, directory: Path, module: ModuleType, **constants: float) -> None:
    """Set constants of a module in each Python process that the test starts from now on."""
    patch = f"import {module.__name__} as module; vars(module).update({constants})"
    (directory / "sitecustomize.py").write_text(patch)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)


def state(process: int) -> str:
    """The state letter that `ps` shows; Z (zombie) also if the process no longer exists."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "Z"


def is_alive(process: int) -> bool:
    return state(process) != "Z"


def _name(process: int) -> str:
    try:
        return Path(f"/proc/{process}/comm").read_text().strip()
    except OSError:
        return ""


class Work:
    """`script` is a shell command that starts a long-running child process."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "pid"
        self.script = f"sh -c 'echo $$ > {self._file}.new; mv {self._file}.new {self._file}; exec sleep 60'"

    def process(self) -> int:
        """Wait for the child's `exec` and return its pid. Before the `exec`, the shell may miss a SIGINT."""
        until(self._file.exists)
        process = int(self._file.read_text())
        until(lambda: _name(process) != "sh")
        return process

    def then(self, act: Callable[[], object]) -> None:
        """Call `act` in a thread as soon as the child runs."""
        threading.Thread(target=lambda: (self.process(), act()), daemon=True).start()

    def end(self) -> None:
        if self._file.exists():
            with suppress(ProcessLookupError):
                os.kill(self.process(), signal.SIGKILL)
