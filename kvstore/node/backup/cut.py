"""Finds one revision per shard such that every transaction is included in all of its shards or in none.

All shards are paused, so they vote no to new transactions. Each shard's revision is taken once it has no
prepared transaction. Afterwards every shard is asked whether its pause still lasts. If all do, the cut is
consistent. Single writes may fall on either side of it.

Proof: suppose that shard A committed a transaction at or before its revision, and shard B after its own. B
had nothing prepared at its revision, so it voted yes after its pause had ended, which is after A's revision
was taken. But A commits only after B's vote, so A committed after its revision too: a contradiction.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.errors import Unavailable
from kvstore.node.replication.router import Router
from kvstore.runtime.promises import gather, sleep, spawn
from kvstore.runtime.protocols import Runtime
from kvstore.store import commands
from kvstore.store.txn.ops import Pause, PauseResult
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


async def cut(
    router: Router, runtime: Runtime, shards: Sequence[ShardId], deadline: float
) -> dict[ShardId, CutPoint]:
    """Return the revision and clock at which to back up each shard. `shards` must cover all keys.

    Raises: Unavailable if transactions were open at every attempt; the router's errors if a shard is down or
    has split."""
    while True:
        found = await _attempt(router, runtime, shards, deadline)
        if found is not None:
            return found
        if runtime.now() + AGAIN_S >= deadline:
            raise Unavailable("a backup cannot begin, because some transactions stayed open", retry_after=5)
        await sleep(runtime, AGAIN_S)


async def _attempt(
    router: Router, runtime: Runtime, shards: Sequence[ShardId], deadline: float
) -> dict[ShardId, CutPoint] | None:
    pause_id = runtime.rng.randbytes(16)
    pause = commands.encode(None, (Pause(pause_id, PAUSE_MS),))
    end = commands.encode(None, (Pause(pause_id, 0),))

    async def drained(shard: ShardId) -> CutPoint | None:
        until = runtime.now() + OPEN_S_MAX
        while True:
            answer = await router.write(shard, pause, True, deadline)
            result = PauseResult(*answer.result.results[0])
            if not result.is_in_force:
                return None
            if result.prepared_count == 0:
                return CutPoint(result.revision, answer.clock_ms)
            if runtime.now() >= until:
                return None
            await sleep(runtime, LOOK_S)

    try:
        points = await gather([spawn(drained(shard)) for shard in shards])
        if None in points:
            return None
        answers = await gather([router.write(shard, pause, True, deadline) for shard in shards])
        if not all(PauseResult(*answer.result.results[0]).is_in_force for answer in answers):
            return None
        return {shard: point for shard, point in zip(shards, points, strict=True) if point is not None}
    finally:
        for shard in shards:
            # No need to wait for the answer, because the pause also expires.
            router.write(shard, end, True, deadline)
