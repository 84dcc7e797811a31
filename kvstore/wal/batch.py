"""The unit of atomicity: one batch is one write and one sync, and counts completely or not at all.

A batch's *sequence* is its serial number in the log. The *nonce* is a random number of its segment file.

    head:    magic, nonce of the segment, checksum, checksum of the previous batch, counts, sequence
    table:   one row per record, see `record.ROW`
    payload: the records' payloads, in the order of their rows, each with its checksum in its row
    padding: zeros to the next multiple of 512, so that a torn sector belongs to one batch only

The head's checksum covers head and table, and the table holds the checksums of the payloads. So after damage
to a payload, the table still shows which replica is affected. The checksum of the previous batch chains the
batches together. Because a batch is written only after the previous batch was synced, any batch found later
in the log proves that this one was once intact on disk. That distinguishes bit rot from a torn write (pitfall
12 in docs/pitfalls.md).
"""

import struct
from collections.abc import Iterator

import msgspec

from kvstore.base.checksums import crc32c, extend_crc
from kvstore.wal.record import ROW, Coded, Record, decode

SECTOR_BYTES = 512
MAGIC = b"KVbt"

_START = struct.Struct("<4sQ")
_CHECKSUM = struct.Struct("<I")
_REST = struct.Struct("<IIIQ")
"""Checksum of the previous batch, record count, total payload bytes, sequence."""
_HEAD = struct.Struct("<4sQIIIIQ")
"""`_START`, `_CHECKSUM` and `_REST` together."""
_CHECKSUM_AT = _START.size
_REST_AT = _CHECKSUM_AT + _CHECKSUM.size
_TABLE_AT = _REST_AT + _REST.size
_PADDING = bytes(SECTOR_BYTES)
_unpack = ROW.unpack_from

type Row = tuple[int, int, int, int, int, int, int, int]


class Batch(msgspec.Struct, frozen=True, gc=False):
    """A batch whose head and table are intact. Its payloads may still be damaged."""

    offset: int
    end: int
    """The offset of the next batch, a multiple of the sector size."""
    sequence: int
    checksum: int
    previous_checksum: int
    rows: tuple[Row, ...]
    payload_at: int


def row(coded: Coded, number: int) -> bytes:
    kind, shard, incarnation, term, index, payload = coded
    return ROW.pack(kind, shard, incarnation, len(payload), number, term, index, crc32c(payload))


def byte_count(rows: int, payload_bytes: int) -> int:
    """Return the size of a batch in the file, padding included."""
    exact = _TABLE_AT + rows * ROW.size + payload_bytes
    return exact + -exact % SECTOR_BYTES


def encode(
    nonce: int, sequence: int, previous_checksum: int, rows: list[bytes], payloads: list[bytes]
) -> tuple[bytes, int]:
    """Return the bytes of a batch, padding included, and the batch's checksum."""
    payload_bytes = sum(map(len, payloads))
    start = _START.pack(MAGIC, nonce)
    covered = _REST.pack(previous_checksum, len(rows), payload_bytes, sequence) + b"".join(rows)
    checksum = extend_crc(crc32c(start), covered)
    exact = _TABLE_AT + len(rows) * ROW.size + payload_bytes
    padding = _PADDING[: -exact % SECTOR_BYTES]
    return b"".join((start, _CHECKSUM.pack(checksum), covered, *payloads, padding)), checksum


def parse(content: bytes, offset: int, nonce: int | None) -> Batch | None:
    """Return the batch at `offset`, or None if no batch with `nonce` starts there or its head or table is
    damaged. If `nonce` is None, any nonce is accepted."""
    table_at = offset + _TABLE_AT
    if table_at > len(content):
        return None
    head = _HEAD.unpack_from(content, offset)
    magic, found_nonce, checksum, previous_checksum, count, payload_bytes, sequence = head
    if magic != MAGIC or (nonce is not None and found_nonce != nonce):
        return None
    payload_at = table_at + count * ROW.size
    exact_end = payload_at + payload_bytes
    if exact_end > len(content):
        return None
    covered = content[offset + _REST_AT : payload_at]
    if extend_crc(crc32c(content[offset : offset + _CHECKSUM_AT]), covered) != checksum:
        return None
    rows = (_unpack(content, table_at),) if count == 1 else tuple(ROW.iter_unpack(covered[_REST.size :]))
    end = exact_end + -exact_end % SECTOR_BYTES
    return Batch(offset, end, sequence, checksum, previous_checksum, rows, payload_at)


def starts(content: bytes, offset: int, nonce: int) -> Iterator[int]:
    """Yield the offsets from `offset` on at which a batch of this segment starts, intact or not. Clients do
    not know the nonce, so a payload cannot imitate the start of a batch."""
    needle = _START.pack(MAGIC, nonce)
    while (offset := content.find(needle, offset)) >= 0:
        if offset % SECTOR_BYTES == 0:
            yield offset
        offset += 1


def find(content: bytes, offset: int, nonce: int) -> Batch | None:
    """Return the first readable batch at or after `offset`, skipping any damage."""
    for start in starts(content, offset, nonce):
        if (batch := parse(content, start, nonce)) is not None:
            return batch
    return None


def payloads(content: bytes, batch: Batch) -> list[bytes | None]:
    """Return the payload of each row, or None for a payload whose checksum is wrong."""
    found: list[bytes | None] = []
    at = batch.payload_at
    for row in batch.rows:
        end = at + row[3]
        payload = content[at:end]
        found.append(payload if crc32c(payload) == row[7] else None)
        at = end
    return found


def record_of(row: Row, payload: bytes) -> Record:
    kind, shard, incarnation, _, _, term, index, _ = row
    return decode(kind, shard, incarnation, term, index, payload)


def nonce_of(content: bytes, offset: int) -> int:
    return int(_START.unpack_from(content, offset)[1])
