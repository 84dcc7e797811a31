"""Has the shards that this node leads build their key index (`store/key_index/`), once they have many keys.

That covers tablets of earlier releases, and the children of a split, which inherit no index.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import detach
from kvstore.errors import KvError
from kvstore.node.replication.calls import Answer, pinned_call
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.store.key_index.ops import IndexKeys
from kvstore.types import META_SHARD

KEYS_MIN: Final = 512
"""Fewer keys are counted quickly enough by reading them."""
STEP_KEYS: Final = 8192
REST_S: Final = 0.02
"""The pause after each step, in which other writes have the shard to themselves."""
WRITE_S: Final = 5.0


class Indexing:
    """Builds one index at a time."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._is_busy = False

    def sweep(self) -> None:
        """Called on each tick."""
        host = self._host
        if self._is_busy or host.features.level < IndexKeys.SPEC.level:
            return
        if due := [each for each in host.replicas.values() if each.led_term and self._is_due(each)]:
            self._is_busy = True
            detach(self._build(due))

    async def _build(self, replicas: list[Replica]) -> None:
        for replica in replicas:
            while self._is_due(replica):
                try:
                    await self._propose(replica)
                except KvError:
                    break
                await sleep(self._host.runtime, REST_S)
        self._is_busy = False

    def _is_due(self, replica: Replica) -> bool:
        host, machine = self._host, replica.machine
        if machine.has_key_index or machine.key_count < KEYS_MIN or replica.shard == META_SHARD:
            return False
        if machine.seal is not None or machine.is_closed or host.full_nodes or host.is_stopped:
            return False
        return replica.led_term is not None and host.replicas.get(replica.shard) is replica

    def _propose(self, replica: Replica) -> Promise[Answer]:
        promise: Promise[Answer] = Promise()
        command, deadline = commands.encode(None, [IndexKeys(STEP_KEYS)]), self._host.runtime.now() + WRITE_S
        self._host.propose(replica, pinned_call(replica.shard, command, deadline, promise.settle))
        return promise
