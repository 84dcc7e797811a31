"""Reads a range of any size in the order of its keys, at one revision, holding one page at a time.

Between two pages a cursor holds no rows and no place in the line of large reads, so it may wait for a slow
client for any time. It pins no history: if its revision is compacted meanwhile, the next page fails.
"""

from collections.abc import Callable

from msgspec.structs import replace

from kvstore.ports.etcd.service.ranges import Ranges
from kvstore.ports.etcd.service.reading import Reading
from kvstore.store.etcd.tree import Range
from kvstore.store.ops import Packed


class RangeCursor:
    def __init__(
        self,
        ranges: Ranges,
        request: Range,
        newest: int,
        authorize: Callable[[], None],
        is_serializable: bool,
    ) -> None:
        """`authorize` raises if the caller may no longer read the range."""
        self.newest = newest
        """The key space's revision when the read began."""
        self.count = 0
        self.has_more = False
        """Whether the limit has left keys out. It and `count` are final once the cursor `is_done`."""
        self._ranges = ranges
        self._request = request
        self._authorize = authorize
        self._is_serializable = is_serializable
        self._revision = request.revision if request.revision > 0 else newest
        self._rest: bytes | None = request.key
        self._last = b""
        self._row_count = self._page_count = 0
        self._may_derive = True

    @property
    def is_done(self) -> bool:
        return self._rest is None

    def again(self) -> RangeCursor:
        """Returns a cursor that reads the same rows from the beginning."""
        return RangeCursor(self._ranges, self._request, self.newest, self._authorize, self._is_serializable)

    async def next(self, reading: Reading) -> list[Packed]:
        """Returns the next rows, which may be none. Pass a new `reading` each time."""
        assert self._rest is not None, "the cursor is done"
        request, ranges = self._request, self._ranges
        reading.is_serializable = self._is_serializable
        await reading.enter()
        self._authorize()
        only_counts = request.count_only or self.has_more
        if only_counts and self._may_derive:
            self._may_derive = False
            if (known := await ranges.known_count(request, self._revision, reading)) is not None:
                self.count, self._rest = known, None
                self._note()
                return []
        room = request.limit - self._row_count
        # A page includes one row more than its limit, if there is one. That row shows that the range goes on.
        limit = max(room, 1) if request.limit > 0 else 0
        wanted = replace(request, key=self._rest, limit=limit, count_only=only_counts)
        page = await ranges.page(wanted, self._revision, reading)
        rows = list(page.rows)
        if request.limit > 0 and len(rows) > room:
            self.has_more = True
            del rows[room:]
        self.count, self._rest = self.count + page.count, page.rest
        self._row_count += len(rows)
        self._page_count += 1
        self._last = rows[-1][0] if rows else self._last
        if self.is_done and self._page_count > 1:
            self._note()
        return rows

    def _note(self) -> None:
        last = self._last if self.has_more else None
        self._ranges.note(self._request, self._revision, self.count, last, self._row_count)
