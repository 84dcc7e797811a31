"""Reads entries back from the segments. Any thread may do that, also while the log is written.

All replicas share the segments, so a read takes one block, and serves every replica that has entries in it.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from kvstore.files import Files
from kvstore.raft.messages import Entry
from kvstore.types import LogIndex
from kvstore.wal.batch import find, nonce_of, payloads, record_of
from kvstore.wal.index import Piece
from kvstore.wal.record import ENTRIES, RELOCATED, Entries, Key, Relocated


class Found(NamedTuple):
    """The result of a read for one replica: some entries from the wanted index on, or else none."""

    entries: tuple[Entry, ...] = ()
    lost_through: LogIndex = LogIndex(0)
    """Without entries: the wanted entry cannot be read, nor can the following ones up to this index."""
    damage: str = ""
    """Where they should have been. Empty if the log has dropped them."""


def read_block(
    files: Files, path: str, wanted: Mapping[Key, Sequence[Piece]]
) -> tuple[dict[Key, list[Found]], int]:
    """Read pieces that lie in one block of the segment at `path`. Return a result for each, and the number of
    bytes read.

    Raises: OSError."""
    pieces = [piece for each in wanted.values() for piece in each]
    offset, end = min(piece.offset for piece in pieces), max(piece.end for piece in pieces)
    with closing(files.open(path)) as file:
        content = file.read_at(offset, end - offset)
    # An index may occur again after a truncation, but index and term together name one entry.
    stored: dict[Key, dict[int, dict[int, Entry]]] = {key: {} for key in wanted}
    for record in _records_of(content, wanted) if len(content) == end - offset else ():
        by_term = stored[record.shard, record.incarnation]
        for entry in record.entries:
            by_term.setdefault(entry.term, {})[entry.index] = entry
    found = {key: [_pick(piece, stored[key].get(piece.term, {})) for piece in wanted[key]] for key in wanted}
    return found, len(content)


def _records_of(content: bytes, keys: Collection[Key]) -> Iterator[Entries | Relocated]:
    """Yield the readable records of these replicas that have entries."""
    nonce = nonce_of(content, 0)
    batch = find(content, 0, nonce)
    while batch is not None:
        if any(row[1:3] in keys for row in batch.rows):
            for row, payload in zip(batch.rows, payloads(content, batch), strict=True):
                if row[0] in (ENTRIES, RELOCATED) and row[1:3] in keys and payload is not None:
                    record = record_of(row, payload)
                    assert isinstance(record, Entries | Relocated)
                    yield record
        batch = find(content, batch.end, nonce)


def _pick(piece: Piece, stored: Mapping[int, Entry]) -> Found:
    indexes = range(piece.first, piece.last + 1)
    end = next((index for index in indexes if index not in stored), indexes.stop)
    if end > piece.first:
        return Found(tuple([stored[index] for index in range(piece.first, end)]))
    readable = next((index for index in indexes if index in stored), indexes.stop)
    return Found((), LogIndex(readable - 1), f"segment {piece.segment} at {piece.offset}")
