"""Reads many records of a tablet: in steps of bounded work, or around its damaged blocks.

An engine does not say at which key a scan has failed. So both walks find that key by bisection, treating keys
as numbers.
"""

from collections.abc import Callable, Iterator
from typing import Final

from kvstore.errors import DiskFailed, Fatal
from kvstore.store.engine.interface import Engine, TooManyDeleted

type Pair = tuple[bytes, bytes]

END: Final = b"\xff"
"""A key that sorts after the keys of all records."""
PAGE_RECORDS: Final = 2000
PAGE_BYTES: Final = 1 << 20
PAGE_DELETED: Final = 10_000
"""The bounds of one page. Reaching any of them takes about 2 ms."""
EXTRA_DIGITS: Final = 64
"""The precision of the bisection, which treats keys as numbers of a fixed width. That width is the length of
the last key that was read, plus this many bytes."""


def pages(engine: Engine, start: bytes = b"", end: bytes = END) -> Iterator[list[Pair]]:
    """Yields a range's records in order, in pages of bounded work. A page is empty if the scan met only
    deleted records. The engine must not change meanwhile.

    A scan goes on after a full page. A new one would read a block of every level, and a block can hold
    a value of many MiB."""
    ends, width = [end], EXTRA_DIGITS
    is_paused = False
    while ends:
        page: list[Pair] = []
        byte_count, is_blocked = 0, False
        can_halve = start < _middle(start, ends[-1], width) < ends[-1]
        try:
            # A scan keeps its `skipped_max`, so it goes on only while the range can be halved.
            if not (is_paused and can_halve):
                scan = engine.scan(start, ends[-1], skipped_max=PAGE_DELETED if can_halve else None)
            is_paused = False
            for pair in scan:
                page.append(pair)
                byte_count += len(pair[1])
                if byte_count >= PAGE_BYTES or len(page) >= PAGE_RECORDS:
                    is_paused = can_halve
                    break
        except TooManyDeleted:
            is_blocked = True
        if page:
            start = page[-1][0] + b"\x00"
            width = len(start) + EXTRA_DIGITS
        elif is_blocked:
            ends.append(_middle(start, ends[-1], width))
        else:
            start = ends.pop()
        if ends:
            yield page


def readable(
    engine: Engine, start: bytes, end: bytes, on_lost: Callable[[bytes, bytes], None]
) -> Iterator[Pair]:
    """Yields the records that can be read. `on_lost` gets the start and the end of each range that cannot.
    An older version of a record in such a range is never yielded, even if its block is intact.

    Raises: DiskFailed."""
    while start < end:
        try:
            for pair in engine.scan(start, end):
                yield pair
                start = pair[0] + b"\x00"
        except DiskFailed:
            raise
        except Fatal:
            lost_from, start = start, _next_readable(engine, start, end)
            on_lost(lost_from, start)
        else:
            return


def _next_readable(engine: Engine, start: bytes, end: bytes) -> bytes:
    """Returns the key of the first record after the damage at `start`, or `end`."""
    width = len(start) + EXTRA_DIGITS
    low, last = _number(start, width), _number(end, width)

    def seek(number: int) -> bytes | str:
        """Returns the next key, or an error, which names the damaged block."""
        try:
            return end if number >= last else next(engine.scan(number.to_bytes(width), end), (end,))[0]
        except Fatal as error:
            return str(error)

    # Bisect for the first key that no longer gives this same error, which is the end of this damaged block,
    # and repeat. Bisecting for any readable key could skip intact records between two damaged blocks.
    while isinstance(found := seek(low), str):
        high = last
        while (middle := (low + high) // 2) > low:
            low, high = (middle, high) if seek(middle) == found else (low, middle)
        low = high
    return found


def _middle(start: bytes, end: bytes, width: int) -> bytes:
    return ((_number(start, width) + _number(end, width)) // 2).to_bytes(width)


def _number(key: bytes, width: int) -> int:
    return int.from_bytes(key[:width].ljust(width, b"\x00"))
