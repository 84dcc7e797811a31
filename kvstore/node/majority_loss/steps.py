"""Recovers all shards that have lost their majority, in three steps after `plan`:

1. `take` recovers the meta shard and removes the dead nodes for good. Then every other lost shard continues
from one surviving replica (a *copy*), but stays closed to clients.
2. `settle` decides the transactions across shards, and reports the *torn* ones: committed in some shards and
lost in others.
3. `open` lets the shards serve again.

Progress is stored only in the shards, so after any crash the steps can be repeated from any node.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from itertools import starmap
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvstore.errors import InvalidArgument, NodeRefused, NotReady, Unsupported
from kvstore.node.features import PLACEMENT_PREFIX
from kvstore.node.majority_loss.copies import Copies
from kvstore.node.majority_loss.plan import Loss, desired_nodes_without, losses
from kvstore.node.majority_loss.transactions import Known, Ledger, Torn, questions, settle
from kvstore.node.meta.cluster_map import (
    JOINING,
    REMOVED,
    ClusterMap,
    DesiredPlacement,
    decode_node,
    decode_placement,
    encode,
    node_key,
    placement_key,
)
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.host import Host
from kvstore.node.replication.router import Router
from kvstore.runtime.promises import gather, sleep, spawn
from kvstore.store import commands
from kvstore.store.majority_loss.ops import EndRecovery, Settle
from kvstore.store.majority_loss.queries import TxnPage, TxnRow
from kvstore.store.restore.apply import SETTLING
from kvstore.store.restore.queries import RestoreAnswer
from kvstore.store.results import Result, require_ok
from kvstore.store.txn.apply import COMMITTED
from kvstore.store.txn.ops import Ask, TxnResult, TxnStatus
from kvstore.types import META_SHARD, NodeId, ShardId, node_of
from kvstore.wire.peer import ReplicaCopy

log = logging.getLogger(__name__)

LOOK_S: Final = 0.1
ROWS: Final = 2_000
OPS_MAX: Final = 500
"""The maximum number of decisions in one command."""
NAMED_MAX: Final = 1_000
"""The maximum number of torn transactions whose keys are looked up for the report."""


class RecoveryPlan(NamedTuple):
    losses: list[Loss]
    """The shards that have lost their majority. The meta shard comes first, if it is among them."""
    unsettled: list[ShardId]
    """The shards that an earlier run has left closed."""


class TornKeys(NamedTuple):
    torn: Torn
    keys: list[bytes]
    """The keys that the transaction wrote, as far as the history still shows them."""


class Recovery:
    """Runs the steps of a recovery. `shards` lists all shards except the meta shard."""

    def __init__(
        self,
        cluster_map: ClusterMap,
        host: Host,
        router: Router,
        records: MetaRecords,
        copies: Copies,
        shards: Sequence[ShardId],
    ) -> None:
        self._map = cluster_map
        self._host = host
        self._router = router
        self._records = records
        self._copies = copies
        self._shards = shards

    async def plan(self, dead: Collection[NodeId], deadline: float) -> RecoveryPlan:
        """Finds the lost shards, and changes nothing.

        Raises: InvalidArgument for an unknown node; NodeRefused if a node in `dead` answers or another does
        not; NotReady while a lost shard still hears a leader; Unsupported below feature level 1."""
        if PLACEMENT_PREFIX in self._host.features.meta_keys:
            raise Unsupported("recovery needs feature level 1, and this cluster was never upgraded to it")
        self._check_dead(dead)
        while True:
            copies = await self._copies.ask(self._map.running())
            self._check_answers(dead, copies)
            found = losses((META_SHARD, *self._shards), copies)
            with_leader = [
                each.shard
                for each in found
                if any(copy.hears_leader for copy in (each.copy, *each.others) if copy is not None)
            ]
            if not with_leader:
                break
            if self._host.runtime.now() + LOOK_S > deadline:
                raise NotReady(f"{_names(with_leader)} has heard a leader just now", retry_after=1)
            await sleep(self._host.runtime, LOOK_S)
        settling = {copy.shard for rows in copies.values() for copy in rows if copy.is_settling}
        return RecoveryPlan(found, sorted(settling - {each.shard for each in found}))

    def _check_dead(self, dead: Collection[NodeId]) -> None:
        unknown = sorted({*dead} - self._map.nodes.keys())
        if not dead or unknown:
            known = ", ".join(self._map.running())
            what = f"there is no node {unknown[0]}" if unknown else "name the nodes that are dead"
            raise InvalidArgument(f"{what}: {known} are in the cluster")
        if self._host.me in dead:
            raise NodeRefused(f"{self._host.me} answers this request: it is not dead")

    def _check_answers(
        self, dead: Collection[NodeId], copies: Mapping[NodeId, Sequence[ReplicaCopy]]
    ) -> None:
        up = sorted({*dead} & copies.keys())
        if up:
            raise NodeRefused(f"{', '.join(up)} answers: switch it off for good, or do not name it dead")
        silent = [
            node
            for node in self._map.running()
            if node not in copies and node not in dead and self._map.nodes[node].state != JOINING
        ]
        if silent:
            raise NodeRefused(
                f"{', '.join(silent)} does not answer, and may have better copies: start it, or name it dead"
            )

    async def take(self, dead: Collection[NodeId], revision: int, deadline: float) -> RecoveryPlan:
        """Continues every lost shard from one copy and removes the dead nodes. Does nothing if no shard is
        lost.

        Raises: like `plan`; NodeRefused if a shard has no copy left; Unavailable if a node cannot use its
        copy; NoLeader or OutcomeUnknown, after which the call can be repeated."""
        plan = await self.plan(dead, deadline)
        gone = [each.shard for each in plan.losses if each.copy is None]
        if gone:
            raise NodeRefused(
                f"no copy is left of {_names(gone)}: only a backup brings the store back", shards=gone
            )
        if not plan.losses:
            return plan
        by_shard = {each.shard: each for each in plan.losses}
        if META_SHARD in by_shard:
            await self._take_one(by_shard[META_SHARD], revision, deadline)
        for node in sorted(dead):
            await self._remove(node, deadline)
        shards = (META_SHARD, *self._shards)
        await gather(
            [spawn(self._set_placement(each, dead, by_shard.get(each), deadline)) for each in shards]
        )
        await gather(
            [spawn(self._take_one(each, 0, deadline)) for each in plan.losses if each.shard != META_SHARD]
        )
        return plan

    async def _take_one(self, loss: Loss, revision: int, deadline: float) -> None:
        assert loss.copy is not None, "a shard without a copy has no heir"
        heir, shard = loss.heir, loss.shard
        others = [node_of(each.replica) for each in loss.others]
        await self._copies.take(others, shard, heir, revision, deadline)
        await self._copies.take([node_of(heir)], shard, heir, revision, deadline)
        # Wait until the shard has a leader.
        await self._router.read(shard, ("restore",), "linearizable", deadline)

    async def _remove(self, node: NodeId, deadline: float) -> None:
        """Marks the node as removed, which locks it out. If it came back, its old replicas could otherwise
        form a second majority."""

        def wanted(held: bytes | None) -> bytes | None:
            record = self._map.nodes[node] if held is None else decode_node(held)
            if record.state == REMOVED:
                return None
            return encode(replace(record, state=REMOVED, is_leaving=False))

        await self._records.replace(node_key(node), wanted, deadline)

    async def _set_placement(
        self, shard: ShardId, dead: Collection[NodeId], loss: Loss | None, deadline: float
    ) -> None:
        def wanted(held: bytes | None) -> bytes | None:
            homes = (
                self._router.desired_nodes.get(shard, ()) if held is None else decode_placement(held).nodes
            )
            left = desired_nodes_without(homes, dead, loss)
            return None if left == homes or not left else encode(DesiredPlacement(left))

        await self._records.replace(placement_key(shard), wanted, deadline)

    async def settle(self, deadline: float) -> list[TornKeys]:
        """Decides the open transactions in the closed shards, and returns the torn ones.

        Raises: NoLeader or OutcomeUnknown, after which the call can be repeated."""
        closed = await self._closed(deadline)
        if not closed:
            return []
        read = await gather([spawn(self._ledger(shard, deadline)) for shard in self._shards])
        ledgers = dict(zip(self._shards, read, strict=True))
        asked: dict[ShardId, list[Ask]] = {}
        for shard, question in questions(ledgers):
            asked.setdefault(shard, []).append(question)
        await gather([spawn(self._ask(ledgers[shard], shard, ops, deadline)) for shard, ops in asked.items()])
        found = settle(ledgers)
        await gather(
            [
                spawn(self._write(shard, Settle(closed[shard], list(ops[first : first + OPS_MAX])), deadline))
                for shard, ops in found.ops.items()
                for first in range(0, len(ops), OPS_MAX)
            ]
        )
        rows = [
            TornKeys(each, await self._keys_of(each, deadline) if number < NAMED_MAX else [])
            for number, each in enumerate(found.torn)
        ]
        for torn, keys in rows:
            log.warning(
                "transaction=%s is torn: done in shards %s, lost in %s, keys %s",
                torn.txid.hex(),
                list(torn.done),
                torn.lost,
                keys,
            )
        return rows

    async def _closed(self, deadline: float) -> dict[ShardId, bytes]:
        """Maps each shard that waits for settlement to the id of its recovery."""
        reads = [self._router.read(shard, ("restore",), "linearizable", deadline) for shard in self._shards]
        states = zip(self._shards, (RestoreAnswer(*each.value) for each in await gather(reads)), strict=True)
        return {shard: found.restore_id for shard, found in states if found.state == SETTLING}

    async def _ledger(self, shard: ShardId, deadline: float) -> Ledger:
        known: dict[bytes, Known] = {}
        after = b""
        while True:
            answer = await self._router.read(shard, ("txns", after, ROWS), "linearizable", deadline)
            page = TxnPage(*answer.value)
            for row in starmap(TxnRow, page.rows):
                known[row.txid], after = Known(row.state, row.participants, row.detail), row.txid
            if not page.has_more:
                copy_ms = page.copy_clock_ms
                return Ledger(answer.clock_ms if copy_ms is None else copy_ms, copy_ms is not None, known)

    async def _ask(self, ledger: Ledger, shard: ShardId, questions: list[Ask], deadline: float) -> None:
        for question in questions:
            status = TxnStatus(*await self._write(shard, question, deadline))
            if status.state == COMMITTED:
                result = TxnResult(*status.detail)
                status.detail = [result.succeeded, result.revision]
            ledger.known[question.txid] = Known(status.state, [], status.detail)

    async def _write(self, shard: ShardId, op: commands.Op, deadline: float) -> Result:
        answer = await self._router.write(shard, commands.encode(None, (op,)), True, deadline)
        return require_ok(answer.result.results[0])

    async def _keys_of(self, torn: Torn, deadline: float) -> list[bytes]:
        found: set[bytes] = set()
        for shard, revision in torn.done.items():
            if revision:
                answer = await self._router.read(shard, ("written", revision), "linearizable", deadline)
                found.update(answer.value)
        return sorted(found)

    async def open(self, revision: int, deadline: float) -> list[ShardId]:
        """Opens all closed shards. Call only after `settle`, and repeat after NoLeader or OutcomeUnknown."""
        closed = await self._closed(deadline)
        ends = {shard: EndRecovery(recovery_id, revision) for shard, recovery_id in closed.items()}
        await gather([spawn(self._write(shard, op, deadline)) for shard, op in ends.items()])
        return sorted(closed)


def _names(shards: Sequence[ShardId]) -> str:
    names = ["the meta shard" if shard == META_SHARD else f"shard {shard}" for shard in shards]
    more = f" and {len(names) - 5} more" if len(names) > 5 else ""
    return ", ".join(names[:5]) + more
