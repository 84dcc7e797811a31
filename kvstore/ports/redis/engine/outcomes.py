"""What a command's handler may yield or return besides a reply."""

from collections.abc import Generator, Sequence
from typing import Any, Final

from msgspec import Struct

from kvstore.ports.redis.engine.replies import NULL_ARRAY, Reply

type Work[T] = Generator[Any, Any, T]
"""A running command. It yields `PAUSE`, or a request to the Lua process, whose answer is sent back in."""

PAUSE: Final = None
"""A command yields this to let the event loop run. It then continues with the same view of the records."""


class Blocked(Struct, frozen=True):
    """A blocking command found nothing to return. It is run again when one of `keys` is written."""

    keys: Sequence[bytes]
    timeout_ms: int
    """A timeout of 0 waits for ever."""
    reply: Reply = NULL_ARRAY
    """The client gets this reply when the timeout expires."""
    reply_at_once: Reply = NULL_ARRAY
    """The reply inside a MULTI or a script, where commands do not block."""
    command: Sequence[bytes] | None = None
    """If set, this command runs instead of the original one when a write wakes the blocked client."""
    group: bytes | None = None
    """The consumer group of a blocked XREADGROUP, which is also run again when its key is deleted."""


class Unfinished(Struct, frozen=True):
    """FLUSHDB has deleted only some of the keys. The shard's leader deletes the rest in the background."""


type Outcome = Reply | Blocked | Unfinished


def finish[T](work: Work[T]) -> T:
    """Runs a command to its end without pausing. The command must not need the Lua process."""
    try:
        while True:
            request = next(work)
            assert request is PAUSE, request
    except StopIteration as stop:
        result: T = stop.value
        return result
