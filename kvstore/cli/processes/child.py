"""Runs a user's command, forwards signals to it, and stops all its processes when it is interrupted."""

import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import NamedTuple

from kvstore.cli import exit_codes
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.processes.process_group import ProcessGroup

GRACE_S = 5.0
TERMINATING = (signal.SIGTERM,) if sys.platform == "win32" else (signal.SIGTERM, signal.SIGHUP)
_GUARD = 'read -r group; read -r _ || { kill -s TERM -- "-$group"; sleep "$1"; kill -s KILL -- "-$group"; }'


class Exit(NamedTuple):
    code: int
    """Exit code as a shell reports it: 128 + N after signal N."""
    signals: list[int]
    """Signals that kvctl received while the command ran."""


def run(
    command: Sequence[str] | str,
    variables: Mapping[str, str],
    *,
    content: bytes | None = None,
    grace_s: float = GRACE_S,
    lost: threading.Event | None = None,
) -> Exit:
    """Runs the command until it exits. Its stdin is `content`, or kvctl's own stdin if that is None.

    Signals are forwarded to the command's process group. If the command exits after a signal, the group's
    other processes get `grace_s` to exit and are then killed. After a normal exit they keep running. When the
    event `lost` is set, the whole group gets SIGTERM, and SIGKILL `grace_s` later."""
    group: ProcessGroup | None = None
    signals = list[int]()

    def on_signal(number: int, frame: FrameType | None) -> None:
        if number != signal.SIGTSTP:
            signals.append(number)
        if group is not None:
            _forward(group, number, grace_s)

    with _handled(on_signal, (*TERMINATING, signal.SIGINT, signal.SIGTSTP)), _guard(grace_s) as protect:
        group = ProcessGroup(command, variables, content)
        for number in signals:
            _forward(group, number, grace_s)
        protect(group)
        if lost is not None:
            threading.Thread(target=_end_when_lost, args=(group, lost, grace_s), daemon=True).start()
        code = group.wait()
        is_lost = lost is not None and lost.is_set()
        if signals or is_lost or code < 0:
            if signal.SIGTERM not in signals and not is_lost:
                group.signal(signal.SIGTERM)
            group.wait_or_kill(grace_s)
    return Exit(128 - code if code < 0 else code, signals)


def run_while_held(
    command: Sequence[str], variables: Mapping[str, str], lost: threading.Event, grace_s: float, what: str
) -> int:
    """Runs the command while a lock is held, and returns its exit code. If `lost` is set, stops the command
    and raises Failure; `what` names the lock in that message."""
    code = run(command, variables, grace_s=grace_s, lost=lost).code
    if lost.is_set():
        raise Failure(f"{what} was lost: the command was stopped", exit_codes.FAILURE)
    return code


def _forward(group: ProcessGroup, number: int, grace_s: float) -> None:
    """Forwards a signal to the group. If the signal is SIGTERM and the command ignores it, the group is
    killed after `grace_s`. A command that handles SIGTERM may take as long as it needs."""
    group.signal(number)
    if number == signal.SIGTERM and group.ignores(number):
        killing = threading.Timer(grace_s, group.signal, (signal.SIGKILL,))
        killing.daemon = True
        killing.start()


def _end_when_lost(group: ProcessGroup, lost: threading.Event, grace_s: float) -> None:
    lost.wait()
    group.signal(signal.SIGTERM)
    group.wait_or_kill(grace_s)


@contextmanager
def _handled(handler: Callable[[int, FrameType | None], None], numbers: Sequence[int]) -> Iterator[None]:
    """Installs a signal handler for the block. Signals that are ignored, as under `nohup`, stay ignored."""
    handled = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, handler) for number in handled}
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)


@contextmanager
def _guard(grace_s: float) -> Iterator[Callable[[ProcessGroup], None]]:
    """Yields a function that registers a process group, to be stopped even if kvctl gets SIGKILL.

    A helper shell reads a pipe from kvctl, and stops the group when the pipe closes."""
    shell = subprocess.Popen(
        ["/bin/sh", "-c", _GUARD, "kvctl-guard", str(grace_s)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    pipe = shell.stdin
    assert pipe is not None

    def protect(group: ProcessGroup) -> None:
        with suppress(BrokenPipeError):
            pipe.write(f"{group.id}\n".encode())
            pipe.flush()

    with shell:
        try:
            yield protect
        finally:
            shell.kill()


@contextmanager
def graceful_termination() -> Iterator[None]:
    """Makes SIGTERM and SIGHUP unwind the block as Ctrl-C does, so that its cleanup runs."""
    signals = list[int]()

    def end(number: int, frame: FrameType | None) -> None:
        signals.append(number)
        interrupt = signal.getsignal(signal.SIGINT)
        if not callable(interrupt):
            raise KeyboardInterrupt
        # Call the SIGINT handler instead of raising KeyboardInterrupt: under asyncio that handler cancels the
        # main task, which lets the task clean up.
        interrupt(signal.SIGINT, frame)

    with _handled(end, TERMINATING):
        try:
            yield
        except KeyboardInterrupt:
            if not signals:
                raise
            raise Quiet(128 + signals[0]) from None
