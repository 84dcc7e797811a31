"""Exports the keys of a tablet (the database of one replica) in the format of `kvctl export`. The tablet may
be damaged, but no node may have it open."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure
from kvstore.cli.keys import item_lines
from kvstore.cli.stopped_node import engines_of
from kvstore.client.item import Item
from kvstore.errors import Corrupt
from kvstore.files import OsFiles
from kvstore.node.disk.tablets import needs_tablet
from kvstore.node.repair.salvage import SalvageEngine, with_log
from kvstore.reserved import ELECTIONS, ETCD, ETCD_KEYS, LOCKS, QUEUES, REDIS, REDIS_KEYS, belongs_to_queue
from kvstore.store import MemoryEngines
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.kv import ops
from kvstore.wal import RecoveredReplica


def export(path: Path, prefix: bytes, replica: RecoveredReplica | None = None, *, has_log: bool) -> None:
    """Writes the tablet's readable keys to stdout. With `has_log`, the log of `replica` is applied first;
    a `replica` of None then means that the log is lost.

    Raises: Failure after the last readable key, if anything is missing; Fatal, DiskFull, OSError."""
    problems: list[str] = []

    def warn(problem: str) -> None:
        problems.append(problem)
        output.warn(problem)

    first = keys.HEAD + prefix
    stem = first.rstrip(b"\xff")
    end, count, stored_count = stem[:-1] + bytes([stem[-1] + 1]), 0, 0
    if has_log and (replica is None or replica.damage is not None):
        warn("the replica's log is damaged or lost, so the last writes may be missing")
    with (
        TemporaryDirectory() as scratch,
        closing(_open(path, replica, scratch, warn)) as stored,
    ):
        salvaged = SalvageEngine(stored)
        engine, clock_ms = with_log(salvaged, replica, warn)
        for record_key, record in engine.scan(first, end):
            key = record_key[1:]
            if (key.startswith((ETCD_KEYS, *REDIS_KEYS)) or belongs_to_queue(key)) and not prefix.startswith(
                (ETCD, REDIS, QUEUES)
            ):
                stored_count += 1
            elif not key.startswith((LOCKS, ELECTIONS)):
                try:
                    item = ops.Item(*records.item(record, engine))
                except Corrupt:
                    warn(f"lost: the value of {repr(key)[1:]}")
                    continue
                output.line(_fields(key, item, clock_ms))
                count += 1
    for start, stop in salvaged.lost:
        if start.startswith(keys.VALUE):
            continue
        after = "from the first" if start == first else f"after {repr(start[1:-1])[1:]}"
        warn(f"lost: the keys {after} {'to the last' if stop == end else f'and before {repr(stop[1:])[1:]}'}")
    if stored_count and has_log:
        output.warn(
            f"{stored_count} records of queues and of the etcd and Redis ports are left out: see --help"
        )
    if problems:
        raise Failure(
            f"{count} keys are exported, but some are lost or doubtful",
            exit_codes.CHECK_FAILED,
            "take the rest from a backup",
        )


def _open(path: Path, replica: RecoveredReplica | None, scratch: str, warn: Callable[[str], None]) -> Engine:
    if replica is not None and replica.damage is None and not needs_tablet(replica):
        # The log has every write, so the tablet's damage does not matter.
        return MemoryEngines(OsFiles()).open(scratch)
    if not path.exists():
        warn(f"{path} is gone, and the log does not have all its writes")
        return MemoryEngines(OsFiles()).open(scratch)
    return engines_of(OsFiles(), [path]).open_damaged(str(path), scratch, warn)


def _fields(key: bytes, found: ops.Item, clock_ms: int) -> dict[str, Any]:
    """Returns a key's fields for the export. The TTL of its lease is not known, because the lease may be in
    another shard."""
    item = Item(
        key=key,
        value=found.value or b"",
        revision=found.revision,
        create_revision=found.create_revision,
        version=found.version,
        lease=None if found.lease is None else found.lease.decode("utf-8", "backslashreplace"),
        ttl_s=None if found.deadline_ms is None else max(1, found.deadline_ms - clock_ms) / 1000,
        content_type=found.content_type,
    )
    return {name: each for name, each in item_lines.fields_of(item, None).items() if each is not None}
