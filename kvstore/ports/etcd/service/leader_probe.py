"""Tells streams that the shard of etcd's key space has no leader, so that their clients try another node."""

from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import run_job
from kvstore.errors import KvError, Overloaded, Unavailable
from kvstore.ports.etcd.service.space import LEADERLESS_S, Space
from kvstore.service.backend import Backend
from kvstore.store.kv.queries import Clock

PROBE_S: Final = 0.5


def no_leader() -> Unavailable:
    return Unavailable(f"no leader has answered for {LEADERLESS_S:g} s", retry_after=1)


class LeaderProbe:
    """Probes with linearizable reads while any stream listens. Unlike a replica's Raft state, a read also
    works on a node without a replica, and detects a leader that has lost its majority."""

    def __init__(self, backend: Backend, space: Space) -> None:
        self._runtime = backend.runtime
        self._view = backend.view
        self._space = space
        self._listeners: dict[Promise[None], Callable[[KvError], None]] = {}
        self._is_probing = False

    def listen(self, on_lost: Callable[[KvError], None], until: Promise[None]) -> None:
        """Calls back once if no leader answers for `LEADERLESS_S`, unless `until` is done before."""
        self._listeners[until] = on_lost
        until.on_done(self._forget)
        if not self._is_probing:
            run_job(self._runtime, self._probe)

    def _forget(self, until: Promise[None]) -> None:
        self._listeners.pop(until, None)

    async def _probe(self) -> None:
        self._is_probing = True
        while self._listeners:
            # Check the network links too. A link that drops large packets lets this small read pass, but not
            # a watch's changes.
            if self._view.loses_data or not await self._finds_leader(self._runtime.now() + LEADERLESS_S):
                listeners, self._listeners = self._listeners, {}
                for on_lost in listeners.values():
                    on_lost(no_leader())
            await sleep(self._runtime, PROBE_S)
        self._is_probing = False

    async def _finds_leader(self, deadline: float) -> bool:
        while True:
            try:
                await self._space.read(Clock(), deadline)
            except Overloaded:
                return True
            except KvError:
                if self._runtime.now() >= deadline:
                    # The read may have timed out only because a large log entry is being applied. That is no
                    # reason to end a stream, so check directly whether the leader is reachable.
                    return await self._view.reaches_leader(self._space.shard)
                await sleep(self._runtime, min(PROBE_S, deadline - self._runtime.now()))
            else:
                return True
