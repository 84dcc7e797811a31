"""Finds the longest common subsequence of two strings. If there are several, it picks the same one as Redis.

The usual table has a row for each byte of `a` and a column for each byte of `b`. Here a row is one integer,
whose bits mark the columns where the length grows, and a few operations on it give the next row (Hyyrö,
"Bit-parallel LCS-length computation revisited", 2004)."""

from typing import Final, NamedTuple

from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import TooLarge

STRING_BYTES_MAX: Final = 128 * 1024
CELLS_MAX: Final = 1 << 27
"""The limit on the product of the two strings' lengths in LCS. Redis' table must likewise fit in 512 MiB."""


class Match(NamedTuple):
    """Consecutive bytes of the subsequence that are also consecutive in both strings."""

    in_a: int
    in_b: int
    length: int


def matches(database: Database, a: bytes, b: bytes) -> Work[list[Match]]:
    """Returns the parts of the subsequence, from the last to the first."""
    if (longer := max(len(a), len(b))) > STRING_BYTES_MAX:
        raise TooLarge(f"ERR a string of LCS has {longer} bytes, and the limit is {STRING_BYTES_MAX}")
    if (cells := len(a) * len(b)) > CELLS_MAX:
        raise TooLarge(f"ERR the product of the strings' lengths is {cells}, and the limit is {CELLS_MAX}")
    if not cells:
        return []
    row_work, backwards = 1 + len(b) // 16384, b[::-1]
    columns_of = {}
    for byte in set(a):
        columns_of[byte] = int(backwards.translate(b"0" * byte + b"1" + b"0" * (255 - byte)), 2)
        yield from database.pace(1 + len(b) // 2048)
    rows = []
    flat = all_columns = (1 << len(b)) - 1
    for byte in a:
        equal = flat & columns_of[byte]
        flat = ((flat + equal) | (flat - equal)) & all_columns
        rows.append(flat ^ all_columns)
        yield from database.pace(row_work)
    # Trace the subsequence back through the LCS table, which has a row for each byte of `a`. In each row go
    # left, until the bytes of `a` and `b` are equal or going further would shorten the subsequence.
    found: list[Match] = []
    end = len(b)
    for at in reversed(range(len(a))):
        end = ((rows.pop() | columns_of[a[at]]) & (1 << end) - 1).bit_length()
        if not end:
            break
        if a[at] == b[end - 1]:
            is_adjacent = found and found[-1][:2] == (at + 1, end)
            end -= 1
            found.append(Match(at, end, 1 + (found.pop().length if is_adjacent else 0)))
        yield from database.pace(row_work)
    return found
