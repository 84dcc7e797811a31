"""Brings transactions to their end whose coordinator does not: each leader looks after its shard.

A prepare younger than `ASK_S` is left alone: its coordinator is at it. After that the other participants are
asked for their votes, and when all are in, everybody knows the decision and this carries it out. Only past
`FORCE_S` a participant that knows nothing is made to say no for good. So readers and writers that meet a slow
transaction wait for it and never kill it (pitfall 45), and a dead one holds its keys a little above two
seconds. A participant without a quorum can not be asked: what it has to say is what everybody waits for.

To be asked about is work too: an entry for each participant. On nodes that are too busy every transaction is
slow, and if all of them were asked about, by all their leaders, again and again, that alone would keep them
busy for ever. So the leaders of the first participants ask before the others, all of them ask less often the
older a transaction is, and how early follows from how long it takes to ask, also in vain.

A committed record is kept until every participant has carried out the decision; after `REMIND_S` this tells
those that may have missed it. They hold keys, and so have asked long before.
"""

from __future__ import annotations

from typing import Any, Final

from kvstore.errors import KvError
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.router import Router
from kvstore.node.txn.coordinator import ShardReply, reply_of
from kvstore.runtime.promises import gather, spawn
from kvstore.store import commands
from kvstore.store.txn.apply import COMMITTED, NO, UNKNOWN, YES, decision_of
from kvstore.store.txn.intents import Pending
from kvstore.store.txn.ops import Ask, Decide, Finish, TxnResult
from kvstore.types import ShardId

LOOK_EVERY_S: Final = 0.25
ASK_S: Final = 0.25
FORCE_S: Final = 2.0
ROUNDS: Final = 6
"""So many times what asking takes at present, a living coordinator is surely given."""
ROUND_DECAY: Final = 0.9
"""What asking took counts less with each look."""
AGAIN_S_MAX: Final = 3.0
LATER: Final = 2
"""The second participant's leader waits twice as long as the first, the others once more as long."""
REMIND_S: Final = 3.0
"""A transaction carried out here for so long was surely meant to be finished by now: are the others done?"""
DEADLINE_S: Final = 2.0
AT_ONCE_MAX: Final = 64
"""Transactions that one node brings to their end at a time."""


class TxnRecovery:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        self._busy: set[tuple[ShardId, bytes]] = set()
        self._again: dict[tuple[ShardId, bytes], float] = {}
        """When those that were asked about in vain are asked about again."""
        self._round_s = 0.0
        """What it takes at present to ask, or tell, all participants."""
        self.finished = 0
        """Transactions that this node has brought to their end."""

    def start(self) -> None:
        self._host.runtime.call_later(LOOK_EVERY_S, self._look)

    def _look(self) -> None:
        if self._host.is_stopped:
            return
        now = self._host.runtime.now()
        self._round_s *= ROUND_DECAY
        self._again = {which: at for which, at in self._again.items() if at > now}
        for replica in list(self._host.replicas.values()):
            machine = replica.machine
            if replica.led_term is None or machine.is_closed or not machine.intents.pending:
                continue
            if replica.has_applied_all:
                self._look_at(replica, now)
        self._host.runtime.call_later(LOOK_EVERY_S, self._look)

    def _look_at(self, replica: Replica, now: float) -> None:
        clock_ms = replica.stamp_ms(now)
        for txid, pending in list(replica.machine.intents.pending.items()):
            which = (replica.shard, txid)
            age_s = (clock_ms - pending.since_ms) / 1000
            if age_s < self._wait_s(replica.shard, pending) or which in self._busy or which in self._again:
                continue
            if len(self._busy) >= AT_ONCE_MAX:
                return
            self._busy.add(which)
            spawn(self._resolve(replica.shard, txid, pending, age_s))

    def _wait_s(self, shard: ShardId, pending: Pending) -> float:
        """The age from which on a transaction is looked after here."""
        if pending.is_committed:
            return REMIND_S
        rank = [each for each, _ in pending.participants].index(shard)
        return min(FORCE_S, max(ASK_S, ROUNDS * self._round_s)) * (1 + min(rank, LATER))

    async def _resolve(self, shard: ShardId, txid: bytes, pending: Pending, age_s: float) -> None:
        try:
            if pending.is_committed:
                await self._commit(txid, pending, pending.branch)
            else:
                await self._decide(shard, txid, pending, force=age_s >= FORCE_S)
        except KvError:
            # Somebody could not be reached: the next look tries again.
            return
        finally:
            self._busy.discard((shard, txid))
            self._again[shard, txid] = self._host.runtime.now() + min(age_s, AGAIN_S_MAX)

    async def _decide(self, shard: ShardId, txid: bytes, pending: Pending, *, force: bool) -> None:
        others = [(other, not_after_ms) for other, not_after_ms in pending.participants if other != shard]
        asks = [(ShardId(other), Ask(txid, not_after_ms, force)) for other, not_after_ms in others]
        votes = await self._write(asks)
        branches = [TxnResult(*vote.status.detail).succeeded for vote in votes if vote.has_state(COMMITTED)]
        if branches:
            await self._commit(txid, pending, branches[0])
        elif any(vote.has_state(NO) for vote in votes):
            await self._abort(txid, pending)
        elif all(vote.has_state(YES) for vote in votes):
            by_shard = {other: vote.status.detail for (other, _), vote in zip(others, votes, strict=True)}
            assert pending.vote is not None, "a decided transaction is not decided again"
            by_shard[shard] = pending.vote
            decision = decision_of([by_shard[each] for each, _ in pending.participants])
            if decision.commits:
                await self._commit(txid, pending, decision.branch)
            else:
                await self._abort(txid, pending)

    async def _commit(self, txid: bytes, pending: Pending, branch: bool) -> None:
        """Commit it wherever it is not yet; then it is finished."""
        votes = await self._send_to_all(pending, Decide(txid, commit=True, branch=branch))
        # Who knows nothing of it any more has carried it out, and was told that all have.
        if all(vote.has_state(COMMITTED) or vote.has_state(UNKNOWN) for vote in votes):
            self.finished += 1
            await self._send_to_all(pending, Finish([txid]))

    async def _abort(self, txid: bytes, pending: Pending) -> None:
        await self._send_to_all(pending, Decide(txid, commit=False, branch=False))
        self.finished += 1

    async def _send_to_all(self, pending: Pending, op: commands.Op) -> list[ShardReply]:
        return await self._write([(ShardId(shard), op) for shard, _ in pending.participants])

    async def _write(self, ops: list[tuple[ShardId, Any]]) -> list[ShardReply]:
        begun = self._host.runtime.now()
        votes = await gather(
            [
                reply_of(self._router.write(shard, commands.encode(None, (op,)), True, begun + DEADLINE_S))
                for shard, op in ops
            ]
        )
        self._round_s = max(self._round_s, self._host.runtime.now() - begun)
        return votes
