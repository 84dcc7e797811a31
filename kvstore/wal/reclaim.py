"""Decides which segments can be dropped, and which records must be copied first.

A record is *live* while a replica still needs it. An *inventory* is a record that lists what the log must
contain. A tablet is the database of one replica.

The oldest segment is dropped when little in it is live. The live records (a straggler's last entries, the
newest hard state of a quiet replica) are first copied to the end of the log and synced. The inventory in the
same batch declares which segments are garbage (pitfall 14 in docs/pitfalls.md). A segment with much live data
stays until its replicas have flushed their tablets.
"""

from collections.abc import Collection
from typing import Final

import msgspec

from kvstore.errors import Corrupt
from kvstore.files import Files
from kvstore.wal.index import Index, Newest, Piece
from kvstore.wal.reading import read_block
from kvstore.wal.record import (
    ClockPairs,
    ClockRecord,
    Key,
    Quarantined,
    Record,
    Relocated,
    SnapshotInstalled,
)

LIVE_SHARE: Final = 16
"""A segment is relocated only if at most 1/LIVE_SHARE of it is live. Copying more would be wasted I/O."""

READ_BYTES_MAX: Final = 4 << 20
"""The bytes after which one `Wal.reclaim` call stops reading. An append that is queued behind the call then
waits about 20 ms."""


def stuck(index: Index, idle: Collection[Key]) -> set[Key]:
    """Return the replicas that are quarantined or in `idle`. They never flush their tablets, and so never
    release their log entries. Reclaiming old segments must not wait for them."""
    return {*idle, *(key for key, replica in index.replicas.items() if Quarantined in replica.newest)}


def is_worth_copying(index: Index, segment: int, capacity: int, uncounted: Collection[Key]) -> bool:
    """Whether little enough of the segment is live, apart from the entries of the `uncounted` replicas."""
    live_bytes = 0
    for key, replica in index.replicas.items():
        if key not in uncounted:
            live_bytes += sum([piece.entry_bytes for piece in replica.live_pieces(segment)])
    return live_bytes <= capacity // LIVE_SHARE


def lasting_records(index: Index, segment: int) -> list[Record]:
    """Return the records other than entries that must outlive this segment: all shard clocks, the marks,
    and each replica's newest `Lasting` records (such as its hard state) that are in the segment. Also drops a
    destroyed replica from the index if a newer replica of its shard already proves the destruction."""
    records: list[Record] = [] if index.marks is None else [index.marks]
    if index.clocks:
        records.append(ClockRecord(tuple(sorted(index.clocks.items()))))
    if index.clock_pairs:
        records.append(ClockPairs(tuple(sorted(index.clock_pairs.values()))))
    for key, replica in list(index.replicas.items()):
        mine = [newest for newest in replica.newest.values() if newest.segment == segment]
        if mine and replica.is_destroyed and index.is_superseded(key):
            del index.replicas[key]
            continue
        records.extend(map(_copy, mine))
    return records


def _copy(newest: Newest) -> Record:
    if isinstance(newest.record, SnapshotInstalled):
        return msgspec.structs.replace(newest.record, origin=newest.sequence)
    return newest.record


def live_entries(
    files: Files, path: str, index: Index, segment: int, budget_bytes: int
) -> tuple[list[Record], int, bool]:
    """Return copies of the segment's live entries, the rest of `budget_bytes`, and whether all were copied.

    Raises: Corrupt, if synced entries have become unreadable."""
    blocks: dict[tuple[int, int], dict[Key, list[Piece]]] = {}
    for key, replica in sorted(index.replicas.items()):
        for piece in replica.live_pieces(segment):
            blocks.setdefault(piece.block, {}).setdefault(key, []).append(piece)
    copies: list[Record] = []
    for _, wanted in sorted(blocks.items()):
        if budget_bytes <= 0:
            return copies, budget_bytes, False
        found, byte_count = read_block(files, path, wanted)
        budget_bytes -= byte_count
        for key, pieces in wanted.items():
            for piece, each in zip(pieces, found[key], strict=True):
                if len(each.entries) <= piece.last - piece.first:
                    lost = f"entries {piece.first} to {piece.last} of shard {key[0]} can't be read any more"
                    raise Corrupt(f"segment {segment} at {piece.offset}: {lost}")
                copies.append(Relocated(*key, piece.sequence, each.entries))
    return copies, budget_bytes, True
