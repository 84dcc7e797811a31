"""Takes a transaction the cheapest way that gives its result: outside the log (`unlogged.py`) if it can, and
otherwise through the coordinator, behind the commits that want its keys (`commit_lines.py`)."""

from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.protocols import Runtime
from kvstore.node.leases.keepalive import Leases
from kvstore.node.replication.routing.router import Router
from kvstore.node.txn.commit_lines import CommitLines
from kvstore.node.txn.coordinator import Transactions
from kvstore.node.txn.outcome import CommittedTxn
from kvstore.node.txn.plan import TxnPlan
from kvstore.node.txn.unlogged import UnloggedTxns
from kvstore.store.request_identity import RequestIdentity

ASK_S: Final = 0.25
"""How long a commit waits to learn whether, or why, its compares fail. It can do without the answer."""
COUNT_S: Final = 2.0
"""The same for its counts. They wait for the inserts of the commit ahead, which it would wait for anyway."""


class TxnRunner:
    def __init__(self, router: Router, runtime: Runtime, leases: Leases, lines: CommitLines) -> None:
        self._now = runtime.now
        self._lines = lines
        self._coordinator = Transactions(router, runtime, leases)
        self._unlogged = UnloggedTxns(router)
        self.read_as_of = self._unlogged.read_as_of

    async def run(
        self,
        plan: TxnPlan,
        identity: RequestIdentity | None,
        deadline: float,
        *,
        is_doubtful: bool,
        is_in_turn: bool,
        on_wait: Callable[[bytes], None],
    ) -> CommittedTxn:
        """Like `Transactions.run`. With `is_in_turn` the caller has waited in line already. Otherwise
        `on_wait` gets the key at which the transaction had to wait, if any."""
        # A read with an identity must get its first answer again, which only the log keeps.
        if plan.is_pure and identity is None and (read := await self._unlogged.read(plan, deadline)):
            return read
        if self._may_refute(plan, identity, is_doubtful) and (
            lost := self._unlogged.refute_here(plan, identity)
        ):
            return lost
        # A shard's log orders its own transactions, and applies many of them at once. A line may refuse a
        # commit, which it must not if that may have been applied.
        waits = len(plan.parts) > 1 and not (is_in_turn or plan.is_exempt or is_doubtful)

        async def has_waited(*, has_met_lock: bool) -> bool:
            behind = await self._lines.wait(plan, deadline, has_met_lock=has_met_lock) if waits else None
            if behind is not None:
                on_wait(behind)
            return behind is not None

        async def after_lock() -> CommittedTxn | None:
            if not plan.is_hopeless:
                await has_waited(has_met_lock=True)
            return await self._refute(plan, identity, deadline)

        try:
            if await has_waited(has_met_lock=False) and (
                lost := await self._refute(plan, identity, deadline)
            ):
                return lost
            done = await self._coordinator.run(
                plan, identity, deadline, is_doubtful=is_doubtful, after_lock=after_lock
            )
            self._unlogged.note({} if done.replayed else done.revisions)
        finally:
            self._lines.leave(plan)
        if done.succeeded:
            return done
        return done._replace(failed=await self._unlogged.failed_keys(plan, self._soon(deadline)))

    @staticmethod
    def _may_refute(plan: TxnPlan, identity: RequestIdentity | None, is_doubtful: bool) -> bool:
        # In one shard, it may be the commit itself that stores the hash of an idempotency key's body.
        return not (is_doubtful or (identity and identity.body_hash and len(plan.parts) == 1))

    async def _refute(
        self, plan: TxnPlan, identity: RequestIdentity | None, deadline: float
    ) -> CommittedTxn | None:
        lost = await self._unlogged.refute(plan, identity, self._soon(deadline))
        if lost is None and plan.ranges and not plan.is_hopeless:
            # A count can become right again, so the log must keep this answer for the request's other copies.
            plan.is_hopeless = await self._unlogged.has_false_count(plan, self._soon(deadline, COUNT_S))
            if plan.is_hopeless:
                self._lines.leave(plan)
        return lost

    def _soon(self, deadline: float, wait_s: float = ASK_S) -> float:
        now = self._now()
        return now + min(wait_s, (deadline - now) / 4)
