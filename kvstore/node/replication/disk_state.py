"""What one replica has not flushed to its disk yet, and the I/O errors that hinder it for now.

These errors may pass, so they say nothing about the tablet's health (`health.py`).
"""

import logging

from kvstore.types import ReplicaId, ShardId

log = logging.getLogger(__name__)


class DiskState:
    __slots__ = ("_hindered", "_me", "_shard", "is_out_of_space", "unflushed_bytes")

    def __init__(self, shard: ShardId, me: ReplicaId) -> None:
        self._shard = shard
        self._me = me
        self.unflushed_bytes = 0
        """The size of the entries that were applied since the last flush began."""
        self.is_out_of_space = False
        """The last write found the disk full."""
        self._hindered: set[str] = set()
        """What has failed, and was logged, since entries were last applied."""

    def on_applied(self, byte_count: int) -> None:
        """Entries of this size have been written to the tablet, so the disk works."""
        self._hindered.clear()
        self.is_out_of_space = False
        self.unflushed_bytes += byte_count

    def begin_flush(self) -> int:
        """Returns the bytes of entries that the flush covers. They no longer count as unflushed."""
        byte_count, self.unflushed_bytes = self.unflushed_bytes, 0
        return byte_count

    def flush_failed(self, byte_count: int, error: Exception) -> None:
        self.hindered("cannot flush", error, is_write=True)
        self.unflushed_bytes += byte_count

    def hindered(self, from_what: str, error: Exception, *, is_write: bool = False) -> None:
        """Log an I/O problem of the replica's database once, although the operation is retried many times."""
        if from_what not in self._hindered:
            self._hindered.add(from_what)
            self.is_out_of_space |= is_write
            log.error("shard=%d replica=%s %s for now: %s", self._shard, self._me, from_what, error)
