"""Releases the memory and disk space that a burst of writes has used, once the node is quiet again.

The caches and the in-memory log are bounded, but they stay full of data that may be dead, such as the rate
limit counters of a million one-time callers. Steady load, high or low, never triggers a trim.

Under a light load the caches and the log would grow for hours before they reach their bounds, which looks
like a leak. So while all peers are reachable, they also drop what has not been needed for `age_s`.
"""

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from kvstore.node.disk.maintenance import MIB, Maintenance
from kvstore.node.replication.host import Host
from kvstore.store.engine.head_cache import HeadCacheBudget
from kvstore.store.engine.interface import Engines
from kvstore.types import LogIndex, NodeId, ShardId
from kvstore.wal import Wal


class TrimSettings(msgspec.Struct, frozen=True):
    interval_s: float = 10.0
    burst_records_min: int = 30_000
    """Writing this many records in one interval counts as a burst. Records are counted instead of log bytes,
    because one small log entry can expire many keys."""
    quiet_records_max: int = 1_500
    memory_log_bytes_max: int = MIB
    """Bytes of log that stay in memory after a trim, summed over all shards."""
    age_s: float = 300.0
    """A log entry, or an unused cached key, stays in memory for between one and two times this long."""


class Trim:
    """Takes one trimming step in each quiet interval after a burst. `reached` returns the reachable peers."""

    def __init__(
        self,
        host: Host,
        maintenance: Maintenance,
        wal: Wal,
        engines: Engines,
        heads: HeadCacheBudget,
        reached: Callable[[], Collection[NodeId]],
        release_memory: Callable[[], None],
    ) -> None:
        self._host = host
        self._maintenance = maintenance
        self._wal = wal
        self._engines = engines
        self._heads = heads
        self._reached = reached
        self._steps = (self._flush, self._drop, self._release)
        self._next: int | None = None
        """The index of the next step, or None if there has been no burst since the last trim."""
        self._record_count = 0
        self._old_entries: dict[ShardId, LogIndex] = {}
        """The applied index of each replica at `_marked_at`."""
        self._marked_at = host.runtime.now()
        self.settings = TrimSettings()
        self.release_memory = release_memory
        """A function that returns freed memory to the operating system. It runs in a thread."""

    def start(self) -> None:
        self._host.runtime.call_later(self.settings.interval_s, self._round)

    def _round(self) -> None:
        if self._host.is_stopped:
            return
        count = sum(replica.machine.written_count for replica in self._host.replicas.values())
        written, self._record_count = count - self._record_count, count
        if self._next is None:
            if written >= self.settings.burst_records_min:
                self._next = 0
        elif self._is_quiet(written):
            self._steps[self._next]()
            self._next = self._next + 1 if self._next + 1 < len(self._steps) else None
        else:
            self._next = 0
        self._age()
        self.start()

    def _age(self) -> None:
        now, replicas = self._host.runtime.now(), self._host.replicas
        if not self._reaches_all():
            self._marked_at = now
        elif now - self._marked_at >= self.settings.age_s:
            for shard, replica in replicas.items():
                self._maintenance.cut(replica, through=self._old_entries.get(shard, LogIndex(0)))
            self._old_entries = {shard: replica.machine.applied for shard, replica in replicas.items()}
            self._marked_at = now
            self._heads.age()
            self._trim_read_cache()

    def _trim_read_cache(self) -> None:
        self._engines.trim_cache(
            sum(replica.machine.byte_count() for replica in self._host.replicas.values())
        )

    def _reaches_all(self) -> bool:
        return {*self._host.peers} <= {*self._reached()}

    def _is_quiet(self, written: int) -> bool:
        """Whether few records were written and all peers are reachable. A trim drops log entries, so an
        unreachable peer would need snapshots to catch up. `written` can be negative if a replica was removed
        or replaced."""
        return 0 <= written <= self.settings.quiet_records_max and self._reaches_all()

    def _flush(self) -> None:
        for replica in self._host.replicas.values():
            if replica.disk.unflushed_bytes:
                self._maintenance.flush(replica)

    def _drop(self) -> None:
        """Drop in-memory entries and cached keys. `Maintenance` later reclaims the entries' log segments."""
        for replica in self._host.replicas.values():
            self._maintenance.cut(replica, self.settings.memory_log_bytes_max)
            replica.machine.clear_caches()

    def _release(self) -> None:
        host = self._host
        self._trim_read_cache()
        if self._wal.has_spare:  # Writes wait behind every job in the log's thread.
            host.log.run(self._wal.drop_spare, self._done)
        host.runtime.in_thread(self.release_memory, self._done, thread="files")

    def _done(self, _result: Any, error: BaseException | None) -> None:
        if error is not None:
            self._host.fail(error)
