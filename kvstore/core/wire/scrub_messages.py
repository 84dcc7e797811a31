"""Messages by which one node has others scrub their replicas of a shard; see `node/scrub/exchange.py`."""

from typing import Annotated

import msgspec
from msgspec import Meta

from kvstore.types import LogIndex, ReplicaId, ShardId

DETAIL_CHARS_MAX = 1024
Detail = Annotated[str, Meta(max_length=DETAIL_CHARS_MAX)]


class ScrubRequest(msgspec.Struct, frozen=True, array_like=True, tag=120):
    """Starts a scrub, or asks how far it is. The receiver ends a scrub that is no longer asked for."""

    id: int
    shard: ShardId
    replica: ReplicaId
    run: int
    """A random number that is the same in all requests for one scrub."""
    compares: bool = False
    """The sender wants a digest. The scrub then waits for a request with an `index`."""
    index: LogIndex | None = None
    differs: bool | None = None
    """The result of the comparison, for the receiver's health report."""


class ScrubReply(msgspec.Struct, frozen=True, array_like=True, tag=121):
    id: int
    index: LogIndex | None = None
    """The lowest index for which the sender can make a digest. Once it was given an index, that one."""
    digest: Annotated[bytes, Meta(max_length=64)] | None = None
    """None until the scrub has ended. Empty without `compares`."""
    damage: Detail = ""
    problem: Detail = ""
    """Why the scrub has ended without a result."""

    @property
    def has_failed(self) -> bool:
        return bool(self.damage or self.problem)
