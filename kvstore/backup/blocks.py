"""Files of rows in blocks. A block is the length of its content, the CRC-32C of length and content, 4 bytes
each, big endian, and the content: a MessagePack array of rows. The last block has none: a file without it is
not finished.

Rows of a shard are `[key, value, content type, lease, due clock]` in the order of their keys; those of the
leases are `[id, ttl_ms]`, followed by the owner if there is one; those of the meta shard's records are
`[key, value]`.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Sequence
from typing import IO, Any, Final, NamedTuple

import google_crc32c
import msgspec

from kvstore.errors import Corrupt

Row = list[Any]

END_ROWS: Final[Sequence[Row]] = ()
BLOCK_BYTES_MAX: Final = 64 << 20
"""Several times the largest value: a length above is damage, and not worth the memory."""
_HEAD: Final = struct.Struct(">II")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[list[Any]]).decode


def pack(rows: Sequence[Row]) -> bytes:
    """One block. Without rows it ends a file."""
    content = _encode(rows)
    return _HEAD.pack(len(content), _checksum(content)) + content


def _checksum(content: bytes) -> int:
    checksum: int = google_crc32c.extend(google_crc32c.value(len(content).to_bytes(4, "big")), content)
    return checksum


class Block(NamedTuple):
    rows: list[Row]
    packed: bytes
    """As it stands in the file."""


def read(file: IO[bytes], name: str) -> Iterator[Block]:
    """All blocks from the file's position on, the empty last one included.

    Raises: Corrupt, where a block is not whole, or lacks, or something follows the last one."""
    at = file.tell()
    while True:
        head = file.read(_HEAD.size)
        if len(head) < _HEAD.size:
            raise Corrupt(f"{name}: it ends at byte {at + len(head)}, in the middle")
        length, checksum = _HEAD.unpack(head)
        content = file.read(length) if length <= BLOCK_BYTES_MAX else b""
        if len(content) != length or _checksum(content) != checksum:
            raise Corrupt(f"{name}: damaged between byte {at} and {at + _HEAD.size + length}")
        try:
            rows = _decode(content)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise Corrupt(f"{name}: no rows at byte {at}: {error}") from None
        yield Block(rows, head + content)
        at += len(head) + length
        if not rows:
            break
    if file.read(1):
        raise Corrupt(f"{name}: something follows its end at byte {at}")


class Sum:
    """What a manifest says of a file: grows with each block."""

    def __init__(self) -> None:
        self.rows = 0
        self.bytes = 0
        self._digest = hashlib.sha256()

    def add(self, packed: bytes, row_count: int) -> None:
        self.rows += row_count
        self.bytes += len(packed)
        self._digest.update(packed)

    @property
    def sha256(self) -> str:
        return self._digest.hexdigest()
