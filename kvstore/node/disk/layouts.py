"""Updates how the shards that this node leads store their data. It makes them adopt the setting
`history.bytes`, move large values into separate records, and build an index of their keys.

All three need feature level 4, which a cluster may reach at any time, so leaders keep checking. The same
check upgrades tablets of earlier releases, and indexes the children of a split, which inherit no key index.
"""

from __future__ import annotations

import logging
from enum import Enum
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
from kvstore.types import META_SHARD, ShardId

log = logging.getLogger(__name__)

INDEXED_KEYS_MIN: Final = 512
"""A shard gets a key index only if it has at least this many keys. Fewer keys are counted quickly enough by
reading them."""
INDEX_STEP_KEYS: Final = 8192
REST_S: Final = 0.02
"""The pause after each op of a conversion, which leaves time for other writes."""
RETRY_S: Final = 1.0
WRITE_S: Final = 5.0


class Conversion(Enum):
    """The state of a shard that has large values to separate, or keys to index."""

    RUNNING = "running"
    PAUSED = "paused"


class Layouts:
    def __init__(self, host: Host, history_bytes: int, free_bytes_min: int) -> None:
        self._host = host
        self._history_bytes = history_bytes
        self._free_bytes_min = free_bytes_min
        self._is_busy = False
        self.conversions: dict[ShardId, Conversion] = {}
        """The unfinished conversions of the shards that this node leads."""

    def sweep(self) -> None:
        """Called on each tick."""
        if self._host.features.level < SeparateValues.SPEC.level:
            return
        replicas = self._host.replicas
        self.conversions = {shard: state for shard, state in self.conversions.items() if shard in replicas}
        if not self._is_busy and any(map(self._next_op, replicas.values())):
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
            self.conversions.pop(replica.shard, None)
            return None
        if machine.history_bytes_max != self._history_bytes:
            return BoundHistory(self._history_bytes)
        try:
            op, state = self._next_step(replica)
        except Fatal as error:
            replica.read_failed(error)
            host.mark_dirty(replica)
            return None
        if state is not self.conversions.get(replica.shard):
            self._report(replica.shard, state)
        return op

    def _next_step(self, replica: Replica) -> tuple[commands.Op | None, Conversion | None]:
        """Returns the next op of the shard's conversion, if any, and the conversion's state. The state is
        None once the conversion is done."""
        machine, guard, is_full = replica.machine, self._host.disk_guard, bool(self._host.full_nodes)
        # A large value that is moved to its own record is on disk twice until the tablet's files are
        # rewritten. So move values only while all disks have room.
        has_room = not is_full and (guard is None or guard.has_room_to_copy(self._free_bytes_min))
        # `needs_separation` may read a page of keys. Skip it while the conversion stays paused for lack of
        # room, or that read would repeat on every tick.
        stays_paused = not has_room and self.conversions.get(replica.shard) is Conversion.PAUSED
        needs_separation = stays_paused or machine.needs_separation()
        needs_index = not (machine.has_key_index or machine.key_count < INDEXED_KEYS_MIN or machine.is_closed)
        if needs_separation and has_room:
            return SeparateValues(), Conversion.RUNNING
        if needs_index and not is_full:
            return IndexKeys(INDEX_STEP_KEYS), Conversion.RUNNING
        return None, Conversion.PAUSED if needs_separation or needs_index else None

    def _report(self, shard: ShardId, state: Conversion | None) -> None:
        if state is None:
            del self.conversions[shard]
            log.info("shard=%d layout conversion is done", shard)
            return
        self.conversions[shard] = state
        if state is Conversion.PAUSED:
            log.warning("shard=%d layout conversion is paused: a node is short of disk space", shard)
        else:
            log.info("shard=%d layout conversion is running: separating large values, indexing keys", shard)

    async def _propose(self, replica: Replica, op: commands.Op) -> bool:
        promise: Promise[Answer] = Promise()
        command, deadline = commands.encode(None, [op]), self._host.runtime.now() + WRITE_S
        self._host.propose(replica, pinned_call(replica.shard, command, deadline, promise.settle))
        try:
            await promise
        except KvError:
            return False
        return True
