"""Answers two kinds of transactions without log entries and without locks.

**One that only reads.** A *round* asks all its shards at once. Each query is linearizable, and waits for the
prepared transactions that write its keys. Before the round, this node knows a revision that each shard has
passed. If no key has changed after that revision, the round shows the state at its own beginning: all that it
shows was committed by then, and it has waited for every transaction that had all its votes by then. Otherwise
the round is *spoiled*, and the next one starts from the revisions that it has found. A range that is counted
has changed if a key has come or gone in it.

**One that cannot succeed.** It has no else-branch, and wants a key at a revision that the key has left. That
stays true for ever, so a replica of any age can show it. The same replica must show that no earlier try of
the request was applied, which would have stored its result together with its change of the key.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore import levels
from kvstore.base.runtime.promises import gather
from kvstore.errors import Fatal, KvError
from kvstore.node.replication.routing.router import Router
from kvstore.node.txn.outcome import CommittedTxn, InWay, joined
from kvstore.node.txn.plan import TxnPart, TxnPlan
from kvstore.reserved import is_queue_key
from kvstore.store.kv.ops import Item
from kvstore.store.ops import Packed
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import NOT_A_NUMBER, OK, txn_error
from kvstore.store.txn.compares import NEEDS_VALUE, false_counts, holds_for
from kvstore.store.txn.ops import OPERATORS, REVISION, Tally, TxnResult, ranges_in
from kvstore.store.txn.queries import Overtaken, ReadKeys
from kvstore.types import ShardId

ROUNDS_MAX: Final = 3
"""After this many spoiled rounds a transaction reads under locks, so that it cannot starve."""

type Revisions = Mapping[ShardId, int]


class UnloggedTxns:
    def __init__(self, router: Router) -> None:
        self._router = router
        self._answered: dict[ShardId, int] = {}
        """The revision in each shard's latest answer to a transaction."""

    @property
    def _is_allowed(self) -> bool:
        return self._router.level >= levels.UNLOGGED_TXNS

    def note(self, revisions: Revisions) -> None:
        self._answered.update(revisions)

    def _passed(self, plan: TxnPlan) -> dict[ShardId, int]:
        """A revision that each shard of the plan is known to have passed."""
        passed = {shard: self._answered.get(shard, 0) for shard in plan.shards}
        for shard in passed:
            if (replica := self._router.local(shard)) is not None:
                passed[shard] = max(passed[shard], replica.machine.revision)
        return passed

    # ---- transactions that only read -------------------------------------------------------------

    async def read(self, plan: TxnPlan, deadline: float) -> CommittedTxn | None:
        """Run a plan that only reads. None means that it must use the log. Raises: the router's errors."""
        if not self._may_read(plan):
            return None
        for _ in range(ROUNDS_MAX):
            # One shard's answer is one state by itself.
            since = self._passed(plan) if len(plan.parts) > 1 else {}
            done = await self._round(plan, since, deadline)
            if not isinstance(done, _Spoiled):
                return done
        return None

    async def read_as_of(self, plan: TxnPlan, as_of: Revisions, deadline: float) -> CommittedTxn:
        """Read the keys at the moment of the earlier read that gave `as_of`. The transaction does not succeed
        unless they are known to be unchanged since. Raises: the router's errors."""
        if self._may_read(plan) and as_of.keys() >= plan.parts.keys():
            done = await self._round(plan, as_of, deadline)
            if isinstance(done, CommittedTxn):
                return done
        return CommittedTxn(False, [], {}, {})

    def _may_read(self, plan: TxnPlan) -> bool:
        # Transactions change the keys of queues without locking them.
        keys = (key for part in plan.parts.values() for key in part.read_keys)
        return self._is_allowed and not any(map(is_queue_key, keys))

    async def _round(
        self, plan: TxnPlan, since: Revisions, deadline: float
    ) -> CommittedTxn | _Spoiled | None:
        if (look := await self._look(plan, since, deadline)) is None:
            return None
        items, revisions, clocks = look.items, look.revisions, look.clocks
        failed, undefined_keys = _failed_among(plan, items)
        # Without an else-branch, a false compare of a key is the whole result. The rest may be of any moment.
        if plan.counts[False] or not failed:
            if not look.is_unchanged:
                return _Spoiled()
            failed += look.failed_ranges
        if failed and not plan.counts[False]:
            return CommittedTxn(False, [], revisions, clocks, failed=failed)
        if undefined_keys and not failed:
            raise txn_error(None, [NOT_A_NUMBER, undefined_keys[0]], True)
        results = {
            shard: TxnResult(
                OK, revisions[shard], [[OK, items[key]] for key in part.got[not failed]], not failed
            )
            for shard, part in plan.parts.items()
        }
        return joined(plan, results, clocks, replayed=False)._replace(failed=failed, as_of=since or revisions)

    async def _look(self, plan: TxnPlan, since: Revisions, deadline: float) -> _Look | None:
        queries = {shard: _query_of(plan.parts[shard], since.get(shard)) for shard in plan.shards}
        answers = await gather(self._router.read(*each, "linearizable", deadline) for each in queries.items())
        items: dict[bytes, Packed | None] = {}
        tallies: list[Tally] = []
        revisions, clocks, is_unchanged = {}, {}, True
        for (shard, query), answer in zip(queries.items(), answers, strict=True):
            if (found := answer.value) is None:
                return None
            items.update(zip((*query.whole, *query.bare), found.items, strict=True))
            if found.counts:
                counted = zip(ranges_in(plan.parts[shard].compares), found.counts, strict=True)
                tallies += (Tally(*compared, count) for compared, count in counted)
            revisions[shard], clocks[shard] = found.revision, answer.clock_ms
            is_unchanged &= found.is_unchanged
        self.note(revisions)
        failed_ranges = [InWay(plan.ranges[at].key, at) for at in false_counts(tallies)] if tallies else []
        return _Look(items, failed_ranges, revisions, clocks, is_unchanged)

    # ---- commits that cannot succeed -------------------------------------------------------------

    def refute_here(self, plan: TxnPlan, identity: RequestIdentity | None) -> CommittedTxn | None:
        """Return the result of the plan, if this node's replicas show that it cannot succeed."""
        failed: list[bytes] = []
        clocks = {}
        for shard, query in self._refutations(plan, identity).items():
            replica = self._router.local(shard)
            # A replica without a leader may have a history that a recovery has replaced.
            if replica is None or replica.core.leader is None or replica.leaves_reads_to_leader:
                continue
            try:
                with suppress(KvError):
                    failed += replica.machine.query(query)
            except Fatal as error:
                replica.read_failed(error)
            clocks[shard] = replica.known_clock_ms
        return self._refuted(plan, failed, clocks)

    async def refute(
        self, plan: TxnPlan, identity: RequestIdentity | None, deadline: float
    ) -> CommittedTxn | None:
        """Like `refute_here`, but by the shards' newest state."""
        return self._refuted(plan, *await self._ask(self._refutations(plan, identity), deadline))

    async def has_false_count(self, plan: TxnPlan, deadline: float) -> bool:
        """Whether a round shows a state in which the plan would do nothing, because a count is false."""
        if self._may_read(plan) and not (plan.counts[False] or plan.acknowledges):
            with suppress(KvError):
                for _ in range(ROUNDS_MAX):
                    look = await self._look(plan, self._passed(plan), deadline)
                    if look is None or not look.failed_ranges:
                        break
                    if look.is_unchanged:
                        return True
        return False

    async def failed_keys(self, plan: TxnPlan, deadline: float) -> Sequence[InWay]:
        """Find keys that were in the way of a plan whose compares have failed in the log."""
        if not self._is_allowed or plan.counts[False]:
            return ()
        compared = {InWay(compare.key) for part in plan.parts.values() for compare in part.key_compares}
        compared.update(InWay(compare.key, at) for at, compare in enumerate(plan.ranges))
        if len(compared) == 1:
            return [*compared]
        if plan.ranges:
            with suppress(KvError):
                if (look := await self._look(plan, {}, deadline)) is not None:
                    return _failed_among(plan, look.items)[0] + look.failed_ranges
            return ()
        wanted = {shard: _wanted_revisions(part) for shard, part in plan.parts.items()}
        queries = {shard: Overtaken(each, None) for shard, each in wanted.items() if each}
        failed, _ = await self._ask(queries, deadline)
        return [*map(InWay, failed)]

    def _refutations(self, plan: TxnPlan, identity: RequestIdentity | None) -> dict[ShardId, Overtaken]:
        # The loss of a job is reported even if the compares fail.
        if not self._is_allowed or plan.counts[False] or plan.acknowledges:
            return {}
        # For an earlier try that is still on its way, an absent key may be absent again, and a queue's key
        # may have changed after its vote.
        wanted = {
            shard: [
                (key, revision)
                for key, revision in _wanted_revisions(part)
                if revision and not is_queue_key(key)
            ]
            for shard, part in plan.parts.items()
        }
        return {shard: Overtaken(each, identity) for shard, each in wanted.items() if each}

    async def _ask(
        self, queries: Mapping[ShardId, Overtaken], deadline: float
    ) -> tuple[list[bytes], dict[ShardId, int]]:
        """Return the overtaken keys and the shards' clocks. A shard that does not answer lists no key."""
        reads = {
            shard: self._router.read(shard, each, "linearizable", deadline) for shard, each in queries.items()
        }
        failed: list[bytes] = []
        clocks = {}
        for shard, read in reads.items():
            with suppress(KvError):
                answer = await read
                failed += answer.value
                clocks[shard] = answer.clock_ms
        return failed, clocks

    def _refuted(self, plan: TxnPlan, failed: list[bytes], clocks: Revisions) -> CommittedTxn | None:
        if not failed:
            return None
        known = {
            shard: each for shard, each in self._passed(plan).items() if each or self._router.local(shard)
        }
        return CommittedTxn(False, [], known, clocks, failed=[*map(InWay, failed)])


class _Spoiled:
    """A round in which a key has changed."""


class _Look(NamedTuple):
    """What the shards have answered in a round."""

    items: dict[bytes, Packed | None]
    failed_ranges: list[InWay]
    revisions: dict[ShardId, int]
    clocks: dict[ShardId, int]
    is_unchanged: bool


def _query_of(part: TxnPart, since: int | None) -> ReadKeys:
    valued = (compare.key for compare in part.compares if compare.field in NEEDS_VALUE)
    whole = dict.fromkeys((*part.got[True], *part.got[False], *valued))
    bare = [key for key in dict.fromkeys(part.read_keys) if key not in whole]
    ranges = [(counted.spans, counted.wanted + 1) for _, counted in ranges_in(part.compares)]
    return ReadKeys([*whole], bare, since, ranges)


def _failed_among(plan: TxnPlan, items: Mapping[bytes, Packed | None]) -> tuple[list[InWay], list[bytes]]:
    """The single keys whose compares are false, and those whose compares are undefined."""
    failed: list[InWay] = []
    undefined: list[bytes] = []
    for part in plan.parts.values():
        for key, *test in part.key_compares:
            holds = holds_for(None if (item := items[key]) is None else Item(*item), *test)
            if holds is None:
                undefined.append(key)
            elif not holds:
                failed.append(InWay(key))
    return failed, undefined


def _wanted_revisions(part: TxnPart) -> list[tuple[bytes, int]]:
    equals = OPERATORS["eq"]
    return [(key, operand) for key, *test, operand in part.compares if test == [REVISION, equals]]
