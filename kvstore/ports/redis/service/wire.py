"""The structs that carry Redis commands from a connection to a shard, and their replies back.

Nodes exchange them and shards store `Ran` on disk, so their encoding must not change
(docs/internals/wire.md).
"""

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
FLUSHED: Final = b"|flushed\r\n"
"""This marker precedes the reply to a command in which a script has run
FLUSHDB. The client's node removes it, and writes the audit line, because only that node knows the user."""
NATIVE_DB: Final = 16
"""The number of the Redis database whose keys are the ordinary keys that the HTTP API also serves."""

type Command = Annotated[list[bytes], Meta(min_length=1)]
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
    scripts: dict[bytes, bytes] | msgspec.UnsetType = msgspec.UNSET
    """The Lua sources for this MULTI's EVALSHAs, by SHA-1. Only database 0 stores scripts, so a MULTI for
    another database brings them along."""

    @cached_property
    def distinct(self) -> list[Command]:
        by_name = {words[0]: words for words in self.commands if type(words) is list}
        if names := set(filter(has_subcommands, by_name)):
            inner = (words for words in self.commands if type(words) is list and words[0] in names)
            by_name |= {b"|".join(words[:2]): words for words in inner}
        return list(by_name.values())


type CommandOrMulti = Command | Multi


def distinct_commands(command: CommandOrMulti) -> Sequence[Command]:
    """Returns the command or, for a MULTI, one command of each name, which is enough to check grants."""
    return command.distinct if isinstance(command, Multi) else (command,)


class Pipeline(msgspec.Struct, frozen=True, array_like=True):
    """The commands that one connection hands over together. They run in order, but commands of other
    connections may run between them."""

    database: Annotated[int, Meta(ge=0, le=NATIVE_DB)]
    protocol: Literal[2, 3]
    commands: Annotated[list[CommandOrMulti], Meta(min_length=1, max_length=COMMANDS_MAX)]
    receivers: dict[bytes, int] = {}
    """Unused. It keeps the later fields in their places."""
    may_publish: bool | tuple[int, ...] = True
    """Whether the caller may use pub/sub channels, also from a script. It may instead list the
    databases that the caller may not access, and so whose keyspace notifications it may not use."""
    routing_key: bytes = b""
    """Database 16 (the HTTP API's keys) spans all shards. There, the pipeline goes to this key's shard."""


class SharedPipeline(Pipeline, frozen=True):
    """A pipeline with commands of different connections. If its first command would make the others wait, or
    would send their reads through the log, none of them runs, and the answer has no replies."""


PIPELINES_MAX: Final = 256


class Request(msgspec.Struct, array_like=True, tag=1):
    """The pipelines that a node sends to one shard together. They share one network message, one request id
    and one stored answer, each of which costs more than most commands do."""

    origin: NodeId
    """The node to which the clients are connected."""
    identity: RequestIdentity | None
    """Lets the shard recognize a resent request. It is None if the pipelines only read."""
    pipelines: Annotated[list[Pipeline], Meta(min_length=1, max_length=PIPELINES_MAX)]
    byte_count: Annotated[int, Meta(ge=0)]
    began_s: float
    """When the client's node received the first pipeline; on the wire, relative to the time of sending. A
    blocking command's timeout, and its place in line among blocked commands, count from this time."""
    may_wait: bool = False
    """Whether the request consists of one command that may block, such as BLPOP."""
    held_until_s: float = 0.0
    """If the command is still blocked at this time, the leader asks the client's node to resend the request.
    On the wire it is relative to the time of sending, as `began_s` is."""
    ends_early: bool = False
    """The client may have disconnected. A blocking command then ends as at its timeout, and other commands
    get less time."""
    is_resent: bool = False
    """True on a retry. The replies are then stored even if nothing was written. Otherwise a delayed earlier
    attempt could still run and write, after the client was told that nothing changed."""

    @property
    def has_waited(self) -> bool:
        """Whether this request is a resend of a command that a leader has already reported as blocked."""
        return self.may_wait and self.held_until_s > self.began_s


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Tells the leader that the client of the request with this identity has disconnected, or may have."""

    identity: RequestIdentity
    wants_reply: bool
    """If true, the leader cuts the request short but still answers it. Otherwise the leader drops it."""


class NotRun(enum.IntEnum):
    """Why a pipeline did not run. It had no effect, so it may be sent again in another request."""

    NO_ROOM = 0
    """Earlier pipelines in the same batch have used up the batch's limit on time or bytes."""
    WRITES = 1
    """The pipeline was sent as a read but must write, usually to delete a key that has expired."""
    LOCKED = 2
    """A transaction over several shards has locked one of the pipeline's keys."""
    FLUSHING = 3
    QUOTA = 4
    """The pipeline adds data under a quota whose usage is still being measured."""
    COUNTING = 5
    """The pipeline needs subscriber counts that some node has not reported yet."""


type Replies = list[bytes] | NotRun
"""The encoded replies of a pipeline's first commands, or why none ran. The other commands have not run."""


class Ran(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The answer to a request that has finished. The shard stores it on disk, to answer a resent request."""

    replies: list[Replies]
    """There is one item for each pipeline of the request, in the same order."""


class Waiting(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The leader's answer while a command such as BLPOP is still blocked, and may yet succeed. The client's
    node must resend the request at once, with `command` in place of the original one."""

    command: Command


class InPieces(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Stands for a large `Ran`, which the client's node reads from the shard with the query `AnswerPiece`."""

    count: int


pack: Final = msgspec.msgpack.Encoder().encode
unpack_request: Final = msgspec.msgpack.Decoder(Request | Cancel).decode
unpack_answer: Final = msgspec.msgpack.Decoder(Ran | Waiting | InPieces).decode
