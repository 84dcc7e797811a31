"""What a command's handler may yield or return besides a reply."""

from collections.abc import Generator, Sequence
from typing import Any, Final, TypeAlias, TypeVar

from msgspec import Struct

from kvstore.ports.redis.engine.replies import NULL_ARRAY, Reply

T = TypeVar("T")

Work: TypeAlias = Generator[Any, Any, T]
"""Yields `PAUSE`, or a request to the Lua process, whose answer is sent in."""

PAUSE: Final = None
"""The runner lets the loop do other things, and then goes on with the same view of the records."""


class Blocked(Struct, frozen=True):
    """The command found nothing. The runner runs it again when one of `keys` was written."""

    keys: Sequence[bytes]
    timeout_ms: int
    """0 is for ever."""
    reply: Reply = NULL_ARRAY
    """At the timeout."""
    reply_at_once: Reply = NULL_ARRAY
    """Inside a MULTI or a script, where nothing waits."""
    command: Sequence[bytes] | None = None
    """What to run from now on, if not the same command."""


class Unfinished(Struct, frozen=True):
    """FLUSHDB has deleted only the first keys. The runner leaves the others to the leader's sweep."""


Outcome: TypeAlias = "Reply | Blocked | Unfinished"


def finish(work: Work[T]) -> T:
    """Runs work that yields nothing but `PAUSE` to its end, without pausing."""
    try:
        while True:
            request = next(work)
            assert request is PAUSE, request
    except StopIteration as stop:
        result: T = stop.value
        return result
