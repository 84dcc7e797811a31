"""What a node sends to a shard's leader, and what comes back. All of it is wire format.

A *parcel* holds the batches that one node took for one database at about the same time. They share a
message, an identity and a stored result, which cost more than most commands do.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvstore.ports.redis.service.batch import Batch, Command
from kvstore.store.request_identity import RequestIdentity
from kvstore.types import NodeId

BATCHES_MAX: Final = 256


class Parcel(msgspec.Struct, array_like=True, tag=1):
    origin: NodeId
    identity: RequestIdentity | None
    """None if the batches only read."""
    batches: Annotated[list[Batch], Meta(min_length=1, max_length=BATCHES_MAX)]
    byte_count: Annotated[int, Meta(ge=0)]
    began_s: float
    """When the origin took the first batch; in a message, relative to its sending. A blocking command's
    timeout and its place among the waiters count from here."""
    may_wait: bool = False
    """The parcel holds one command, which may block."""
    held_until_s: float = 0.0
    """Until when the leader may hold the call while that command waits; counted like `began_s`."""
    gives_up: bool = False
    """The client may have left. That command's wait is to end now, as at its timeout; other commands get
    less time."""
    is_resent: bool = False
    """An earlier copy may still arrive. So the replies are stored even if the commands change nothing, or
    else that copy could run and change something after the client has been told otherwise."""

    @property
    def has_waited(self) -> bool:
        """Whether a leader has answered an earlier copy with `Waiting`."""
        return self.may_wait and self.held_until_s > self.began_s


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Ends the wait of the parcel with this identity."""

    identity: RequestIdentity
    wants_reply: bool
    """The parcel still gets its answer, as with `Parcel.gives_up`. Otherwise the leader forgets it."""


class NotRun(enum.IntEnum):
    """Why a batch has no reply. It had no effect, and may be sent in another parcel."""

    NO_ROOM = 0
    """The batches before it have used up the time or the bytes."""
    WRITES = 1
    """It was sent as a read, but must write; usually it has met an overdue key."""
    LOCKED = 2
    """A transaction over several shards holds one of its keys."""
    FLUSHING = 3
    QUOTA = 4
    """It adds data under a quota whose use is being measured. Sent from feature level 3 on."""


Replies = list[bytes] | NotRun
"""The encoded replies of a batch's first steps. The other steps have not run."""


class Ran(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A session stores this, so it is also disk format."""

    replies: list[Replies]
    """For each batch."""


class Waiting(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The command waits at the leader, and may succeed at any time. The origin must send its parcel again at
    once, with `command` in it."""

    command: Command


pack: Final = msgspec.msgpack.Encoder().encode
unpack_request: Final = msgspec.msgpack.Decoder(Parcel | Cancel).decode
unpack_answer: Final = msgspec.msgpack.Decoder(Ran | Waiting).decode
