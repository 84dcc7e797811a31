"""Runs a command: hands signals on to it, and leaves nothing of it behind once it was told to end."""

from __future__ import annotations

import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import NamedTuple

from kvstore.cli import exit_codes
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.processes.process_group import ProcessGroup

GRACE_S = 5.0
_HANDED_ON = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGTSTP)
_GUARD = 'read -r group; read -r _ || { kill -s TERM -- "-$group"; sleep "$1"; kill -s KILL -- "-$group"; }'


class Ended(NamedTuple):
    code: int
    """What a shell would show."""
    told: list[int]
    """Signals that came meanwhile."""


def run(
    command: Sequence[str] | str,
    variables: Mapping[str, str],
    *,
    content: bytes | None = None,
    grace_s: float = GRACE_S,
    lost: threading.Event | None = None,
) -> Ended:
    """Run the command to its end, with `content` on its stdin if that is not ours.

    Signals that come meanwhile are handed on to it and to all that it has started. When it has ended by one,
    or after one, the rest has `grace_s` to end as well; what it leaves behind otherwise was meant to stay.
    When `lost` is set all of it is told to end, and killed `grace_s` later.
    """
    group: ProcessGroup | None = None
    told = list[int]()

    def hand_on(number: int, frame: FrameType | None) -> None:
        if number != signal.SIGTSTP:
            told.append(number)
        if group is not None:
            _tell(group, number, grace_s)

    with _handled(hand_on, _HANDED_ON), _guard(grace_s) as protect:
        group = ProcessGroup(command, variables, content)
        for number in told:
            _tell(group, number, grace_s)
        protect(group)
        if lost is not None:
            threading.Thread(target=_end_when_lost, args=(group, lost, grace_s), daemon=True).start()
        code = group.wait()
        is_lost = lost is not None and lost.is_set()
        if told or is_lost or code < 0:
            if signal.SIGTERM not in told and not is_lost:
                group.signal(signal.SIGTERM)
            group.outlast(grace_s)
    return Ended(128 - code if code < 0 else code, told)


def run_while_held(
    command: Sequence[str], variables: Mapping[str, str], lost: threading.Event, grace_s: float, what: str
) -> int:
    """Run the command and return its exit code. Raises Failure if it was ended because of a loss."""
    code = run(command, variables, grace_s=grace_s, lost=lost).code
    if lost.is_set():
        raise Failure(f"{what} was lost: the command was told to end", exit_codes.FAILURE)
    return code


def _tell(group: ProcessGroup, number: int, grace_s: float) -> None:
    """A command that catches SIGTERM has the time it needs; one that ignores it would never end."""
    group.signal(number)
    if number == signal.SIGTERM and group.ignores(number):
        killing = threading.Timer(grace_s, group.signal, (signal.SIGKILL,))
        killing.daemon = True
        killing.start()


def _end_when_lost(group: ProcessGroup, lost: threading.Event, grace_s: float) -> None:
    lost.wait()
    group.signal(signal.SIGTERM)
    group.outlast(grace_s)


@contextmanager
def _handled(handler: Callable[[int, FrameType | None], None], numbers: Sequence[int]) -> Iterator[None]:
    """What we were started to ignore (`nohup`) stays ignored."""
    heeded = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, handler) for number in heeded}
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)


@contextmanager
def _guard(grace_s: float) -> Iterator[Callable[[ProcessGroup], None]]:
    """Gives what has a group ended even if we are killed: a shell waits for our end of a pipe to close."""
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
def ended_in_order() -> Iterator[None]:
    """Have a polite request to end unwind the block, as Ctrl-C does: what it holds is given back."""
    told = list[int]()

    def end(number: int, frame: FrameType | None) -> None:
        told.append(number)
        interrupt = signal.getsignal(signal.SIGINT)
        if not callable(interrupt):
            raise KeyboardInterrupt
        # An event loop has its own way to end.
        interrupt(signal.SIGINT, frame)

    with _handled(end, (signal.SIGTERM, signal.SIGHUP)):
        try:
            yield
        except KeyboardInterrupt:
            if not told:
                raise
            raise Quiet(128 + told[0]) from None
