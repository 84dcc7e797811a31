"""Makes old versions give way before a filling disk refuses writes.

A node whose history takes too much of its disk tells all nodes how many bytes of history it has room for in
each shard. A leader lowers its shard's bound to what a majority of the voters has room for, and lifts it when
a majority no longer asks. `overdue.py` deletes the history, and `manual_compaction.py` returns its space.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection
from typing import Final, NamedTuple

from kvstore import levels
from kvstore.base.runtime.protocols import Lane
from kvstore.core.raft.quorum import majority
from kvstore.core.wire.peer import HistoryAllowance
from kvstore.errors import Fatal
from kvstore.node.disk.maintenance import MIB
from kvstore.node.disk.tasks import MaintenanceTask
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.store import commands
from kvstore.store.kv.ops import LowerHistoryBound
from kvstore.types import NodeId, node_of

log = logging.getLogger(__name__)

ALLOWANCE_S: Final = 5.0
"""An allowance is forgotten if it has not been repeated for this long."""
COUNTED_TABLET_BYTES: Final = MIB
"""A shard begins to count its history, which costs a record per entry, once its tablet has this size."""
KEPT_SHARE: Final = 16
"""A node may always keep `free_bytes_min` divided by this of history. Dropping so little would not help."""


class Size(NamedTuple):
    """The size of a replica's history."""

    written_bytes: int
    disk_bytes: int
    """An estimate. It is less than `written_bytes` if the tablet is compressed."""


def room_for_history(history_bytes: int, free_bytes: int, free_bytes_min: int) -> int | None:
    """Return how many bytes of its disk a node's history may take. None if the disk would be full without it.

    History leaves another `free_bytes_min` free, in which dropped history waits for the next rewrite. On a
    disk that has less than twice as much to spare, it leaves half."""
    spare_bytes = history_bytes + free_bytes - free_bytes_min
    if spare_bytes <= 0:
        return None
    return max(spare_bytes - free_bytes_min, spare_bytes // 2, free_bytes_min // KEPT_SHARE)


def fair_bound(sizes: Collection[int], room_bytes: int) -> int:
    """Return the bound with which histories of these sizes add up to `room_bytes`. Only the largest lose."""
    bound = room_bytes
    for index, size in enumerate(sorted(sizes)):
        bound = room_bytes // (len(sizes) - index)
        if size >= bound:
            break
        room_bytes -= size
    return max(1, bound)


class HistoryRoom:
    def __init__(self, host: Host, router: Router, free_bytes_min: int, *, is_on: bool) -> None:
        self._host = host
        self._router = router
        self._free_bytes_min = free_bytes_min
        self._is_on = is_on
        self._task = MaintenanceTask(host, self._next_op)
        self._allowances: dict[NodeId, tuple[int, float]] = {}
        """The bytes that each node has room for in a shard, and when it said so."""
        self._own_bytes: int | None = None
        self._pass_count = 0
        self.is_lowered = False
        """Whether a replica on this node had a lowered bound at the last measurement."""
        self.lowered_count = 0
        """How often this node's replicas have begun to drop history early."""
        host.register({HistoryAllowance: self._on_allowance})

    def on_measured(self, free_bytes: int, pass_count: int) -> None:
        """Called about once a second. `pass_count` is that of `ManualCompaction`."""
        host = self._host
        if not host.features.has(levels.YIELDING_HISTORY):
            return
        self._own_bytes = self._own_allowance(free_bytes, pass_count) if self._is_on else None
        self._pass_count = pass_count
        if self._own_bytes is not None:
            for node in host.peers:
                host.post(node, Lane.CONTROL, HistoryAllowance(self._own_bytes))
            self._on_allowance(host.me, HistoryAllowance(self._own_bytes))
        since = host.runtime.now() - ALLOWANCE_S
        self._allowances = {node: each for node, each in self._allowances.items() if each[1] > since}
        self._task.start()
        self._report(free_bytes)

    def sizes(self) -> list[Size]:
        """The history of each replica on this node."""
        return [self._size_of(replica) for replica in list(self._host.replicas.values())]

    def _size_of(self, replica: Replica) -> Size:
        try:
            written_bytes = 0 if replica.health.has_failed_read else replica.machine.history_bytes()
        except Fatal as error:
            replica.read_failed(error)
            self._host.mark_dirty(replica)
            return Size(0, 0)
        return Size(written_bytes, written_bytes and min(written_bytes, replica.machine.byte_count()))

    # ---- what this node has room for -------------------------------------------------------------

    def _own_allowance(self, free_bytes: int, pass_count: int) -> int | None:
        earlier = self._own_bytes
        if earlier is None and free_bytes >= 2 * self._free_bytes_min:
            return None
        sizes = self.sizes()
        written, disk_bytes = [each.written_bytes for each in sizes], sum(each.disk_bytes for each in sizes)
        room_bytes = room_for_history(disk_bytes, free_bytes, self._free_bytes_min)
        # An allowance lasts until there is room for twice the history, so that it does not end with each
        # rewrite.
        is_needed = room_bytes is not None and room_bytes < (1 if earlier is None else 2) * disk_bytes
        bound = None
        if room_bytes is not None and is_needed:
            bound = fair_bound(written, room_bytes * sum(written) // disk_bytes)
        if earlier is None or pass_count != self._pass_count or free_bytes >= 2 * self._free_bytes_min:
            return bound
        # Until the next rewrite, dropped history still takes its space, and would pass for live data.
        return earlier

    # ---- what the shards keep --------------------------------------------------------------------

    def _on_allowance(self, node: NodeId, allowance: HistoryAllowance) -> None:
        self._allowances[node] = allowance.bytes_max, self._host.runtime.now()

    def _next_op(self, replica: Replica) -> commands.Op | None:
        machine = replica.machine
        if machine.applied_term != replica.led_term or replica.knows_of_damage:
            return None
        if not machine.counts_history:
            return LowerHistoryBound(0) if machine.byte_count() >= COUNTED_TABLET_BYTES else None
        wanted = self._majority_bytes(replica) if self._is_on else 0
        if wanted and machine.history_bytes() < wanted // 2:
            wanted = 0  # This spares the quiet shards an entry for each new allowance.
        return None if wanted == machine.lowered_history_bytes_max else LowerHistoryBound(wanted)

    def _majority_bytes(self, replica: Replica) -> int:
        """The most history for which a majority of the voters is connected and has room. 0 means any."""
        nodes = [node_of(voter) for voter in replica.core.configuration.voters]
        rooms = [
            self._allowances.get(node, (math.inf,))[0] for node in nodes if self._router.is_connected(node)
        ]
        least = min(sorted(rooms, reverse=True)[: majority(len(nodes))], default=math.inf)
        return 0 if least == math.inf else int(least)

    def _report(self, free_bytes: int) -> None:
        was_lowered = self.is_lowered
        self.is_lowered = any(each.machine.lowered_history_bytes_max for each in self._host.replicas.values())
        if self.is_lowered and not was_lowered:
            self.lowered_count += 1
            log.warning(
                "disks are short of space (this one has %d MiB free): old versions are dropped early, and"
                " watches that fall behind get `compacted` (history.yields)",
                free_bytes // MIB,
            )
        elif was_lowered and not self.is_lowered:
            log.info("old versions are no longer dropped early")
