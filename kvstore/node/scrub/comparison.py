"""Scrubs all voters of a shard, compares their records at one log index, and tells each its verdict."""

from collections.abc import Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from kvstore.node import safety
from kvstore.node.scrub.exchange import ScrubExchange
from kvstore.phrases import DISPUTED, WRONG
from kvstore.raft.quorum import majority
from kvstore.types import ReplicaId, ShardId
from kvstore.wire.scrub_messages import ScrubReply


async def compare(
    exchange: ScrubExchange,
    shard: ShardId,
    asked: Sequence[ReplicaId],
    run: int,
    *,
    unasked: Mapping[ReplicaId, ScrubReply] | None = None,
    learner: ReplicaId | None = None,
    trusted: ReplicaId | None = None,
    knows_voters: bool = True,
    is_background: bool = False,
) -> safety.Verdicts | None:
    """Take the next step of a comparison, at any node. Returns None while it is under way.

    `unasked` stands in for the replies of the remaining voters. Without `knows_voters`, a majority of the
    replicas proves nothing, and none is condemned."""
    ask = partial(exchange.ask, shard, run=run, compares=True, is_background=is_background)
    replies = {**(unasked or {}), **await ask(asked)}
    going = {each: reply for each, reply in replies.items() if not reply.has_failed}
    indexes = [reply.index for reply in going.values() if reply.index is not None]
    if any(reply.digest is None for reply in going.values()):
        if len(indexes) == len(going):
            await ask(list(going), index=max(indexes))
        return None
    found = dict(safety.verdicts(replies, learner, trusted))
    wrong = [each for each in going if found[each].detail == WRONG]
    disputed = [each for each in going if found[each].detail == DISPUTED and each != learner]
    intact = [each for each in going if found[each].state == "intact" and each != learner]
    voter_count = len(found.keys() - {learner})
    confirmed = [each for each in safety.witnesses(found, going) if going[each].is_unconfirmed]
    is_unanimous = len(intact) == voter_count
    if len(intact) < majority(voter_count):
        intact = [each for each in intact if going[each].is_disputed]
    spares = safety.spares({each: going[each] for each in disputed}) if knows_voters else []
    told = await ask(wrong, differs=True, is_wrong=knows_voters)
    await ask([each for each in disputed if each not in spares], differs=True)
    await ask(spares, differs=True, is_spare=True)
    if knows_voters:
        await ask(confirmed, differs=False, is_confirmed=True)
        await ask(intact, differs=False, is_unanimous=is_unanimous)
    for each, reply in told.items():
        if reply.damage != WRONG:
            found[each] = replace(found[each], detail=f"{WRONG}, but it may still serve")
    return found
