"""A file of changes: a piece of the change stream, from one cut to a later one.

It consists of blocks (`blocks.py`) of one row each: `[0, Header]`, then `[1, item]`, `[2, item]` and so on.
A finished file ends with a cut and a trailer. The trailer has a fixed size, and holds the times of the first
and the last cut, so that a listing need not read the file. `docs/internals/data_on_disk.md` has the bytes.
"""

import struct
from collections.abc import Iterator
from io import BytesIO
from typing import IO, Any, Final, NamedTuple

import msgspec

from kvstore.backup_format import blocks
from kvstore.backup_format.changes import Cut, Item, Position
from kvstore.errors import Corrupt, Unsupported

FORMAT: Final = 1
GAP_MS_MAX: Final = 10_000
"""`restore --at` uses the last cut before the given time only if the cut is at most this much older. Two cuts
that are further apart leave a gap: times that cannot be restored."""
_TIMES: Final = struct.Struct(">QQ")


class Span(NamedTuple):
    """The times of the first and the last cut in a sequence of cuts that are at most `GAP_MS_MAX` apart."""

    first_ms: int
    last_ms: int

    def goes_on_at(self, time_ms: int) -> bool:
        return 0 < time_ms - self.last_ms <= GAP_MS_MAX


class Header(msgspec.Struct, frozen=True, array_like=True):
    format: int
    cluster: str
    archiver: str
    """The name under which the process that wrote the file reports its lag to the cluster."""
    series: str
    number: int
    after: Position
    """The position of the previous file's last cut. This file has the changes after it."""


def pack(index: int, content: Header | Item) -> bytes:
    return blocks.pack([[index, content]])


def trailer(span: Span) -> bytes:
    return blocks.pack([[_TIMES.pack(*span)]]) + blocks.pack(blocks.END_ROWS)


TRAILER_BYTES: Final = len(trailer(Span(0, 0)))


def span_in(tail: bytes) -> Span | None:
    """Returns the times in the trailer, or None if `tail`, a file's last `TRAILER_BYTES`, is not a
    trailer."""
    try:
        match [block.rows for block in blocks.read(BytesIO(tail), "")]:
            case [[[bytes(times)]], []] if len(times) == _TIMES.size:
                return Span(*_TIMES.unpack(times))
    except Corrupt:
        pass
    return None


class Reader:
    """Reads a file of changes in one pass. Reading raises Corrupt at the first damaged block, and at the end
    of an unfinished file; the items read until then are intact. Raises Unsupported for another release's
    format."""

    def __init__(self, file: IO[bytes], name: str) -> None:
        self._name = name
        self._blocks = blocks.read(file, name)
        self.last: Cut | None = None
        self.span: Span | None = None
        """The times of the first and the last cut that have been read."""
        first = next(self._blocks)
        self.cut_end = self.at = len(first.packed)
        """`cut_end` is the file offset after the last cut that was read, and `at` after the last item."""
        match first.rows:
            case [[0, [int(written), *_]]] if written != FORMAT:
                raise Unsupported(f"{name}: has format {written}; this release reads {FORMAT}")
        self.header = self._content(first, 0, Header)

    @property
    def position(self) -> Position:
        """The stream's position at the last cut that was read, or at the start of the file if none was."""
        return self.header.after if self.last is None else self.last.position

    def items(self) -> Iterator[Item]:
        for index, block in enumerate(self._blocks, 1):
            if (
                self.span is not None
                and self.at == self.cut_end
                and trailer(self.span).startswith(block.packed)
            ):
                if [each.rows for each in self._blocks] != [[]]:
                    raise Corrupt(f"{self._name}: something follows its trailer")
                return
            item: Item = self._content(block, index, Item)  # type: ignore[arg-type] # a union is not a `type`
            self.at += len(block.packed)
            if isinstance(item, Cut):
                self.last, self.cut_end = item, self.at
                self.span = Span(item.time_ms if self.span is None else self.span.first_ms, item.time_ms)
            yield item

    def skip(self) -> None:
        """Reads the rest of the file and discards its items. This verifies it, and sets `last` and `span`."""
        for _ in self.items():
            pass

    def _content[Decoded](self, block: blocks.Block, index: int, kind: type[Decoded]) -> Decoded:
        rows: Any = block.rows
        if len(rows) != 1 or len(rows[0]) != 2 or rows[0][0] != index:
            raise Corrupt(f"{self._name}: the block at byte {self.at if index else 0} does not belong there")
        try:
            return msgspec.convert(rows[0][1], kind, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            raise Corrupt(f"{self._name}: block {index}: {error}") from None
