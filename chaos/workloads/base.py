"""The interface of a workload: setup, clients, final reads, check.

To add a workload, put a file with one subclass of `Workload` in this folder; `python -m chaos run --workload
NAME` finds it automatically.

Requests go through a `Caller`, which records every operation in the history: `get`, `put` and the like, or
`call` for any other request. Operations of the kinds in `checkers.model.KINDS` are checked for
linearizability. Together with the final reads, that shows that no acknowledged write is lost or applied
twice. All other kinds are checked only by the workload's own `check`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from chaos.callers import Caller
from chaos.history import Operation
from chaos.workloads.keys import Keys

type FinalRead = Callable[[Caller], Awaitable[object]]

type IsOver = Callable[[], bool]

READER_PAUSE_S = 0.005


class Workload:
    """Base class. One instance serves all clients of a run, on one event loop."""

    name = ""
    """The value of `--workload` that selects this workload."""

    def __init__(self, width: int = 32, uses_max: int = 250) -> None:
        self.keys = Keys(self.name, width, uses_max)

    async def set_up(self, caller: Caller) -> None:
        """Create initial data, such as accounts. Runs on a healthy cluster before the clients start."""

    async def client(self, caller: Caller, is_over: IsOver, think_s: float) -> None:
        """Run one client until soon after `is_over()`. Override this if a client is more than a loop of
        steps, such as a watcher."""
        while not is_over():
            await self.step(caller)
            await asyncio.sleep(caller.rng.uniform(0, 2 * think_s))

    async def reading_client(self, caller: Caller, is_over: IsOver, think_s: float) -> None:
        """Run a read-only client. Each node has one, pinned to it and with a short timeout."""
        while not is_over():
            await self.read(caller)
            await asyncio.sleep(max(READER_PAUSE_S, caller.rng.uniform(0, 2 * think_s)))

    async def step(self, caller: Caller) -> None:
        """One round of one client."""
        raise NotImplementedError

    async def read(self, caller: Caller) -> None:
        """One round of a reading client."""
        await caller.get(self.keys.draw(caller))

    def final_reads(self) -> list[FinalRead]:
        """The reads that reveal lost or repeated writes, run after all faults and clients have ended. Each
        records at least one operation. An unanswered read makes the run inconclusive."""
        return [reader(key) for key in self.keys.all()]

    def check(self, history: Sequence[Operation]) -> list[str]:
        """Describe violations other than those of linearizability. Must use only `history` (operations in
        order of invocation), so that a stored history can be checked again."""
        return []

    def doubts(self, history: Sequence[Operation]) -> list[str]:
        """The reasons, if any, why the run is inconclusive."""
        return []


def reader(key: str) -> FinalRead:
    """A final read of one key."""
    return lambda caller: caller.get(key)
