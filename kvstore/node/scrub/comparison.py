"""Scrubs all voters of a shard, and compares their records at one log index."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec

from kvstore.core.raft.quorum import majority
from kvstore.core.wire.scrub_messages import ScrubReply
from kvstore.node.scrub.exchange import ScrubExchange
from kvstore.types import LogIndex, NodeId, ReplicaId, ShardId, node_of


class VerifiedReplica(msgspec.Struct, frozen=True):
    node: NodeId
    state: Literal["intact", "damaged", "differs", "unchecked"]
    index: LogIndex | None = None
    """The log index at which the replicas were compared."""
    detail: str | None = None


async def compare(
    exchange: ScrubExchange, shard: ShardId, voters: Sequence[ReplicaId], run: int
) -> list[VerifiedReplica] | None:
    """Take the next step of a comparison, at any node. Returns None while it is under way."""
    replies = await exchange.ask(shard, voters, run, compares=True)
    going = {each: reply for each, reply in replies.items() if not reply.has_failed}
    indexes = [reply.index for reply in going.values() if reply.index is not None]
    if any(reply.digest is None for reply in going.values()):
        if len(indexes) == len(going):
            await exchange.ask(shard, list(going), run, compares=True, index=max(indexes))
        return None
    rows = judge(replies)
    intact = [each for each, row in rows.items() if row.state == "intact"]
    differing = [each for each, row in rows.items() if row.state == "differs"]
    await exchange.ask(shard, differing, run, compares=True, differs=True)
    if len(intact) >= majority(len(voters)):
        await exchange.ask(shard, intact, run, compares=True, differs=False)
    return list(rows.values())


def judge(replies: Mapping[ReplicaId, ScrubReply]) -> dict[ReplicaId, VerifiedReplica]:
    """Give each replica a verdict by comparing the digests. If no majority agrees, all replicas with a digest
    count as differing."""
    read = [reply for reply in replies.values() if not reply.has_failed]
    index = min((reply.index for reply in read if reply.index is not None), default=None)
    digests = Counter(reply.digest for reply in read if reply.index == index)

    def row(node: NodeId, reply: ScrubReply) -> VerifiedReplica:
        if reply.damage:
            return VerifiedReplica(node, "damaged", None, reply.damage)
        if reply.problem or reply.index != index:
            return VerifiedReplica(node, "unchecked", None, reply.problem or "it began after the others")
        if len(digests) > 1 and digests[reply.digest] < majority(len(replies)):
            return VerifiedReplica(node, "differs", index, "its records are not those of a majority")
        return VerifiedReplica(node, "intact", index)

    return {each: row(node_of(each), reply) for each, reply in replies.items()}
