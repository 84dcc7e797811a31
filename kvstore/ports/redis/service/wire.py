"""The structs that carry Redis commands from a connection to a shard, and their replies back.

Nodes exchange them and sessions store `Ran`, so their encoding must not change (docs/internals/wire.md).
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from functools import cached_property
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from kvstore.ports.redis.engine.table import has_subcommands
from kvstore.store.request_identity import RequestIdentity
from kvstore.types import NodeId

COMMANDS_MAX: Final = 1000
NATIVE_DB: Final = 16
"""The number of the native database, whose keys are the ordinary keys that the HTTP API also serves."""

Command = Annotated[list[bytes], Meta(min_length=1)]
"""A command is its name, in upper or lower case, followed by its arguments."""


class Watch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    key: bytes
    revision: Annotated[int, Meta(ge=0)]
    """The shard's revision when the client sent WATCH. EXEC fails if the key has changed since."""


class Multi(msgspec.Struct, frozen=True, dict=True):
    """The commands between MULTI and EXEC. They count as one command, whose reply is that of EXEC."""

    commands: list[Command | bytes]
    """A command that the connection has already answered, such as PING, appears here as its encoded reply."""
    watches: list[Watch] = []
    """The keys that the client has watched. They all belong to the pipeline's database."""

    @cached_property
    def distinct(self) -> list[Command]:
        by_name = {words[0]: words for words in self.commands if type(words) is list}
        if names := set(filter(has_subcommands, by_name)):
            inner = (words for words in self.commands if type(words) is list and words[0] in names)
            by_name |= {b"|".join(words[:2]): words for words in inner}
        return list(by_name.values())


CommandOrMulti = Command | Multi


def distinct_commands(command: CommandOrMulti) -> Sequence[Command]:
    """Returns one command of each name, because a MULTI may be too long to check every command at once."""
    return command.distinct if isinstance(command, Multi) else (command,)


class Pipeline(msgspec.Struct, frozen=True, array_like=True):
    """The commands that one connection hands over together. They run in order, but commands of other
    connections may run between them."""

    database: Annotated[int, Meta(ge=0, le=NATIVE_DB)]
    protocol: Literal[2, 3]
    commands: Annotated[list[CommandOrMulti], Meta(min_length=1, max_length=COMMANDS_MAX)]
    receivers: dict[bytes, int] = {}
    """Each channel's number of subscribers on the client's node, which PUBLISH returns below level 3."""
    may_publish: bool = True
    """Whether the caller's grants let a script publish."""
    routing_key: bytes = b""
    """In the native database, the pipeline goes to the shard of this key, which must hold all of its keys."""


PIPELINES_MAX: Final = 256


class Request(msgspec.Struct, array_like=True, tag=1):
    """The pipelines that a node sends to one shard together. They share a message, an identity and a stored
    answer, each of which costs more than most commands do."""

    origin: NodeId
    """The node to which the clients are connected."""
    identity: RequestIdentity | None
    """Lets the shard recognize a resent request. It is None if the pipelines only read."""
    pipelines: Annotated[list[Pipeline], Meta(min_length=1, max_length=PIPELINES_MAX)]
    byte_count: Annotated[int, Meta(ge=0)]
    began_s: float
    """When the origin received the first pipeline; in a message, relative to the time of sending. A blocking
    command's timeout and its position among the waiters count from this time."""
    may_wait: bool = False
    """Whether the request consists of one command that may block, such as BLPOP."""
    held_until_s: float = 0.0
    """While the command blocks, the leader answers `Waiting` by this time. It is counted like `began_s`."""
    ends_early: bool = False
    """The client may have disconnected. A blocking command then ends as at its timeout, and other commands
    get less time."""
    is_resent: bool = False
    """An earlier copy of this request may still arrive. The replies are then stored even if nothing was
    written. Otherwise that copy could run later and write, after the client was told that nothing changed."""

    @property
    def has_waited(self) -> bool:
        """Whether a leader has answered an earlier copy with `Waiting`."""
        return self.may_wait and self.held_until_s > self.began_s


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Tells the leader that the client of the request with this identity has disconnected, or may have."""

    identity: RequestIdentity
    wants_reply: bool
    """If true, the request is still answered, as with `Request.ends_early`. Otherwise the leader drops it."""


class NotRun(enum.IntEnum):
    """Why a pipeline did not run. It had no effect, so it may be sent again in another request."""

    NO_ROOM = 0
    """The pipelines before it have used up the time or the bytes of the group commit or the read."""
    WRITES = 1
    """The pipeline was sent as a read but must write, usually to delete a key that has expired."""
    LOCKED = 2
    """A transaction over several shards has locked one of the pipeline's keys."""
    FLUSHING = 3
    QUOTA = 4
    """The pipeline adds data under a quota whose usage is being measured. This needs feature level 3."""
    COUNTING = 5
    """The pipeline counts subscribers, and some node's are not known yet. This needs feature level 3."""


Replies = list[bytes] | NotRun
"""The encoded replies of a pipeline's first commands, or why none ran. The other commands have not run."""


class Ran(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The answer to a request that has finished. Sessions store it on disk, to answer a resent request."""

    replies: list[Replies]
    """There is one item for each pipeline of the request, in the same order."""


class Waiting(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The answer to a command that is blocked at the leader, and may still succeed at any time. The origin
    must resend its request at once, with `command` in place of the original one."""

    command: Command


pack: Final = msgspec.msgpack.Encoder().encode
unpack_request: Final = msgspec.msgpack.Decoder(Request | Cancel).decode
unpack_answer: Final = msgspec.msgpack.Decoder(Ran | Waiting).decode
