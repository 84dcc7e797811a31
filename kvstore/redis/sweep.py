"""Deletes the members of dropped collections, a slice at a time."""

from typing import Final

from kvstore.redis import layout
from kvstore.redis.database import Database
from kvstore.redis.outcomes import Work

SLICE_RECORDS_MAX: Final = 1000


def sweep(database: Database, resume: bytes = b"") -> Work[bytes | None]:
    """Deletes one slice. Commit it, and call again with the result; None means that nothing is left.

    `resume` is the key at which the last slice stopped. It spares the scan over what was deleted before.
    """
    database.written_bytes = 0
    count = 0
    start = layout.DROPPED + resume[1 : 1 + layout.ID_BYTES]
    for marks in database.pages(start, layout.end_of(layout.DROPPED)):
        for mark, _, _ in marks:
            id_ = mark.removeprefix(layout.DROPPED)
            for prefix in (layout.MEMBERS + id_, layout.ORDER + id_):
                first = resume if resume.startswith(prefix) else prefix
                if resume.startswith(layout.ORDER + id_) and first is not resume:
                    continue
                for rows in database.pages(first, layout.end_of(prefix)):
                    for key, _, _ in rows:
                        if is_slice_full(database, count):
                            return key
                        database.delete(key)
                        count += 1
                    yield from database.pace()
            database.delete(mark)
            count += 1
            if is_slice_full(database, count):
                return mark
            yield from database.pace()
    # A collection with a lower id may have been dropped since the first slice.
    return b"" if resume else None


def is_slice_full(database: Database, count: int) -> bool:
    return count >= SLICE_RECORDS_MAX or database.written_bytes > database.limits.write_bytes_max // 4
