"""Resolves transactions whose coordinator has died or stalled. Each leader does this for its own shard.

Once a prepare is older than `ASK_S`, the leader asks the other participants for their votes, and carries out
the decision if all have voted. Only after `FORCE_S` does it force a participant that has not seen the prepare
to vote no. So readers and writers wait for a slow transaction and never abort it (pitfall 45 in
docs/pitfalls.md), and an abandoned one holds its keys for a little over two seconds. A participant without a
quorum blocks the decision.

Asking costs a log entry on each participant. On overloaded nodes every transaction is slow, and asking about
all of them could sustain the overload. So a transaction's first shard asks before its other shards do, older
transactions are asked about less often, and the initial wait grows with the measured duration of a *round*:
one op to all participants and their answers.

A committed record stays until every participant has committed. After `REMIND_S` the leader resends the
commit. If a participant has split, its leftmost descendant (`replication/routing/descendants.py`) answers
and resends in its place.
"""

from typing import Any, Final

from kvstore.base.runtime.promises import gather, spawn
from kvstore.errors import KvError
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.descendants import write_to_leftmost
from kvstore.node.replication.routing.router import Router
from kvstore.node.txn.coordinator import ShardReply, reply_of
from kvstore.store import commands
from kvstore.store.txn.apply import COMMITTED, NO, UNKNOWN, YES, decision_of
from kvstore.store.txn.intents import Pending
from kvstore.store.txn.ops import Ask, Decide, Finish, TxnResult
from kvstore.types import ShardId

LOOK_EVERY_S: Final = 0.25
ASK_S: Final = 0.25
FORCE_S: Final = 2.0
ROUNDS: Final = 6
"""The time that a coordinator gets before the resolver steps in, as a multiple of the measured duration of a
round of asking. The result is kept between `ASK_S` and `FORCE_S`."""
ROUND_DECAY: Final = 0.9
"""Every `LOOK_EVERY_S`, the measured duration of a round shrinks by this factor, so that old peaks fade."""
AGAIN_S_MAX: Final = 3.0
LATER: Final = 2
"""The highest position among a transaction's shards that lengthens the wait before asking. The second shard
(position 1) waits twice as long as the first, and all later ones three times as long."""
REMIND_S: Final = 3.0
"""The age at which the resolver resends the commit of a pending transaction. Its coordinator is probably
lost."""
DEADLINE_S: Final = 2.0
AT_ONCE_MAX: Final = 64
"""The maximum number of transactions that one node resolves at a time."""


class TxnResolver:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        self._busy: set[tuple[ShardId, bytes]] = set()
        self._again: dict[tuple[ShardId, bytes], float] = {}
        """The earliest time of the next attempt for each transaction that was tried recently."""
        self._round_s = 0.0
        """The recent maximum of the time that a round of ops to all participants took."""
        self.finished = 0
        """The number of transactions that this node has resolved."""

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
            if replica.has_applied_earlier_terms and replica.may.lead:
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
        """The age at which this shard's leader begins to resolve the transaction."""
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
            # A participant was unreachable. A later `_look` tries again.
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
        """Commits the transaction on all participants, and then sends `Finish`."""
        votes = await self._send_to_all(pending, Decide(txid, commit=True, branch=branch))
        # UNKNOWN means that the participant has committed, finished and deleted the transaction.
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
        packed = ((shard, commands.encode(None, (op,))) for shard, op in ops)
        writes = (
            write_to_leftmost(self._router, shard, command, begun + DEADLINE_S) for shard, command in packed
        )
        votes = await gather([reply_of(write) for write in writes])
        self._round_s = max(self._round_s, self._host.runtime.now() - begun)
        return votes
