"""Measures for how long this node has known no leader of a shard. A limiter cannot do that itself, because it
does not see whether the shard had a leader between two of its checks."""

from typing import Final

from kvstore.base.runtime.promises import sleep, spawn
from kvstore.errors import OutcomeUnknown
from kvstore.service.backend import Backend
from kvstore.types import ShardId

LOOK_S: Final = 0.1
"""How often the node looks whether such a shard has a leader again."""


class LeaderlessShards:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._since: dict[ShardId, float] = {}
        """When a check first found each shard without a leader."""

    def error_of(self, shard: ShardId) -> OutcomeUnknown | None:
        """Return the error for the checks of a shard that has no leader while others have one, else None."""
        router, now = self._backend.router, self._backend.runtime.now()
        if router.hears_leader(shard) or not any(map(router.hears_leader, router.shards())):
            return None
        since = self._since.get(shard)
        if since is None:
            since = self._since[shard] = now
            spawn(self._forget_once_led(shard))
        detail = f"shard {shard} has no reachable leader"
        return OutcomeUnknown(detail, leaderless_shard=shard, leaderless_ms=int((now - since) * 1000))

    async def _forget_once_led(self, shard: ShardId) -> None:
        router = self._backend.router
        while shard in router.shards() and not router.hears_leader(shard):
            await sleep(self._backend.runtime, LOOK_S)
        del self._since[shard]
