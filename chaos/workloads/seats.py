"""Ranges in transactions: phantoms and write skew."""

from collections.abc import Sequence
from functools import partial

from chaos.callers import Caller
from chaos.history import Operation
from chaos.real_client import CALLS, client_of
from chaos.workloads.base import FinalRead, Workload
from kvstore.client import AsyncClient, AsyncTransaction, op, when_range

ROOM = 3


class Seats(Workload):
    """A hall has room for three bookings, each a new key. The Python client books after it has counted or
    scanned the hall in the same transaction. Bookings move, and leave by deletes, prefix deletes, TTLs and
    leases. No read may show a booking too many, and two reads of one function must agree."""

    name = "seats"

    def __init__(self, width: int = 4, uses_max: int = 250) -> None:
        super().__init__(width, uses_max)

    async def step(self, caller: Caller) -> None:
        hall = _hall(self.keys.draw(caller))
        async with client_of(caller) as kv:
            for _ in range(CALLS):
                await self._change(caller, kv, hall)

    async def _change(self, caller: Caller, kv: AsyncClient, hall: str) -> None:
        if (draw := caller.rng.random()) < 0.4:
            await kv.transact(partial(self._book, caller, hall, None))
        elif draw < 0.5:
            async with kv.grant(ttl=5) as lease:
                await kv.transact(partial(self._book, caller, hall, lease.id))
        elif draw < 0.65:
            await kv.commit([when_range(prefix=hall).count.lt(ROOM)], [op.put(hall + self.keys.value(), "")])
        elif draw < 0.95:
            await kv.transact(partial(self._leave, caller, hall))
        else:
            await kv.delete_range(hall)

    async def _book(self, caller: Caller, hall: str, lease: str | None, t: AsyncTransaction) -> None:
        if await _look(caller, hall, t) < ROOM:
            ttl = None if lease else caller.rng.choice((None, 0.1, 1.0))
            t.put(hall + self.keys.value(), "", ttl=ttl, lease=lease)

    async def _leave(self, caller: Caller, hall: str, t: AsyncTransaction) -> None:
        for item in await t.scan(prefix=hall, limit=1, reverse=caller.rng.random() < 0.5):
            t.delete(item.key)
            if caller.rng.random() < 0.3:
                t.put(hall + self.keys.value(), "")

    async def read(self, caller: Caller) -> None:
        await _audit(_hall(self.keys.draw(caller)), caller)

    def final_reads(self) -> list[FinalRead]:
        return [partial(_audit, _hall(name)) for name in self.keys.all()]

    def check(self, history: Sequence[Operation]) -> list[str]:
        found = []
        for each in history:
            counts = each.result if each.kind == "look" and each.outcome == "ok" else [0]
            if len(set(counts)) > 1:
                found.append(f"a phantom: one function has counted {counts} bookings in {each.key}")
            elif counts[0] > ROOM:
                found.append(f"write skew: {each.key} had {counts[0]} bookings, and room for {ROOM}")
        return found


def _hall(name: str) -> str:
    """Every fourth hall has a hash tag."""
    return f"{name}/" if int(name.rpartition("-")[2]) % 4 else f"{{{name}}}/"


async def _audit(hall: str, caller: Caller) -> None:
    async with client_of(caller) as kv:
        await kv.transact(partial(_look, caller, hall))


async def _look(caller: Caller, hall: str, t: AsyncTransaction) -> int:
    """Read the hall twice. The history gets what was seen, even if the run is void."""
    operation, counts = caller.begin("look", hall, None), []
    try:
        for _ in range(2):
            by_count = caller.rng.random() < 0.5
            counts.append(await t.count(prefix=hall) if by_count else len(await t.scan(prefix=hall)))
    finally:
        caller.complete(operation, "ok" if counts else "refused", counts)
    return counts[0]
