"""Messages by which one node has others scrub their replicas of a shard; see `node/scrub/exchange.py`."""

from typing import Annotated

import msgspec
from msgspec import Meta

from kvstore.types import LogIndex, ReplicaId, ShardId

DETAIL_CHARS_MAX = 1024
type Detail = Annotated[str, Meta(max_length=DETAIL_CHARS_MAX)]


class ScrubRequest(msgspec.Struct, frozen=True, array_like=True, tag=120):
    """Starts a scrub (a check of all data of a replica), or asks for its progress. The sender must keep
    repeating the request, or the receiver ends the scrub."""

    id: int
    shard: ShardId
    replica: ReplicaId
    run: int
    """A random number that is the same in all requests for one scrub."""
    compares: bool = False
    """Whether the sender wants a digest of the records. The scrub then waits for a request that names the log
    `index` to compare at."""
    index: LogIndex | None = None
    differs: bool | None = None
    """The result of the comparison, for the receiver's health report."""
    is_wrong: bool = False
    """With `differs`: a majority of all voters agrees on other records."""
    is_background: bool = False
    """The scrub has the pace of a periodic one, and stops on a full disk."""
    is_unanimous: bool = False
    """With `differs`: all voters were read, and agree."""
    is_confirmed: bool = False
    """With `differs` false: the receiver is a witness from now on."""
    is_spare: bool = False
    """With `differs`: another voter keeps the receiver's side of the dispute."""


class ScrubReply(msgspec.Struct, frozen=True, array_like=True, tag=121):
    id: int
    index: LogIndex | None = None
    """The log index at which the replicas are compared. If no request has named that index yet, this is
    instead the lowest index for which the sender can make a digest."""
    digest: Annotated[bytes, Meta(max_length=64)] | None = None
    """The hash of the replica's records. It is None until the scrub has ended, and empty if no comparison was
    asked for."""
    damage: Detail = ""
    problem: Detail = ""
    """Why the scrub has ended without a result."""
    is_disputed: bool = False
    """The replica differed in an earlier comparison, in which no majority agreed."""
    is_unconfirmed: bool = False
    """The tablet is a copy, and no witness yet (`node/safety.py`)."""

    @property
    def has_failed(self) -> bool:
        return bool(self.damage or self.problem)


class TabletNotice(msgspec.Struct, frozen=True, array_like=True, tag=123):
    """The sender's replica is in service, but damaged or else disputed. It repeats while that lasts."""

    shard: ShardId
    replica: ReplicaId
    is_damaged: bool
