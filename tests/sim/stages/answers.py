"""Waits for the answers of a bank's transactions, and changes the store while one of them reads."""

from collections.abc import Callable
from typing import Any

import msgspec

from kvstore.base.runtime.promises import Promise, spawn
from kvstore.store.txn.queries import ReadKeys
from tests.sim.stages.bank import Bank
from tests.sim.stages.script import N1, Pending

IDENTITY = {"KV_Session": "7" * 32, "KV_Sequence": "1", "KV_Acked_Below": "1"}


def answer_of(bank: Bank, pending: Pending) -> Any:
    bank.script.run_until(lambda: pending.is_done, 7.0, "the transaction is answered")
    assert pending.status == 200, pending.response
    return msgspec.json.decode(pending.response.body)


def answer_around(bank: Bank, then: list[Any], compares: list[Any], change: Callable[[], object]) -> Any:
    """Read at n1. Shard 1 gets its first query only after `change`, and the others before."""
    router, changed = bank.script.process(N1).node.router, Promise()
    read = router.read

    async def read_late(*arguments: Any) -> Any:
        await changed
        return await read(*arguments)

    def read_some_late(shard: int, query: Any, *how: Any, **more: Any) -> Any:
        if shard == 1 and isinstance(query, ReadKeys):
            router.read = read
            return spawn(read_late(shard, query, *how))
        return read(shard, query, *how, **more)

    router.read = read_some_late
    pending = bank.send(N1, then, compares)
    bank.script.run(0.1)
    assert not pending.is_done
    change()
    bank.script.run(0.1)
    changed.resolve(None)
    return answer_of(bank, pending)
