"""Has the shards that this node leads adopt `history.bytes`, separate large values, and index their keys.

All three need feature level 4, which a cluster may reach at any time, so leaders keep checking. The same
check upgrades tablets of earlier releases, and indexes the children of a split, which inherit no key index.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import detach
from kvstore.errors import Fatal, KvError
from kvstore.node.replication.calls import Answer, pinned_call
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.store.key_index.ops import IndexKeys
from kvstore.store.kv.ops import BoundHistory, SeparateValues
from kvstore.types import META_SHARD

INDEXED_KEYS_MIN: Final = 512
"""A shard gets a key index only from this many keys on. Fewer are counted quickly enough by reading them."""
INDEX_STEP_KEYS: Final = 8192
REST_S: Final = 0.02
"""The pause after each op, in which other writes have the node to themselves."""
RETRY_S: Final = 1.0
WRITE_S: Final = 5.0


class Layouts:
    def __init__(self, host: Host, history_bytes: int, free_bytes_min: int) -> None:
        self._host = host
        self._history_bytes = history_bytes
        self._free_bytes_min = free_bytes_min
        self._is_busy = False

    def sweep(self) -> None:
        """Called on each tick."""
        if self._is_busy or self._host.features.level < SeparateValues.SPEC.level:
            return
        if any(map(self._next_op, self._host.replicas.values())):
            self._is_busy = True
            detach(self._propose_in_turns())

    async def _propose_in_turns(self) -> None:
        host, has_more = self._host, True
        while has_more:
            has_more = False
            for replica in list(host.replicas.values()):
                if host.replicas.get(replica.shard) is replica and (op := self._next_op(replica)):
                    has_more = True
                    await sleep(host.runtime, REST_S if await self._propose(replica, op) else RETRY_S)
        self._is_busy = False

    def _next_op(self, replica: Replica) -> commands.Op | None:
        host, machine = self._host, replica.machine
        if replica.led_term is None or replica.shard == META_SHARD or host.is_stopped or machine.seal:
            return None
        if machine.history_bytes_max != self._history_bytes:
            return BoundHistory(self._history_bytes)
        if host.full_nodes:
            return None
        # A moved value takes its space twice until the next rewrite, which must not fill a disk.
        has_room = host.disk_guard is None or host.disk_guard.has_room_to_copy(self._free_bytes_min)
        try:
            if has_room and machine.needs_separation():
                return SeparateValues()
        except Fatal as error:
            replica.read_failed(error)
            host.mark_dirty(replica)
            return None
        if machine.has_key_index or machine.key_count < INDEXED_KEYS_MIN or machine.is_closed:
            return None
        return IndexKeys(INDEX_STEP_KEYS)

    async def _propose(self, replica: Replica, op: commands.Op) -> bool:
        promise: Promise[Answer] = Promise()
        command, deadline = commands.encode(None, [op]), self._host.runtime.now() + WRITE_S
        self._host.propose(replica, pinned_call(replica.shard, command, deadline, promise.settle))
        try:
            await promise
        except KvError:
            return False
        return True
