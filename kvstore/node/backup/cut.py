"""Finds a *cut*, a consistent snapshot: one revision per shard, such that every transaction is included in
all of its shards or in none.

All shards are paused, so they vote no to new transactions. Each shard's revision is taken once it has no
prepared transaction. Afterwards every shard is asked whether its pause still lasts. If all do, the cut is
consistent. Single writes may fall on either side of it.

Proof: suppose that shard A committed a transaction at or before its revision, and shard B after its own. B
had nothing prepared at its revision, so it voted yes after its pause had ended, which is after A's revision
was taken. But A commits only after B's vote, so A committed after its revision too: a contradiction.

A cut of some shards only cannot wait for transactions that need the others. It leaves them prepared, and so
out of the backup, if no shard decides one during the cut and none has committed one of them before. A shard
keeps its record of a commit while another participant is prepared, so such a commit is seen.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.base.runtime.promises import gather, sleep, spawn
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Unavailable
from kvstore.node.replication.routing.router import Router
from kvstore.store import commands
from kvstore.store.majority_loss.queries import ROWS_MAX, Txns
from kvstore.store.txn.apply import COMMITTED, YES
from kvstore.store.txn.ops import Pause
from kvstore.types import ShardId

OPEN_S_MAX: Final = 1.0
"""How long to wait for a paused shard's prepared transactions to finish. If some remain, as after a
coordinator's crash, the cut is tried again later."""
PAUSE_MS: Final = 3000
"""The length of a pause: enough to take all revisions and confirm the pauses. If this node dies, transactions
resume when the pause expires."""
LOOK_S: Final = 0.01
AGAIN_S: Final = 2.0


class CutPoint(NamedTuple):
    revision: int
    clock_ms: int
    prepared_count: int


async def cut(
    router: Router, runtime: Runtime, shards: Sequence[ShardId], deadline: float, *, is_partial: bool = False
) -> dict[ShardId, CutPoint]:
    """Return the revision and clock at which to back up each shard. `shards` must cover all keys, unless
    the cut `is_partial`.

    Raises: Unavailable if transactions were open at every attempt; the router's errors if a shard is down or
    has split."""
    while True:
        found = await _attempt(router, runtime, shards, deadline, is_partial)
        if found is not None:
            return found
        if runtime.now() + AGAIN_S >= deadline:
            raise Unavailable("a backup cannot begin, because some transactions stayed open", retry_after=5)
        await sleep(runtime, AGAIN_S)


async def _attempt(
    router: Router, runtime: Runtime, shards: Sequence[ShardId], deadline: float, is_partial: bool
) -> dict[ShardId, CutPoint] | None:
    pause_id = runtime.rng.randbytes(16)
    pause = commands.encode(None, (Pause(pause_id, PAUSE_MS),))
    end = commands.encode(None, (Pause(pause_id, 0),))

    async def drained(shard: ShardId) -> CutPoint | None:
        until = runtime.now() + OPEN_S_MAX
        while True:
            answer = await router.write(shard, pause, True, deadline)
            result = answer.result_of(Pause)
            if not result.is_in_force:
                return None
            is_late = runtime.now() >= until
            if result.prepared_count == 0 or (is_late and is_partial):
                return CutPoint(result.revision, answer.clock_ms, result.prepared_count)
            if is_late:
                return None
            await sleep(runtime, LOOK_S)

    try:
        points = [point for point in await gather([spawn(drained(shard)) for shard in shards]) if point]
        if len(points) < len(shards):
            return None
        if any(point.prepared_count for point in points) and await _is_half_done(router, shards, deadline):
            return None
        answers = await gather([router.write(shard, pause, True, deadline) for shard in shards])
        for point, answer in zip(points, answers, strict=True):
            result = answer.result_of(Pause)
            if not result.is_in_force or result.prepared_count != point.prepared_count:
                return None
        return dict(zip(shards, points, strict=True))
    finally:
        for shard in shards:
            # No need to wait for the answer, because the pause also expires.
            router.write(shard, end, True, deadline)


async def _is_half_done(router: Router, shards: Sequence[ShardId], deadline: float) -> bool:
    """Whether a transaction is committed in one of the shards and prepared in another."""
    txids: dict[int, set[bytes]] = {YES: set(), COMMITTED: set()}

    async def collect(shard: ShardId) -> None:
        after, has_more = b"", True
        while has_more:
            page = (await router.read(shard, Txns(after, ROWS_MAX), "linearizable", deadline)).value
            for row in page.rows:
                after = row.txid
                if row.state in txids:
                    txids[row.state].add(row.txid)
            has_more = page.has_more

    await gather([spawn(collect(shard)) for shard in shards])
    return not txids[YES].isdisjoint(txids[COMMITTED])
