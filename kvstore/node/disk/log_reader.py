"""Reads evicted entries from the log's files, for the replicas that must send or apply them.

The reads run in a thread of their own, so they delay neither the loop nor the log's syncs. All shards share
the files. So the shards whose entries are for the same node go through the log together, as a *convoy*: each
block is read once for all of them, and the next one when they have all asked for more. A slow node thus holds
up only its own entries.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvstore.base.runtime.protocols import Timer
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import Ready
from kvstore.types import LogIndex, NodeId, ReplicaId, node_of
from kvstore.wal import Found, Key, Wal

log = logging.getLogger(__name__)

THREAD: Final = "log-reader"
WAIT_S: Final = 1.0
"""How long a convoy waits for a shard to ask for more entries, and how long it pauses after a read error that
may be temporary."""

type Request = tuple[ReplicaId, LogIndex]
"""The replica that needs the entries, and the index of the first one."""


@dataclass(slots=True)
class Convoy:
    requests: dict[Replica, Request] = field(default_factory=dict)
    awaited: set[Replica] = field(default_factory=set)
    """The replicas that were served by the last read, and will need more."""
    timer: Timer | None = None
    is_reading: bool = False


class LogReader:
    """`flush` makes a replica's applied entries durable in its tablet."""

    def __init__(self, host: Host, wal: Wal, flush: Callable[[Replica], None]) -> None:
        self._host = host
        self._wal = wal
        self._flush = flush
        self._convoys: dict[NodeId, Convoy] = {}

    def on_wanted(self, replica: Replica, ready: Ready) -> None:
        for reader, first in ready.entries_wanted:
            convoy = self._convoys.setdefault(node_of(reader), Convoy())
            convoy.requests[replica] = reader, first
            convoy.awaited.discard(replica)
            # Other shards may ask in the same pass.
            self._host.runtime.call_soon(self._read, convoy)

    def _read(self, convoy: Convoy) -> None:
        if convoy.is_reading or convoy.awaited or self._host.is_stopped:
            return
        for replica, (reader, first) in list(convoy.requests.items()):
            if not (self._is_hosted(replica) and replica.core.first_index <= first):
                del convoy.requests[replica]
                self._hand_over(replica, reader, Found())
        if convoy.requests:
            convoy.is_reading, requests = True, dict(convoy.requests)
            wanted = {each.key: (first, each.core.log.evicted_index) for each, (_, first) in requests.items()}
            done = partial(self._on_read, convoy, requests)
            self._host.runtime.in_thread(partial(self._wal.read, wanted), done, thread=THREAD)

    def _on_read(
        self,
        convoy: Convoy,
        requests: Mapping[Replica, Request],
        results: Mapping[Key, Found] | None,
        error: BaseException | None,
    ) -> None:
        convoy.is_reading = False
        if results is None:
            assert error is not None
            if not isinstance(error, OSError):
                self._host.fail(error)
                return
            for replica in requests:
                replica.disk.hindered("cannot read its log", error)
            convoy.awaited = {*requests}
        for replica, request in requests.items():
            if results and (found := results.get(replica.key)) and convoy.requests.get(replica) == request:
                del convoy.requests[replica]
                self._hand_over(replica, request[0], found)
                if found.entries and found.entries[-1].index < replica.core.log.evicted_index:
                    convoy.awaited.add(replica)
        if convoy.timer is not None:
            convoy.timer.cancel()
        convoy.timer = self._host.runtime.call_later(WAIT_S, self._go_on, convoy) if convoy.awaited else None
        self._read(convoy)

    def _go_on(self, convoy: Convoy) -> None:
        convoy.awaited.clear()
        self._read(convoy)

    def _hand_over(self, replica: Replica, reader: ReplicaId, found: Found) -> None:
        if not self._is_hosted(replica):
            return
        if found.lost_through >= replica.core.first_index and not self._do_without(replica, found):
            return
        replica.core.load(reader, found.entries)
        self._host.mark_dirty(replica)

    def _do_without(self, replica: Replica, found: Found) -> bool:
        """Shorten the log, so that members that need the lost entries get a snapshot. If the replica has yet
        to apply them itself, halt it and return False."""
        lost = (
            f"its log entries up to {found.lost_through} cannot be read ({found.damage or 'they are gone'})"
        )
        if found.lost_through > replica.core.applied_index:
            self._host.halt(replica, lost, is_lost=True)
            return False
        if found.damage:
            log.error("shard=%d %s: members that lack them will get a snapshot", replica.shard, lost)
            self._flush(replica)
        replica.core.compact(found.lost_through)
        return True

    def _is_hosted(self, replica: Replica) -> bool:
        return self._host.replicas.get(replica.shard) is replica
