"""Stores a stream's entries, and parses their ids.

Each entry is an item of a `Tree`: its id in 16 bytes, then its fields and values in MessagePack. In the code
an id is one integer, with the milliseconds in the upper 64 bits and the sequence number in the lower. The
header's `first` and `last` hold the two halves of the last id that was added."""

import re
import struct
from typing import Final

from msgspec import msgpack

from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Reply
from kvstore.ports.redis.engine.tree import Tree

ID_BYTES: Final = 16
ID_MAX: Final = (1 << 128) - 1
_SEQUENCE_MAX: Final = (1 << 64) - 1
_HALVES: Final = struct.Struct(">qq")
_ID_TEXT_BYTES_MAX: Final = 127
_ID: Final = re.compile(rb"\s*\+?([0-9]+)(?:-(?:\s*\+?([0-9]+)|(\*)))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"
_decode_fields: Final = msgpack.Decoder(list[bytes]).decode


class IdTree(Tree):
    """A tree whose items begin with an id, and are sorted by it."""

    def count_below(self, id_: int) -> int:
        return self.size if id_ > ID_MAX else self.rank(id_.to_bytes(ID_BYTES))

    def position_of(self, id_: int) -> int | None:
        return self.find(id_.to_bytes(ID_BYTES))

    def id_at(self, position: int) -> int:
        return id_of(self.item(position))

    def span(self, low: int, high: int, count_max: int | None) -> tuple[int, int]:
        """Returns the start and stop of the first `count_max` items with `low <= id <= high`."""
        start, stop = self.count_below(low), self.count_below(high + 1)
        return start, stop if count_max is None else min(stop, start + count_max)


class Stream(IdTree):
    @property
    def last_id(self) -> int:
        return int.from_bytes(_HALVES.pack(self.header.first, self.header.last))

    @last_id.setter
    def last_id(self, id_: int) -> None:
        self.header.first, self.header.last = _HALVES.unpack(id_.to_bytes(ID_BYTES))

    @property
    def first_id(self) -> int:
        return self.id_at(0) if self.size else 0

    @property
    def added_count(self) -> int:
        """The number of entries ever added. It misses those removed before its record had a count."""
        return self.size + self.header.removed

    @property
    def max_deleted_id(self) -> int:
        """The highest id that XDEL has removed, or 0. Trimming does not count."""
        return int.from_bytes(self.note)

    @max_deleted_id.setter
    def max_deleted_id(self, id_: int) -> None:
        self.note = id_.to_bytes(ID_BYTES)

    def remove(self, start: int, stop: int) -> None:
        self.replace(start, stop)
        self.header.removed += stop - start

    def entries(self, low: int, high: int, count_max: int | None, reverse: bool = False) -> Work[list[Reply]]:
        start, stop = self.span(low, high, None if reverse else count_max)
        if reverse and count_max is not None:
            start = max(start, stop - count_max)
        entries: list[Reply] = []
        for item in (yield from self.read(start, stop, reverse)):
            entry = entry_of(item)
            entries.append(entry)
            yield from self.database.pace(1 + len(entry[1]) // 64)
        return entries

    def last_gap(self) -> int:
        """Returns the highest id that XDEL removed after the stream's first entry, or -1 if there is none."""
        return self.max_deleted_id if self.size and self.first_id <= self.max_deleted_id else -1

    def added_up_to(self, id_: int) -> int | None:
        """Returns how many entries were ever added with an id up to `id_`, or None if that is unknown."""
        if not self.added_count or id_ == self.last_id or (not self.size and id_ < self.last_id):
            return self.added_count
        if id_ <= self.first_id and self.last_gap() < 0:
            return self.header.removed + (id_ == self.first_id)
        return None


def stream_of(database: Database, name: bytes) -> Stream | None:
    header = database.collection(name, Kind.STREAM)
    return None if header is None else Stream(database, header)


def entry_of(item: bytes) -> tuple[bytes, list[bytes]]:
    """Turns a stream's item into a reply: its id, and its fields and values."""
    return format_id(id_of(item)), _decode_fields(item[ID_BYTES:])


def id_of(item: bytes) -> int:
    return int.from_bytes(item[:ID_BYTES])


def parse_id(word: bytes, sequence: int = 0, may_be_partial: bool = False) -> int:
    """Parses `ms-sequence`. The argument `sequence` is used if that part is missing or `*`."""
    match = _ID.fullmatch(word) if len(word) <= _ID_TEXT_BYTES_MAX else None
    if match is None or (match[3] and not may_be_partial):
        raise CommandError(_INVALID_ID)
    ms, sequence = int(match[1]), int(match[2] or sequence)
    if max(ms, sequence) > _SEQUENCE_MAX:
        raise CommandError(_INVALID_ID)
    return ms << 64 | sequence


def parse_bound(word: bytes, is_end: bool) -> int:
    """Parses one end of a range: `-`, `+`, an id, or `(` and an id that is excluded."""
    if word in (b"-", b"+"):
        return 0 if word == b"-" else ID_MAX
    id_ = parse_id(word.removeprefix(b"("), _SEQUENCE_MAX if is_end else 0)
    if word.startswith(b"("):
        id_ += -1 if is_end else 1
        if not 0 <= id_ <= ID_MAX:
            raise CommandError(f"ERR invalid {'end' if is_end else 'start'} ID for the interval")
    return id_


def format_id(id_: int) -> bytes:
    return b"%d-%d" % (id_ >> 64, id_ & _SEQUENCE_MAX)
