"""What the commands ask of a Lua interpreter, and what it answers. Each request has exactly one answer."""

from collections.abc import Sequence
from typing import TypeAlias

from msgspec import Struct


class _Message(Struct, frozen=True, array_like=True, tag=True, gc=False):
    pass


class Compile(_Message, frozen=True):
    """Checks a script. The answer is `Finished` with an empty reply, or `Invalid`."""

    source: bytes
    shares_time: bool = False
    """The time limit began with an earlier script of the same MULTI."""


class Run(_Message, frozen=True):
    source: bytes
    keys: Sequence[bytes]
    arguments: Sequence[bytes]
    protocol: int
    """The client's, in which the result is encoded."""
    seed: int
    """For `math.random`."""
    shares_time: bool = False


class Resume(_Message, frozen=True):
    """Continues a script with the encoded reply to its `Call`."""

    reply: bytes


class Call(_Message, frozen=True):
    """A `redis.call`."""

    protocol: int
    words: Sequence[bytes]


class Finished(_Message, frozen=True):
    """The script's writes stay, also if the encoded `reply` is an error."""

    reply: bytes


class Invalid(_Message, frozen=True):
    """The source does not compile."""

    problem: bytes


class Killed(_Message, frozen=True):
    """The script passed a limit, or its interpreter is gone. Its writes must be undone."""

    reason: str


LuaRequest: TypeAlias = Compile | Run | Resume
LuaAnswer: TypeAlias = Call | Finished | Invalid | Killed
