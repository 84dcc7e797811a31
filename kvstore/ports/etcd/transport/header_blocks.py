"""HTTP/2's compressed headers (HPACK, RFC 7541).

The package `hpack` supplies the encoder, the Huffman code and the static table. The decoder is written here,
because that of `hpack` takes longer than reading a key does.
"""

from functools import lru_cache
from typing import Final

from hpack import Encoder, HPACKDecodingError, NeverIndexedHeaderTuple
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from kvstore.ports.etcd.transport.frames import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, Violation

TABLE_BYTES_MAX: Final = 4096
"""HTTP/2's default size of the dynamic table, which the node does not raise."""
NO_TABLE: Final = b"\x20"
"""At the start of a block, this sets the size of the sender's dynamic table to 0."""
_FIELD_BYTES: Final = 32
"""A field counts this many bytes in addition to its name and value."""
_STATIC: Final = [(name, value, len(name + value) + _FIELD_BYTES) for name, value in HeaderTable.STATIC_TABLE]
_KNOWN_BLOCKS: Final = 16
_KNOWN_BLOCK_BYTES: Final = 32
_SHORT_BYTES: Final = 7
_decode_short = lru_cache(1024)(decode_huffman)
"""Caches the decoding of short values, mainly `grpc-timeout`, which has few distinct values. Tokens are too
long to get into this cache."""


def encode(*fields: tuple[bytes, bytes]) -> bytes:
    """Encode without a dynamic table, so that blocks are valid on every connection and may be joined."""
    return Encoder().encode([NeverIndexedHeaderTuple(*field) for field in fields], huffman=False)


class BlockDecoder:
    """Decodes the header blocks of one connection. It must see all of them, in order."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._table = list(_STATIC)
        """Names, values and sizes: the static table, and then the dynamic one with its newest field first."""
        self._table_bytes = 0
        self._table_bytes_max = TABLE_BYTES_MAX
        self._known: dict[bytes, tuple[dict[bytes, bytes], int]] = {}
        """Caches the decoded form of short blocks. It is valid only for the current table, so each change of
        the table replaces it by an empty dictionary."""

    def decode(self, block: bytes) -> tuple[dict[bytes, bytes], int]:
        """Return the last value of each name, which the caller must not change, and the size of all fields.
        Raises: Violation."""
        # If this block changes the table, `_known` is replaced, and the block is cached only in the discarded
        # dictionary.
        known = self._known
        if block in known:
            return known[block]
        headers: dict[bytes, bytes] = {}
        table, end, bytes_max = self._table, len(block), self._bytes_max
        at = total = 0
        try:
            while at < end and total <= bytes_max:
                first = block[at]
                if 0x80 < first < 0xFF:  # An index that fits into one byte.
                    name, value, size = table[first - 0x81]
                    at += 1
                elif first >> 5 == 1:
                    at = self._resize(block, at, is_first=not total)
                    continue
                else:
                    (name, value, size), at = self._field(block, at)
                headers[name] = value
                total += size
        except IndexError, HPACKDecodingError:
            raise _malformed() from None
        if total > bytes_max:
            raise Violation(ENHANCE_YOUR_CALM, f"the headers have more than {bytes_max} bytes")
        if end <= _KNOWN_BLOCK_BYTES and len(known) < _KNOWN_BLOCKS:
            known[block] = headers, total
        return headers, total

    def _field(self, block: bytes, at: int) -> tuple[tuple[bytes, bytes, int], int]:
        is_indexed, is_kept = block[at] & 0x80, block[at] & 0x40
        index, at = _integer(block, at, 0x7F if is_indexed else 0x3F if is_kept else 0x0F)
        if is_indexed:
            if not index:
                raise _malformed()
            return self._table[index - 1], at
        name, at = (self._table[index - 1][0], at) if index else _string(block, at)
        value, at = _string(block, at)
        field = name, value, len(name) + len(value) + _FIELD_BYTES
        if is_kept:
            self._table.insert(len(_STATIC), field)
            self._table_bytes += field[2]
            self._on_table_changed()
        return field, at

    def _resize(self, block: bytes, at: int, *, is_first: bool) -> int:
        self._table_bytes_max, at = _integer(block, at, 0x1F)
        if not is_first or self._table_bytes_max > TABLE_BYTES_MAX:
            raise _malformed()
        self._on_table_changed()
        return at

    def _on_table_changed(self) -> None:
        self._known = {}
        while self._table_bytes > self._table_bytes_max:
            self._table_bytes -= self._table.pop()[2]


def _integer(block: bytes, at: int, mask: int) -> tuple[int, int]:
    """Return the integer that begins in the bits `mask` of a byte, and the position after it."""
    number = block[at] & mask
    if number < mask:
        return number, at + 1
    for shift in (0, 7, 14, 21, 28):
        at += 1
        number += (block[at] & 0x7F) << shift
        if block[at] < 0x80:
            return number, at + 1
    raise _malformed()


def _string(block: bytes, at: int) -> tuple[bytes, int]:
    length, start = _integer(block, at, 0x7F)
    text = block[start : start + length]
    if len(text) < length:
        raise _malformed()
    if block[at] & 0x80:
        text = _decode_short(text) if length <= _SHORT_BYTES else decode_huffman(text)
    return text, start + length


def _malformed() -> Violation:
    return Violation(COMPRESSION_ERROR, "a header block is malformed")
