"""Takes a transaction the cheapest way that gives its result: outside the log (`unlogged.py`) if it can, and
otherwise through the coordinator, behind the commits that want its keys (`lines.py`)."""

from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.base.runtime.protocols import Runtime
from kvstore.node.leases.keepalive import Leases
from kvstore.node.replication.routing.router import Router
from kvstore.node.txn.coordinator import Transactions
from kvstore.node.txn.lines import Lines
from kvstore.node.txn.outcome import CommittedTxn
from kvstore.node.txn.plan import TxnPlan
from kvstore.node.txn.unlogged import UnloggedTxns
from kvstore.store.request_identity import RequestIdentity

ASK_S: Final = 0.25
"""How long a commit waits to learn whether, or why, its compares fail. It can do without the answer."""


class TxnRunner:
    def __init__(self, router: Router, runtime: Runtime, leases: Leases, lines: Lines) -> None:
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
        try:
            # A shard's log orders its own transactions, and applies many of them at once.
            if len(plan.parts) > 1 and not (is_in_turn or plan.is_exempt):
                # If its turn is late it goes on, since only a shard knows of earlier tries.
                _, behind = await self._lines.wait(plan, plan.contested_keys, (deadline - self._now()) / 2)
                if behind is not None:
                    on_wait(behind)
                    if not is_doubtful and (lost := await self._refute(plan, identity, deadline)):
                        return lost
            refute = partial(self._refute, plan, identity, deadline)
            done = await self._coordinator.run(
                plan, identity, deadline, is_doubtful=is_doubtful, refute=refute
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
        return await self._unlogged.refute(plan, identity, self._soon(deadline))

    def _soon(self, deadline: float) -> float:
        now = self._now()
        return now + min(ASK_S, (deadline - now) / 4)
