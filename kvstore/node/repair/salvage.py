"""Reads what is left of a damaged replica on a stopped node, for an export. Changes none of its files."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from kvstore.errors import DiskFailed, Fatal
from kvstore.node.disk.tablets import check_fit
from kvstore.raft.messages import NORMAL, Entry
from kvstore.store import commands, ops
from kvstore.store.engine import walks
from kvstore.store.engine.interface import Engine
from kvstore.store.engine.overlay import Overlay
from kvstore.store.machine import Machine
from kvstore.wal import RecoveredReplica


class SalvageEngine:
    """An `Engine` for reading, in which the records of damaged blocks are absent."""

    def __init__(self, stored: Engine) -> None:
        self._stored = stored
        self.lost: list[tuple[bytes, bytes]] = []
        """The start and the end of each key range that a read has skipped because it is damaged."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stored, name)

    def get(self, key: bytes) -> bytes | None:
        with suppress(Fatal):
            return self._stored.get(key)
        self.lost.append((key, key + b"\x00"))
        return None

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False, **_: Any) -> Iterator[walks.Pair]:
        if reverse:
            return self._stored.scan(start, end, reverse=True)
        return walks.readable(self._stored, start, end, lambda *bounds: self.lost.append(bounds))


def with_log(
    salvaged: SalvageEngine, replica: RecoveredReplica | None, warn: Callable[[str], None]
) -> tuple[Engine, int]:
    """Returns the tablet with its log applied, and the shard's clock. `warn` is told which of the log's
    writes may be missing, or may have had another result.

    Raises: DiskFailed."""
    engine, exact_until = Overlay(salvaged), 0
    entries = [] if replica is None else replica.entries
    clock_ms = max((commands.clock_of(each.payload) for each in entries if each.kind == NORMAL), default=0)
    try:
        machine = Machine(engine)
        exact_until, clock_ms = machine.applied, max(clock_ms, machine.clock_ms)
        if machine.is_empty and salvaged.lost:
            raise Fatal("the tablet's position and clock are lost, so times to live may be too long")
        if replica is not None and replica.damage is None:
            check_fit(machine.applied, replica)
        for entry in entries:
            if entry.index > machine.applied:
                machine.apply([entry], wants_results=False)
                exact_until = exact_until if salvaged.lost else entry.index
    except DiskFailed:
        raise
    except Fatal as error:
        warn(f"the log cannot be applied, so keys may be missing or outdated: {error}")
    else:
        if exact_until < machine.applied:
            warn("the log needs lost records: its increments and conditional writes may come out wrong")
    for key in sorted({*_written_keys([each for each in entries if each.index > exact_until])}):
        warn(f"doubtful: {repr(key)[1:]}")
    salvaged.lost.clear()
    return engine, clock_ms


def _written_keys(entries: Sequence[Entry]) -> Iterator[bytes]:
    for entry in entries:
        if entry.kind == NORMAL:
            for _identity, *packed in msgspec.msgpack.decode(entry.payload)[1:]:
                for op in packed:
                    yield from ops.unpack(op).lock_sets()[1]
