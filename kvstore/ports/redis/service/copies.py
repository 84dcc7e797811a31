"""Counts the replicas that have a client's writes on their disks, for WAIT and WAITAOF."""

from collections.abc import Callable, Collection
from typing import Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import detach
from kvstore.ports.redis.service.wire import NATIVE_DB
from kvstore.service.backend import Backend
from kvstore.store.redis.space import prefix_of
from kvstore.types import ShardId, Term
from kvstore.wire.peer import LedShard

FIRST_PAUSE_S: Final = 0.005
LONGEST_PAUSE_S: Final = 0.5


class Copies:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._next: Promise[dict[ShardId, LedShard]] | None = None
        self._is_asking = False

    async def wait(
        self, databases: Collection[int], wanted: int, deadline: float, is_waiting: Callable[[], bool]
    ) -> int:
        """Waits until `wanted` + 1 voters have all writes that these databases have acknowledged so far, or
        until the deadline. Returns how many voters are known to have them, less one: Redis does not count the
        master."""
        runtime, view, pause_s = self._backend.runtime, self._backend.view, FIRST_PAUSE_S
        goals: dict[tuple[ShardId, Term], int] = {}
        leaders: dict[ShardId, LedShard] = {}

        def count_in(shard: ShardId) -> int:
            # An acknowledged write is on a majority. If the number of voters is even, assume one voter fewer,
            # since a voter may have been added after the write.
            count = max(0, view.voter_count(shard) - 1) // 2
            if (led := leaders.get(shard)) and led.term >= view.term_of(shard):
                matches = dict(led.matches)
                goal = goals.setdefault((shard, led.term), max(led.applied, *matches.values()))
                count = max(count, sum(matches.get(voter, -1) >= goal for voter in led.voters) - 1)
            return count

        count = min(map(count_in, self._shards_of(databases)))
        while count < wanted and runtime.now() < deadline and is_waiting():
            leaders = await self._ask(deadline)
            count = max(count, min(map(count_in, self._shards_of(databases))))
            if count < wanted and runtime.now() < deadline:
                await sleep(runtime, min(pause_s, deadline - runtime.now()))
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        return count

    def _shards_of(self, databases: Collection[int]) -> Collection[ShardId]:
        router = self._backend.router
        if NATIVE_DB in databases:
            return router.shard_map.shards
        return sorted({router.shard_of(prefix_of(each)) for each in databases})

    async def _ask(self, deadline: float) -> dict[ShardId, LedShard]:
        """Returns the leaders' reports from the next poll of the leaders, which all waiting clients share. A
        poll that is under way is not used, since it may have begun before the client's write. Returns an
        empty dict at the deadline."""
        runtime, found = self._backend.runtime, Promise[dict[ShardId, LedShard]]()
        self._next = self._next or Promise()
        self._next.on_done(lambda answered: found.resolve(answered.result()))
        wait_s = min(deadline - runtime.now(), self._backend.config.timeouts.request_s)
        timer = runtime.call_later(wait_s, found.resolve, {})
        if not self._is_asking:
            detach(self._ask_in_rounds())
        await found
        timer.cancel()
        return found.result()

    async def _ask_in_rounds(self) -> None:
        self._is_asking = True
        while answered := self._next:
            self._next = None
            answered.resolve(await self._backend.view.led_shards())
        self._is_asking = False
