"""Settles and opens the shards that a recovery has closed. `transactions.py` makes the decisions.

A transaction's records name its shards, the *participants*, as they were when it ran. A participant may have
split since, or be a child that was lost while its parent was not. Either way its records are in the shard
that now has its first hash token.
"""

import logging
from itertools import batched
from typing import Any, Final, NamedTuple

from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.errors import ShardSealed
from kvstore.node.majority_loss.plan import LossSurvey
from kvstore.node.majority_loss.transactions import Known, Torn, TxnLedger, questions, settle
from kvstore.node.replication.calls import Answer, ReadAnswer
from kvstore.node.replication.routing.descendants import holders_of
from kvstore.node.replication.routing.router import Router
from kvstore.store import commands
from kvstore.store.majority_loss.ops import EndRecovery, Settle
from kvstore.store.majority_loss.queries import Txns, Written
from kvstore.store.ops import BaseOp
from kvstore.store.queries import Query
from kvstore.store.restore.apply import SETTLING
from kvstore.store.restore.queries import FindRestore
from kvstore.store.results import Ok
from kvstore.store.txn.apply import COMMITTED
from kvstore.store.txn.ops import Ask, Decide, TxnResult
from kvstore.types import ShardId

log = logging.getLogger(__name__)

ROWS: Final = 2_000
OPS_MAX: Final = 500
"""The maximum number of decisions in one command."""
NAMED_MAX: Final = 1_000
"""The maximum number of torn transactions whose keys are looked up for the report."""


class TornKeys(NamedTuple):
    torn: Torn
    keys: list[bytes]
    """The keys that the transaction wrote, as far as the history still shows them."""


class ClosedShards:
    """Runs one step within one deadline. After ShardSealed, repeat the step with a new survey."""

    def __init__(self, router: Router, survey: LossSurvey, deadline: float) -> None:
        self._router = router
        self._survey = survey
        self._deadline = deadline

    async def settle(self) -> list[TornKeys]:
        """Decides the open transactions in the closed shards, and returns the torn ones."""
        closed = await self.closed()
        if not closed:
            return []
        ledgers = await self._ledgers()
        asked: dict[ShardId, list[Ask]] = {}
        for shard, question in questions(ledgers):
            asked.setdefault(self.holders(shard)[0], []).append(question)
        await gather([spawn(self._ask(ledgers[shard], shard, ops)) for shard, ops in asked.items()])
        found = settle(ledgers)
        decisions: dict[ShardId, list[Decide | Ask]] = {}
        for shard, ops in found.ops.items():
            decisions.setdefault(self.holders(shard)[0], []).extend(ops)
        # Look the keys up first. The decisions destroy the evidence, so the step must not be repeated after.
        rows = [
            TornKeys(each, await self._keys_of(each) if number < NAMED_MAX else [])
            for number, each in enumerate(found.torn)
        ]
        await gather(
            [
                spawn(self.write(shard, Settle(closed[shard], list(some))))
                for shard, ops in decisions.items()
                for some in batched(ops, OPS_MAX, strict=False)
            ]
        )
        for torn, keys in rows:
            log.warning(
                "transaction=%s is torn: done in shards %s, lost in %s, keys %s",
                torn.txid.hex(),
                list(torn.done),
                torn.lost,
                keys,
            )
        return rows

    async def open(self, revision: int) -> None:
        ends = {shard: EndRecovery(each, revision) for shard, each in (await self.closed()).items()}
        await gather([spawn(self.write(shard, op)) for shard, op in ends.items()])

    @property
    def all(self) -> list[ShardId]:
        return self._survey.shards

    def holder_of(self, key: bytes) -> ShardId:
        return self.holders(self._survey.shard_map.shard_of(key))[0]

    async def closed(self) -> dict[ShardId, bytes]:
        """Maps each shard that waits for settlement to the id of its recovery."""
        answers = await gather([self.read(shard, FindRestore()) for shard in self._survey.shards])
        return {each.shard: each.value.restore_id for each in answers if each.value.state == SETTLING}

    async def _ledgers(self) -> dict[ShardId, TxnLedger]:
        """The ledger of each shard, and for each participant that of the shard with its records."""
        shards = self._survey.shards
        ledgers = dict(zip(shards, await gather([spawn(self._ledger(each)) for each in shards]), strict=True))
        records = (known for ledger in ledgers.values() for known in ledger.known.values())
        named = {ShardId(shard) for known in records for shard, _ in known.participants}
        return ledgers | {shard: ledgers[self.holders(shard)[0]] for shard in sorted(named)}

    def holders(self, participant: ShardId) -> list[ShardId]:
        """The shards that have the participant's keys. The first also has its records of transactions."""
        shard_map, childless = self._survey.shard_map, self._survey.childless
        living = ((each, shard_map.parent_of(each)) for each in holders_of(shard_map, participant))
        return list(dict.fromkeys(parent if parent in childless else each for each, parent in living))

    async def _ledger(self, shard: ShardId) -> TxnLedger:
        known: dict[bytes, Known] = {}
        after = b""
        while True:
            answer = await self.read(shard, Txns(after, ROWS))
            page = answer.value
            for row in page.rows:
                known[row.txid], after = Known(row.state, row.participants, row.detail), row.txid
            if not page.has_more:
                copy_ms = page.copy_clock_ms
                return TxnLedger(answer.clock_ms if copy_ms is None else copy_ms, copy_ms is not None, known)

    async def _ask(self, ledger: TxnLedger, shard: ShardId, questions: list[Ask]) -> None:
        for question in questions:
            status = await self.write(shard, question)
            if status.state == COMMITTED:
                result = TxnResult(*status.detail)
                status.detail = [result.succeeded, result.revision]
            ledger.known[question.txid] = Known(status.state, [], status.detail)

    async def _keys_of(self, torn: Torn) -> list[bytes]:
        reads = [
            self.read(shard, Written(revision))
            for participant, revision in torn.done.items()
            if revision
            for shard in self.holders(participant)
        ]
        return sorted({key for answer in await gather(reads) for key in answer.value})

    def read[A](self, shard: ShardId, query: Query[A]) -> Promise[ReadAnswer[A]]:
        is_direct = shard in self._survey.childless
        return self._router.read(shard, query, "linearizable", self._deadline, is_direct=is_direct)

    async def write[R: Ok](self, shard: ShardId, op: BaseOp[R]) -> R:
        return (await self.propose(shard, op)).result_of(op)

    async def propose(self, shard: ShardId, op: BaseOp[Any]) -> Answer:
        command, is_direct = commands.encode(None, (op,)), shard in self._survey.childless
        answer = await self._router.write(shard, command, True, self._deadline, is_direct=is_direct)
        if answer.result.is_sealed:
            raise ShardSealed(f"shard {shard} has split")
        return answer
