"""Finds a revision of each shard so that no transaction is on one side in one shard and on the other side in
another.

All shards are paused: they vote no to new transactions. Where none is prepared any more, the shard's revision
is named. When every shard has named one, each is asked whether its pause still lasts. If so, the revisions
belong together. For suppose that a transaction was carried out in shard A at or before its revision, and in
shard B behind its own. B had nothing prepared at its revision, so it voted yes later, when its pause was
over. That is after every shard had named its revision, A too; and A carries it out only when B has voted. So
it is behind A's revision as well.

What is written by single requests may fall on either side.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.errors import Unavailable
from kvstore.node.replication.router import Router
from kvstore.runtime.promises import gather, sleep, spawn
from kvstore.runtime.protocols import Runtime
from kvstore.store import commands
from kvstore.store.txn.ops import Pause, PauseResult
from kvstore.types import ShardId

OPEN_S_MAX: Final = 1.0
"""How long new transactions wait for old ones to end. Those of dead coordinators take longer: then it is
tried again."""
PAUSE_MS: Final = 3000
"""Time to name all revisions and to ask once more. If this node dies, transactions go on after it."""
LOOK_S: Final = 0.01
AGAIN_S: Final = 2.0


class CutPoint(NamedTuple):
    """Where a shard was cut."""

    revision: int
    clock_ms: int


async def cut(router: Router, runtime: Runtime, deadline: float) -> dict[ShardId, CutPoint]:
    """Raises: Unavailable, if there were open transactions each time; what the router raises, if a shard can
    not be asked."""
    while True:
        found = await _attempt(router, runtime, deadline)
        if found is not None:
            return found
        if runtime.now() + AGAIN_S >= deadline:
            raise Unavailable(
                "some transactions were open all the time, so that no backup can begin", retry_after=5
            )
        await sleep(runtime, AGAIN_S)


async def _attempt(router: Router, runtime: Runtime, deadline: float) -> dict[ShardId, CutPoint] | None:
    pause_id = runtime.rng.randbytes(16)
    pause = commands.encode(None, (Pause(pause_id, PAUSE_MS),))
    end = commands.encode(None, (Pause(pause_id, 0),))
    shards = router.shards()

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
            # Nobody waits for it: a pause ends by itself too.
            router.write(shard, end, True, deadline)
