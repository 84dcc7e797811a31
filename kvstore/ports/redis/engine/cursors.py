"""Scans keys or members in the order of their names' hashes, and implements the cursors of SCAN and HSCAN.

A cursor is the next hash to read, so it is valid on every node, whatever is written meanwhile. The storage
engine skips deleted records one by one and cannot pause while it does. So the range of hashes is divided into
equal segments, over which deleted records spread evenly, and each read stays within one segment."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from msgspec import Struct

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, check_option_count, integer
from kvstore.ports.redis.engine.database import PAGE_ROWS_MAX, SLICE_WORK_MAX, Collection, Database
from kvstore.ports.redis.engine.globs import matcher
from kvstore.ports.redis.engine.layout import HASH_BYTES, HASHES
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.records import Row
from kvstore.ports.redis.engine.replies import CommandError

KEY_SEGMENTS: Final = 128
"""SCAN divides the range of key hashes into this many segments, and each storage read stays within one. So
even after a million deletions, one read skips fewer than 10,000 deleted records."""
_REMOVED_PER_SEGMENT: Final = 5000
_SEGMENTS_MAX: Final = 256
"""A scan divides a collection's range of member hashes into at most this many segments. Their number needs a
cap because it grows with all members ever removed, even those whose tombstones were compacted away."""
_SEGMENT_WORK: Final = SLICE_WORK_MAX // 4
_SMALL_SIZE_MAX: Final = 128
"""A collection with up to this many members is returned in one page, as in Redis."""
_MATCH_STEPS_PER_UNIT: Final = 4096
_CURSOR: Final = re.compile(rb"([+-]?[0-9]{1,40})?")


class ScanOptions(Struct):
    count: int = 10
    pattern: bytes = b"*"
    kind: bytes | None = None


class Walk(Struct, frozen=True):
    """A scan over the records whose keys consist of `prefix`, the hash of a name, and that name."""

    database: Database
    prefix: bytes
    segments: int
    is_brief: bool = False
    """The rows may have only the beginnings of their values, as in `Database.find`."""

    @classmethod
    def of_keys(cls, database: Database) -> Walk:
        return cls(database, layout.KEYS, KEY_SEGMENTS, is_brief=True)

    @classmethod
    def of_members(cls, database: Database, header: Collection, is_brief: bool = False) -> Walk:
        segments = min(1 + header.removed // _REMOVED_PER_SEGMENT, _SEGMENTS_MAX)
        return cls(database, header.members, segments, is_brief)

    def pages(self, start: int = 0, end: int = HASHES, rows_max: int = PAGE_ROWS_MAX) -> Iterator[list[Row]]:
        """Yields pages of the rows with `start <= hash < end`. A page may be empty.

        The caller must call `Database.pace` after each page."""
        width = -(-HASHES // self.segments)
        for low in range(start, end, width):
            key, end_key = self._key_at(low), self._key_at(min(low + width, end))
            while rows := self.database.scan(key, end_key, rows_max, is_brief=self.is_brief):
                key = rows[-1][0] + b"\0"
                yield rows
            if self.segments > 1:
                self.database.work += _SEGMENT_WORK
                yield []

    def pages_from_anywhere(self, rows_max: int) -> Iterator[list[Row]]:
        """Yields all rows in pages, starting at a random hash and wrapping around."""
        start = self.database.records.random(HASHES)
        yield from self.pages(start, HASHES, rows_max)
        yield from self.pages(0, start, rows_max)

    def page(self, cursor: int, count: int, take: Callable[[Row], None]) -> Work[int]:
        """Passes about `count` rows to `take`, and returns the next cursor. A cursor is a hash and cannot
        point between rows with equal hashes, so those stay in one page."""
        last = -1
        for rows in self.pages(cursor, HASHES, min(count + 1, PAGE_ROWS_MAX)):
            for row in rows:
                hash_ = self.hash_of(row[0])
                if (count <= 0 or is_page_full(self.database)) and hash_ != last:
                    return hash_
                take(row)
                count, last = count - 1, hash_
                yield from self.database.pace()
            yield from self.database.pace()
        return 0

    def hash_of(self, key: bytes) -> int:
        return int.from_bytes(key[len(self.prefix) : len(self.prefix) + HASH_BYTES])

    def name_of(self, key: bytes) -> bytes:
        return key[len(self.prefix) + HASH_BYTES :]

    def names_of(self, rows: list[Row]) -> list[bytes]:
        start = len(self.prefix) + HASH_BYTES
        return [key[start:] for key, _, _ in rows]

    def _key_at(self, hash_: int) -> bytes:
        return self.prefix + hash_.to_bytes(HASH_BYTES) if hash_ < HASHES else layout.end_of(self.prefix)


def page_size(size: int, options: ScanOptions) -> int:
    return options.count if size > _SMALL_SIZE_MAX else _SMALL_SIZE_MAX


def is_small(cursor: int, size: int) -> bool:
    """Whether Redis would answer this scan with the whole collection, in order. Libraries rely on that."""
    return not cursor and size <= _SMALL_SIZE_MAX


def is_page_full(database: Database, more_bytes: int = 0) -> bool:
    """COUNT is only a hint, so a SCAN page ends well before it reaches the limit on a reply's size."""
    return database.reply_bytes + more_bytes > database.limits.reply_bytes_max // 8


def matches(database: Database, pattern: bytes, name: bytes) -> bool:
    if pattern == b"*":
        return True
    database.work += len(pattern) * len(name) // _MATCH_STEPS_PER_UNIT
    return bool(matcher(pattern)(name))


def parse_cursor(word: bytes) -> int:
    if not _CURSOR.fullmatch(word) or abs(cursor := int(word or b"0")) >> 64:
        raise CommandError("ERR invalid cursor")
    return cursor % (1 << 64)


def parse_options(words: Sequence[bytes], *, has_type: bool = False) -> ScanOptions:
    options = ScanOptions()
    check_option_count(words)
    for at in range(0, len(words), 2):
        match words[at].lower(), *words[at + 1 : at + 2]:
            case b"count", word if integer(word) > 0:
                options.count = integer(word)
            case b"match", word:
                options.pattern = word
            case b"type", word if has_type:
                options.kind = word.lower()
            case _:
                raise CommandError(SYNTAX_ERROR)
    return options
