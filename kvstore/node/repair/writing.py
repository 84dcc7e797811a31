"""Writes a new tablet (the database of one replica) from a surviving replica and the rest of its log."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from typing import Final, NamedTuple

from kvstore.core.placement import ShardMap
from kvstore.core.raft.messages import NORMAL, Entry, SnapshotMeta
from kvstore.errors import DiskFull, Fatal, KvError
from kvstore.node.disk.tablets import Tablets
from kvstore.node.repair.lineage import with_ancestors
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.store.engine.interface import Engine
from kvstore.store.format.records import SealRecord
from kvstore.store.machine import Machine
from kvstore.store.splits.copier import Copier
from kvstore.store.txn.ops import Decide
from kvstore.types import Incarnation, LogIndex, ShardId, Term

ENTRIES_AT_ONCE: Final = 500


class LogTail(NamedTuple):
    """The end of a replica's log when copying began."""

    last_index: LogIndex
    last_term: Term
    entries: tuple[Entry, ...]
    """The entries that were not applied yet."""


def tail_of(replica: Replica) -> LogTail:
    core = replica.core
    entries = core.log.between(replica.machine.applied, core.last_index)
    return LogTail(core.last_index, core.log.last_term, entries)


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
        self, tablets: Tablets, shard_map: ShardMap, make_machine: Callable[[Engine], Machine]
    ) -> None:
        self._tablets = tablets
        self._shard_map = shard_map
        self._make_machine = make_machine

    def write_out(self, machine: Machine, entries: Sequence[Entry], path: str) -> SnapshotMeta:
        """Creates a tablet at `path` from a checkpoint of `machine` and the entries that it lacks."""
        machine.checkpoint(path)
        return self.catch_up(path, entries)

    def catch_up(self, path: str, entries: Sequence[Entry]) -> SnapshotMeta:
        """Applies the entries that the tablet lacks."""
        with closing(self._open(path)) as tablet:
            missing = [entry for entry in entries if entry.index > tablet.applied]
            for first in range(0, len(missing), ENTRIES_AT_ONCE):
                tablet.apply(missing[first : first + ENTRIES_AT_ONCE], wants_results=False)
            tablet.flush()()
            return tablet.snapshot_meta()

    def write_part(self, ancestor: Replica, entries: Sequence[Entry], shard: ShardId, path: str) -> None:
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
            self.write_out(ancestor.machine, entries, source)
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
