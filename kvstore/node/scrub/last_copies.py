"""When the replication factor is lowered, delays the removal of a replica until those that stay have been
scrubbed.

With fewer than three voters, a damaged replica cannot be rebuilt. Without the scrub, the shard might give up
its only intact replica.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.base.runtime.promises import sleep
from kvstore.base.runtime.turns import detach
from kvstore.node.replication.host import Host
from kvstore.node.scrub.exchange import POLL_S, ScrubExchange
from kvstore.types import ReplicaId, ShardId

RESULT_S: Final = 3.0
"""How long the result of a scrub is used."""


class LastCopies:
    def __init__(self, host: Host, scrubs: ScrubExchange) -> None:
        self._host = host
        self._scrubs = scrubs
        self._checks: dict[tuple[ShardId, tuple[ReplicaId, ...]], bool] = {}

    def are_intact(self, shard: ShardId, staying: Sequence[ReplicaId]) -> bool:
        """Whether a scrub has just found these replicas intact. If there is no recent result, this starts a
        scrub and returns False, so ask again later."""
        if not self._host.features.may_ask_scrubs:
            return True
        key = shard, tuple(staying)
        if key not in self._checks:
            self._checks[key] = False
            detach(self._check(*key))
        return self._checks[key]

    async def _check(self, shard: ShardId, staying: tuple[ReplicaId, ...]) -> None:
        self._checks[shard, staying] = await self._scrub(shard, staying)
        await sleep(self._host.runtime, RESULT_S)
        del self._checks[shard, staying]

    async def _scrub(self, shard: ShardId, staying: Sequence[ReplicaId]) -> bool:
        run = self._host.runtime.rng.getrandbits(53)
        while not self._host.is_stopped:
            replies = (await self._scrubs.ask(shard, staying, run)).values()
            if any(reply.has_failed for reply in replies):
                break
            if all(reply.digest is not None for reply in replies):
                return True
            await sleep(self._host.runtime, POLL_S)
        return False
