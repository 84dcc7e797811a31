"""Requests for turns, on their way to the leader that keeps their lines (`node/txn/turns.py`)."""

from typing import Annotated

import msgspec
from msgspec import Meta

from kvstore.types import ShardId

type Count = Annotated[int, Meta(ge=0)]


class TurnRequest(msgspec.Struct, frozen=True, array_like=True):
    user: str
    id: str
    """Chosen by the client. Together with `user` it names a place in the lines."""
    keys: list[bytes]
    """Without keys, the request gives up the place."""
    wait_ms: Count = 0
    is_last: bool = False
    """The caller will not ask again, so the place is given up unless its turn comes."""


class ForwardTurn(msgspec.Struct, frozen=True, array_like=True, tag=190):
    """Answered with a ForwardReply."""

    id: Count
    shard: ShardId
    request: TurnRequest
    timeout_ms: Count
