"""Backup files: rows in checksummed blocks.

A block is the length of its content and the CRC-32C of length and content (4 bytes each, big endian), then
the content: a MessagePack array of rows. A complete file ends with a block without rows.

`rows.py` defines the rows of leases and of a shard's keys, which are in key order. The keys below
`_redis/{dbN}/` are the records of Redis' databases. A meta record's row is `[key, value]`.
"""

import hashlib
import struct
from collections.abc import Iterator, Sequence
from typing import IO, Any, Final, NamedTuple

import msgspec

from kvstore.base.checksums import crc32c, extend_crc
from kvstore.errors import Corrupt

Row = list[Any]

END_ROWS: Final[Sequence[Row]] = ()
BLOCK_BYTES_MAX: Final = 64 << 20
"""Several times the largest value. A greater block length is treated as damage, and not read into memory."""
_HEAD: Final = struct.Struct(">II")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[list[Any]]).decode


def pack(rows: Sequence[Row]) -> bytes:
    """Encode one block. A block without rows marks the end of a file."""
    content = _encode(rows)
    return _HEAD.pack(len(content), _checksum(content)) + content


def _checksum(content: bytes) -> int:
    return extend_crc(crc32c(len(content).to_bytes(4, "big")), content)


class Block(NamedTuple):
    rows: list[Row]
    packed: bytes
    """The block's bytes as they are in the file."""


def read(file: IO[bytes], name: str) -> Iterator[Block]:
    """Yield all blocks of a file, including the empty last block.

    Raises: Corrupt, if a block is damaged or missing, or if bytes follow the last block."""
    at = 0
    for block in read_part(file, name):
        at += len(block.packed)
        yield block
    if file.read(1):
        raise Corrupt(f"{name}: something follows its end at byte {at}")


def read_part(stream: IO[bytes], name: str) -> Iterator[Block]:
    """Yield the blocks of one file in a stream of several. Raises: Corrupt."""
    at = 0
    while True:
        head = stream.read(_HEAD.size)
        if len(head) < _HEAD.size:
            raise Corrupt(f"{name}: it ends at byte {at + len(head)}, in the middle")
        length, checksum = _HEAD.unpack(head)
        content = stream.read(length) if length <= BLOCK_BYTES_MAX else b""
        if len(content) < length <= BLOCK_BYTES_MAX:
            raise Corrupt(f"{name}: it ends at byte {at + _HEAD.size + len(content)}, in the middle")
        if len(content) != length or _checksum(content) != checksum:
            raise Corrupt(f"{name}: damaged between byte {at} and {at + _HEAD.size + length}")
        try:
            rows = _decode(content)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise Corrupt(f"{name}: no rows at byte {at}: {error}") from None
        yield Block(rows, head + content)
        at += len(head) + length
        if not rows:
            return


class Sum:
    """The running row count, size and SHA-256 of a file, as the manifest records them."""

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
