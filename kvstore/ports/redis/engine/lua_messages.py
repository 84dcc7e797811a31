"""The requests that commands send to the Lua interpreter, and its answers. Each request has one answer."""

from collections.abc import Sequence

from msgspec import Struct


class _Message(Struct, frozen=True, array_like=True, tag=True, gc=False):
    pass


class Compile(_Message, frozen=True):
    """Checks a script's syntax. The answer is `Finished` with an empty reply, or `Invalid`."""

    source: bytes
    shares_time: bool = False
    """True if the script shares its time limit with an earlier script of the same MULTI."""


class RedisCall(_Message, frozen=True):
    """The script has called `redis.call`, and waits for the reply."""

    protocol: int
    words: Sequence[bytes]
    unread: Sequence[Sequence[bytes]] = []
    """In place of `words`: calls whose results the script ignores. They run up to the first error. The reply
    is an empty list, or the failed call's number, from 1, and its error."""
    held_bytes: int = 0
    """The script's memory, or 0 if that is little."""


class Run(_Message, frozen=True):
    source: bytes
    keys: Sequence[bytes]
    arguments: Sequence[bytes]
    protocol: int
    """The client's RESP version, in which the script's result is encoded."""
    seed: int
    """The seed for the script's `math.random`."""
    shares_time: bool = False
    answered: Sequence[tuple[RedisCall, bytes]] = ()
    """The script's first calls and their encoded replies, if the node has run them already."""


class Resume(_Message, frozen=True):
    """Continues a script by giving it the encoded reply to its `redis.call`."""

    reply: bytes


class Finished(_Message, frozen=True):
    """The script has ended. Its writes are kept, even if the encoded `reply` is an error."""

    reply: bytes


class Invalid(_Message, frozen=True):
    """The source does not compile."""

    problem: bytes


class Killed(_Message, frozen=True):
    """The script exceeded a limit, or its interpreter died. Its writes must be undone."""

    reason: str


type LuaRequest = Compile | Run | Resume
type LuaAnswer = RedisCall | Finished | Invalid | Killed
