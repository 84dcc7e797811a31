"""Writes a new tablet (the database of one replica) from a surviving replica and the rest of its log."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from typing import Final, NamedTuple

from kvstore.errors import Corrupt, DiskFull, Fatal, KvError
from kvstore.node.disk.tablets import Tablets
from kvstore.node.repair.lineage import with_ancestors
from kvstore.node.replication.replica import Replica
from kvstore.placement import ShardMap
from kvstore.raft.messages import NORMAL, Entry, SnapshotMeta
from kvstore.store import commands
from kvstore.store.engine.interface import Engine
from kvstore.store.format.records import SealRecord
from kvstore.store.machine import Machine
from kvstore.store.splits.copier import Copier
from kvstore.store.txn.ops import Decide
from kvstore.types import Incarnation, LogIndex, ShardId
from kvstore.wal import Key, Wal

ENTRIES_AT_ONCE: Final = 500


class LogTail(NamedTuple):
    """The end of a replica's log when copying began: the entries `evicted`, which are only on disk, and then
    `entries`."""

    key: Key
    evicted: range
    entries: Sequence[Entry]

    @property
    def first_index(self) -> int | None:
        return self.evicted[0] if self.evicted else self.entries[0].index if self.entries else None


def tail_of(replica: Replica, after: int | None = None) -> LogTail:
    """Return the entries after an index; by default those that are not applied."""
    log = replica.core.log
    after = replica.machine.applied if after is None else after
    in_memory = log.between(max(after, log.evicted_index), log.last_index)
    return LogTail(replica.key, range(after + 1, log.evicted_index + 1), in_memory)


def error_text(error: BaseException | None) -> str:
    """Describes the error of a thread, or returns "" if there is none. An unexpected error is a bug, and is
    raised."""
    if error is None:
        return ""
    if not isinstance(error, KvError | DiskFull | Fatal | OSError):
        raise error
    return str(error) or type(error).__name__


class TabletWriter:
    """Writes new tablets. Its methods block, leave the tablet closed and flushed, and raise DiskFull, Fatal
    or OSError. The machines of `make_machine` must share no state with other tablets."""

    def __init__(
        self, tablets: Tablets, wal: Wal, shard_map: ShardMap, make_machine: Callable[[Engine], Machine]
    ) -> None:
        self._tablets = tablets
        self._wal = wal
        self._shard_map = shard_map
        self._make_machine = make_machine

    def write_out(self, machine: Machine, tail: LogTail, path: str) -> SnapshotMeta:
        """Creates a tablet at `path` from a checkpoint of `machine` and the entries that it lacks."""
        machine.checkpoint(path)
        return self.catch_up(path, tail)

    def catch_up(self, path: str, tail: LogTail) -> SnapshotMeta:
        """Applies the entries that the tablet lacks."""
        with closing(self._open(path)) as tablet:
            for entries in self.read(tail, tablet.applied):
                if not entries:
                    raise Corrupt(f"the log's entries after {tablet.applied} cannot be read")
                for first in range(0, len(entries), ENTRIES_AT_ONCE):
                    tablet.apply(entries[first : first + ENTRIES_AT_ONCE], wants_results=False)
            tablet.flush()()
            return tablet.snapshot_meta()

    def read(self, tail: LogTail, after: int = 0) -> Iterator[Sequence[Entry]]:
        """Yields the entries after an index, a few at a time. An empty sequence stands for lost ones."""
        first, last = max(after + 1, tail.evicted.start), tail.evicted.stop - 1
        while first <= last:
            found = self._wal.read({tail.key: (first, last)})[tail.key]
            yield found.entries
            first = (found.entries[-1].index if found.entries else found.lost_through) + 1
        if in_memory := [entry for entry in tail.entries if entry.index > after]:
            yield in_memory

    def write_part(self, ancestor: Replica, tail: LogTail, shard: ShardId, path: str) -> None:
        """Creates a tablet of `shard` at `path` by splitting a copy of its ancestor, as often as needed."""
        line = [*with_ancestors(self._shard_map, shard)]
        with ExitStack() as cleanup:

            def scratch() -> str:
                # Name the scratch directory after incarnation 0, which no replica has. If a crash leaves it
                # behind, the next start then removes it.
                name = self._tablets.fresh_name(shard, Incarnation(0))
                cleanup.callback(self._tablets.discard, name)
                return self._tablets.path(name)

            source = scratch()
            self.write_out(ancestor.machine, tail, source)
            for child in reversed(line[: line.index(ancestor.shard)]):
                target = path if child == shard else scratch()
                self._split(source, child, target, scratch())
                source = target

    def _split(self, source: str, child: ShardId, target: str, unused: str) -> None:
        shard = self._shard_map.parent_of(child)
        assert shard is not None, "a child has a parent"
        paths = (target, unused) if child == self._shard_map.children_of(shard)[0] else (unused, target)
        with ExitStack() as opened:
            parent = opened.enter_context(closing(self._open(source)))
            low, high = (opened.enter_context(closing(self._tablets.open_engine(each))) for each in paths)
            if parent.seal is None:
                _abort_prepared(parent)
                parent.seal = SealRecord(parent.configuration, parent.applied_term, parent.clock_ms)
            copier = Copier(parent, self._shard_map, shard, low, high)
            while not copier.is_whole:
                copier.step()
            copier.finish()
            (low if paths[0] == target else high).flush()

    def _open(self, path: str) -> Machine:
        return self._make_machine(self._tablets.open_engine(path))


def _abort_prepared(parent: Machine) -> None:
    """Aborts the prepared transactions, because a shard cannot be split with them. Their real decisions were
    in the entries that are lost."""
    prepared = [txid for txid, each in parent.intents.pending.items() if not each.is_committed]
    payload = commands.payload(0, [commands.encode(None, [Decide(txid, False, False)]) for txid in prepared])
    entry = Entry(LogIndex(parent.applied + 1), parent.applied_term, NORMAL, payload)
    parent.apply([entry], wants_results=False)
