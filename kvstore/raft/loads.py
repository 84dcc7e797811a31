"""Gets evicted entries back from the disk, without waiting for them.

A *reader* is a member that the entries are for: a peer that they are sent to, or this replica, which applies
them. A read of evicted entries returns none at first, and the next `Ready` asks the host for them. The host
hands some to `Core.load`, and they are kept until their reader has had them.
"""

from kvstore.raft.log import RaftLog, entry_bytes
from kvstore.raft.messages import Entry
from kvstore.types import LogIndex, ReplicaId


class Loads:
    __slots__ = ("_loaded", "asked", "wanted")

    def __init__(self) -> None:
        self._loaded: dict[ReplicaId, tuple[Entry, ...]] = {}
        self.asked: dict[ReplicaId, LogIndex] = {}
        """For each reader that waits for the disk, the first entry that it needs."""
        self.wanted: list[tuple[ReplicaId, LogIndex]] = []
        """The requests that no `Ready` has carried yet."""

    def read(
        self, log: RaftLog, reader: ReplicaId, after: int, upto: int, bytes_max: int
    ) -> tuple[tuple[Entry, ...], int]:
        """Like `RaftLog.read`, but returns no entries if they must be loaded first."""
        if after >= log.evicted_index:
            return log.read(after, upto, bytes_max)
        loaded = self._loaded.pop(reader, ())
        if not (loaded and loaded[0].index <= after + 1 <= loaded[-1].index):
            if self.asked.get(reader) != after + 1:
                self.asked[reader] = first = LogIndex(after + 1)
                self.wanted.append((reader, first))
            return (), 0
        low = high = after + 1 - loaded[0].index
        bytes_sum = 0
        for entry in loaded[low : low + upto - after]:
            if high > low and bytes_sum + entry_bytes(entry) > bytes_max:
                break
            high, bytes_sum = high + 1, bytes_sum + entry_bytes(entry)
        if high < len(loaded):
            self._loaded[reader] = loaded[high:]
        return loaded[low:high], bytes_sum

    def load(self, reader: ReplicaId, entries: tuple[Entry, ...]) -> None:
        self.asked.pop(reader, None)
        self._loaded[reader] = entries

    def drop_through(self, index: LogIndex) -> None:
        """Free the compacted entries that were loaded for a reader that did not come back for them."""
        self._loaded = {reader: run for reader, run in self._loaded.items() if run and run[-1].index > index}
