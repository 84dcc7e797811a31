"""Opens what is left of a damaged replica on a stopped node, for an export. Changes none of its files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvstore.core.raft.messages import NORMAL, Entry
from kvstore.core.wal import RecoveredReplica
from kvstore.errors import DiskFailed, Fatal
from kvstore.node.disk.tablets import check_fit
from kvstore.store import commands, ops
from kvstore.store.engine.interface import Engine
from kvstore.store.engine.overlay import Overlay
from kvstore.store.machine import Machine

NAMED_MAX: Final = 20


def with_log(
    stored: Engine, replica: RecoveredReplica | None, warn: Callable[[str], None]
) -> tuple[Engine, int]:
    """Returns the tablet with as much of its log applied as the damage allows, and the shard's clock.
    `warn` is told why the result may lack acknowledged writes.

    Raises: DiskFailed."""
    engine, applied = Overlay(stored), 0
    entries = [] if replica is None else replica.entries
    clock_ms = max((commands.clock_of(each.payload) for each in entries if each.kind == NORMAL), default=0)
    try:
        machine = Machine(engine)
        applied, clock_ms = machine.applied, max(clock_ms, machine.clock_ms)
        if replica is not None and replica.damage is None:
            check_fit(applied, replica)
        for entry in entries:
            if entry.index > applied:
                machine.apply([entry], wants_results=False)
                applied = entry.index
    except DiskFailed:
        raise
    except Fatal as error:
        warn(f"the log cannot be applied, so keys may be missing or outdated: {error}")
        if keys := sorted({*_written_keys([each for each in entries if each.index > applied])}):
            names = ", ".join(repr(key)[1:] for key in keys[:NAMED_MAX])
            warn(f"the rest of the log writes at least {len(keys)} keys, such as {names}")
    return engine, clock_ms


def _written_keys(entries: Sequence[Entry]) -> Iterator[bytes]:
    for entry in entries:
        if entry.kind == NORMAL:
            for _identity, *packed in msgspec.msgpack.decode(entry.payload)[1:]:
                for op in packed:
                    yield from ops.unpack(op).lock_sets()[1]
