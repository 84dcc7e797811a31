"""Several workloads at once, on the same shards."""

from collections.abc import Sequence

from chaos.callers import Caller
from chaos.history import Operation
from chaos.workloads.bank import Bank
from chaos.workloads.base import FinalRead, IsOver, Workload
from chaos.workloads.lease import Lease
from chaos.workloads.limit import Limit
from chaos.workloads.lock import Lock
from chaos.workloads.mixed import Mixed
from chaos.workloads.register import Register
from chaos.workloads.watch import Watch

KINDS = ("put", "incr", "transfer", "keep", "acquire", "watch", "check")
"""A run is conclusive only if operations of all these kinds have succeeded."""


class Together(Workload):
    """Registers, counters in batches, transfers, leases, locks, watches and rate limits at once."""

    name = "together"

    def __init__(self) -> None:
        super().__init__()
        # Client 0 watches and client 7 writes what it watches, so a run needs 8 clients or more.
        self._parts = (Watch(), Register(), Mixed(), Bank(), Lease(), Lock(), Limit())

    async def set_up(self, caller: Caller) -> None:
        for part in self._parts:
            await part.set_up(caller)

    async def client(self, caller: Caller, is_over: IsOver, think_s: float) -> None:
        await self._parts[caller.number % len(self._parts)].client(caller, is_over, think_s)

    async def read(self, caller: Caller) -> None:
        await caller.rng.choice(self._parts).read(caller)

    def final_reads(self) -> list[FinalRead]:
        return [read for part in self._parts for read in part.final_reads()]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return [violation for part in self._parts for violation in part.check(history)]

    def doubts(self, history: Sequence[Operation]) -> list[str]:
        done = {operation.kind for operation in history if operation.outcome == "ok"}
        has_events = any(each.kind == "watch" and (each.result or {}).get("events") for each in history)
        missing = [kind for kind in KINDS if kind not in done or (kind == "watch" and not has_events)]
        return [f"no operation of kind {kind} succeeded" for kind in missing]
