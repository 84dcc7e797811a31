"""A sequence of byte strings, stored as a B+ tree whose inner pages count the items below each child.

Lists, streams and the order of sorted sets are such trees. Finding, inserting or removing an item at any
position touches one page of each level, and nothing is ever scanned. The root lies in the collection's
header, so a small collection has no other page. Pages split when they are full and go when they are empty;
they are never merged.

Removing a range only unlinks the subtrees within it. They become *garbage*, of which each write of the
collection deletes a bounded part, and `commands/vacuum.py` the rest.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from itertools import accumulate, pairwise
from typing import Final

from msgspec import Struct, msgpack

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.database import Collection, Database, header_of
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work

PAGE_BYTES_MAX: Final = 2048
"""A page is split when it exceeds this size. A single larger item gets a page of its own."""
FREED_WORK_MAX: Final = 500
"""Removing a range only unlinks the tree's pages, and later writes delete them. One Raft log entry deletes
about this many leftover records, plus as many as its commands add, so that the cleanup keeps up."""
INSERTED_ITEMS_MAX: Final = 500
"""An insertion checks after this many items whether it should yield to the event loop."""
_CACHED_BYTES_MAX: Final = 4 << 20
"""A command caches this many bytes of pages. Beyond that, changed pages are written and the cache cleared."""
_ENTRY_BYTES: Final = 16
"""Each entry counts this many extra bytes towards a page's size, which limits the number of entries."""
_KEY_BYTES: Final = {Kind.LIST: 0, Kind.ZSET: 32, Kind.STREAM: 16}
"""An inner page stores this many bytes of each child's first item as the search key."""


class Page(Struct, array_like=True, gc=False):
    entries: list[bytes] = []
    """A leaf holds the items themselves. An inner page holds a prefix of each child's first item."""
    children: list[int] = []
    counts: list[int] = []

    def size(self) -> int:
        return sum(self.counts) if self.children else len(self.entries)

    def is_too_large(self) -> bool:
        return sum(map(len, self.entries)) + _ENTRY_BYTES * len(self.entries) > PAGE_BYTES_MAX


class _Top(Struct, array_like=True, gc=False):
    """The part of a tree that is stored in the `extra` field of the collection's header."""

    root: Page
    last_number: int = 0
    garbage: list[int] = []
    note: bytes = b""
    """A stream's highest deleted id; empty, and not stored, for other collections."""


class _Place(Enum):
    """Where in the sequence items are inserted. At either end, pages are split so that they stay full."""

    FRONT = auto()
    MIDDLE = auto()
    BACK = auto()


_encode: Final = msgpack.Encoder().encode
_decode_page: Final = msgpack.Decoder(Page).decode
_decode_top: Final = msgpack.Decoder(_Top).decode
EMPTY_PAGE: Final = _encode(Page())


class Tree:
    """A tree, open for one command. Positions count from 0. Call `save` to write the changes."""

    def __init__(self, database: Database, header: Collection, is_nested: bool = False) -> None:
        """`is_nested` is for a tree inside another record: the caller must store `header` after `save`."""
        self._is_nested = is_nested
        self.database = database
        self.header = header
        self._top = _decode_top(header.extra) if header.extra else _Top(Page())
        self.note = self._top.note
        """Extra bytes stored with the root. A stream keeps its highest deleted id here."""
        self._key_bytes = _KEY_BYTES[header.kind]
        self._pages: dict[int, Page] = {}
        self._stored: dict[int, bytes] = {}
        self._changed: dict[int, Page] = {}
        self._cached_bytes = 0

    @property
    def size(self) -> int:
        return self.header.size

    @property
    def has_pages(self) -> bool:
        """Whether the items are stored in separate page records, rather than in the collection's header."""
        return bool(self._top.root.children)

    @property
    def has_garbage(self) -> bool:
        return bool(self._top.garbage)

    # Reading

    def item(self, position: int) -> bytes:
        self._make_room()
        page = self._top.root
        while page.children:
            ends = list(accumulate(page.counts))
            at = bisect_right(ends, position)
            position -= ends[at] - page.counts[at]
            page = self._page(page.children[at])
        return page.entries[position]

    def runs(self, start: int, stop: int, reverse: bool = False) -> Iterator[tuple[int, list[bytes]]]:
        """Yields (position of the first item, items) for each leaf, covering `start <= position < stop`.

        `reverse` reverses the order of the leaves, but not of their items. Call `pace` after each leaf."""
        return self._runs(self._top.root, 0, start, stop, reverse)

    def _runs(
        self, page: Page, base: int, start: int, stop: int, reverse: bool
    ) -> Iterator[tuple[int, list[bytes]]]:
        if start >= stop:
            return
        if not page.children:
            first = max(start, base)
            self.database.work += len(page.entries) // 16
            yield first, page.entries[first - base : stop - base]
            return
        bases = list(accumulate(page.counts, initial=base))
        places = range(max(bisect_right(bases, start) - 1, 0), min(bisect_left(bases, stop), len(bases) - 1))
        for at in reversed(places) if reverse else places:
            child = self._page(page.children[at], is_kept=False)
            yield from self._runs(child, bases[at], start, stop, reverse)

    def read(self, start: int, stop: int, reverse: bool = False) -> Work[list[bytes]]:
        """Returns a range of items, and counts them against the limit on the reply's size."""
        items: list[bytes] = []
        for _, run in self.runs(start, stop, reverse):
            self.database.count_reply(sum(map(len, run)), len(run))
            items += reversed(run) if reverse else run
            yield from self.database.pace()
        return items

    def rank(self, key: bytes) -> int:
        """Returns the number of items that are less than `key`. The items must be sorted."""
        self._make_room()
        page, rank, short = self._top.root, 0, key[: self._key_bytes]
        while page.children:
            at, beyond = bisect_left(page.entries, short), bisect_right(page.entries, short)
            at = bisect_left(page.children, key, at, beyond, key=self._first_item)
            if at == 0:
                return rank
            rank += sum(page.counts[: at - 1])
            page = self._page(page.children[at - 1])
        return rank + bisect_left(page.entries, key)

    def find(self, start: bytes) -> int | None:
        """Returns the position of the first item with the prefix `start`. The items must be sorted."""
        rank = self.rank(start)
        return rank if rank < self.size and self.item(rank).startswith(start) else None

    def _first_item(self, number: int) -> bytes:
        self._make_room()
        page = self._page(number)
        return self._first_item(page.children[0]) if page.children else page.entries[0]

    def _page(self, number: int, is_kept: bool = True) -> Page:
        page = self._pages.get(number)
        if page is None:
            stored = self.database.get(self._key(number))
            assert stored is not None, "a page of a tree is missing"
            page = _decode_page(stored)
            if is_kept:
                self._pages[number], self._stored[number] = page, stored
                self._cached_bytes += len(stored)
        return page

    def _make_room(self) -> None:
        """Flushes and clears the page cache if it is full. Never call this in the middle of a change."""
        if self._cached_bytes > _CACHED_BYTES_MAX:
            for number, page in self._changed.items():
                self._write(number, page)
            self._pages, self._stored, self._changed, self._cached_bytes = {}, {}, {}, 0

    def _key(self, number: int) -> bytes:
        return self.header.order + number.to_bytes(8)

    def copy_pages(self, id_: bytes) -> Work[bytes]:
        """Copies the pages in use to the collection `id_`. Returns the encoded root, for its header."""
        numbers = list(self._top.root.children)
        while numbers:
            page = self._page(number := numbers.pop(), is_kept=False)
            self.database.put(layout.ORDER + id_ + number.to_bytes(8), _encode(page))
            numbers += page.children
            yield from self.database.pace(1)
        fields = self._top.root, self._top.last_number, ()
        return _encode((*fields, self.note) if self.note else fields)

    # Writing

    def insert(self, position: int, items: Sequence[bytes]) -> Work[None]:
        for at in range(0, len(items), INSERTED_ITEMS_MAX):
            run = items[at : at + INSERTED_ITEMS_MAX]
            self.replace(position + at, position + at, run)
            yield from self.database.pace(len(run) // 8)

    def replace(self, start: int, stop: int, items: Sequence[bytes] = ()) -> list[bytes]:
        """Replaces a range by a few `items`, and returns the removed items. Pages that lie wholly inside the
        range are unlinked without being read, so their items are not returned."""
        removed: list[bytes] = []
        if start == stop and not items:
            return removed
        self._make_room()
        top = self._top
        place = _Place.BACK if start == self.size else _Place.FRONT if stop == 0 else _Place.MIDDLE
        self._replace(top.root, start, stop, items, place, removed)
        self.header.size += len(items) - (stop - start)
        self.database.work += 2
        self.database.freed_work -= 2 * (1 + len(items))
        while top.root.is_too_large():
            parts, top.root = _split(top.root, place), Page()
            self._link(top.root, slice(0, 0), parts, [self._new_number() for _ in parts])
        while len(top.root.children) == 1 and not self._page(top.root.children[0]).is_too_large():
            top.root = self._unlink(top.root.children[0])
        return removed

    def _replace(
        self, page: Page, start: int, stop: int, items: Sequence[bytes], place: _Place, removed: list[bytes]
    ) -> None:
        """Replaces a range in the subtree of `page`. The caller splits `page` if it has become too large."""
        if not page.children:
            removed += page.entries[start:stop]
            page.entries[start:stop] = items
            return
        ends = list(accumulate(page.counts))
        first = min(bisect_right(ends, start), len(ends) - 1)
        for at in range(max(first, bisect_left(ends, stop)), first - 1, -1):
            number, count = page.children[at], page.counts[at]
            base = ends[at] - count
            low, high, new = max(start - base, 0), min(stop - base, count), items if at == first else ()
            if high - low == count and not new:
                self._top.garbage.append(number)
                self._link(page, slice(at, at + 1), [], [])
                continue
            child = self._page(number)
            self._replace(child, low, high, new, place, removed)
            parts = _split(child, place) if child.is_too_large() else [child]
            # The part with the old items keeps the page number, so it is not rewritten if it is unchanged.
            numbers = [self._new_number() for _ in parts[1:]]
            numbers.insert(len(numbers) if place is _Place.FRONT else 0, number)
            self._link(page, slice(at, at + 1), parts, numbers)

    def _link(self, parent: Page, where: slice, parts: list[Page], numbers: list[int]) -> None:
        parent.entries[where] = [part.entries[0][: self._key_bytes] for part in parts]
        parent.children[where] = numbers
        parent.counts[where] = [part.size() for part in parts]
        for number, part in zip(numbers, parts, strict=True):
            self._pages[number] = self._changed[number] = part

    def _unlink(self, number: int) -> Page:
        """Deletes a page's record, and returns the page."""
        page = self._page(number)
        self._changed.pop(number, None)
        if number in self._stored:
            self.database.delete(self._key(number))
        return page

    def _new_number(self) -> int:
        self._top.last_number += 1
        return self._top.last_number

    def save(self, release: Callable[[bytes], None] | None = None) -> Work[None]:
        """Writes the changed pages and the header. It also deletes some of the pages that range removals have
        unlinked from the tree, and calls `release` for each item in those."""
        database, header, top, garbage = self.database, self.header, self._top, self._top.garbage
        if garbage:
            yield from self._free(garbage, FREED_WORK_MAX, release)
        if garbage and not header.size and header.kind != Kind.STREAM:
            database.remove(header.name)
            return
        for number, page in self._changed.items():
            self._write(number, page)
            yield from database.pace()
        fields = top.root, top.last_number, garbage
        header.extra = _encode((*fields, self.note) if self.note else fields)
        if not self._is_nested:
            database.save(header)
            if garbage:
                database.note_bloated(header.name)

    def empty_garbage(self, work_max: int, release: Callable[[bytes], None] | None) -> Work[bool]:
        """Frees garbage until `Database.freed_work` reaches `work_max`, and returns whether all is freed.

        The header is not written, so the pages that it lists must stay until the next `save`. Each keeps only
        the numbers of the pages that are left below it."""
        database = self.database
        for number in self._top.garbage:
            if database.freed_work >= work_max:
                return False
            work_before = database.work
            page = self._page(number, is_kept=False)
            if page.entries or page.children:
                self._release(page, release, work_before)
                yield from self._free(page.children, max(work_max, database.freed_work + 1), release)
                database.put(self._key(number), _encode(Page(children=page.children)))
                if page.children:
                    return False
            yield from database.pace()
        return True

    def _free(self, numbers: list[int], work_max: int, release: Callable[[bytes], None] | None) -> Work[None]:
        """Deletes unlinked subtrees, and leaves the roots of what remains in `numbers`."""
        database = self.database
        while numbers and database.freed_work < work_max:
            work_before = database.work
            page = self._unlink(numbers.pop())
            numbers += page.children
            self._release(page, release, work_before)
            yield from database.pace()

    def _release(self, page: Page, release: Callable[[bytes], None] | None, work_before: int) -> None:
        if release is not None and not page.children:
            for item in page.entries:
                release(item)
        self.database.freed_work += max((self.database.work - work_before) // 2, 1)

    def _write(self, number: int, page: Page) -> None:
        if (encoded := _encode(page)) != self._stored.get(number):
            self.database.put(self._key(number), encoded)


def tree_of(database: Database, name: bytes, kind: Kind) -> Tree | None:
    header = database.collection(name, kind)
    return None if header is None else Tree(database, header)


def tree_header(name: bytes, value: bytes) -> Collection | None:
    """Decodes a key's value, without its deadline, if it has a tree. The stage of an undo has none."""
    header = header_of(name, value) if value and value[0] in _KEY_BYTES else None
    return header if header and header.extra else None


def garbage_keys(header: Collection) -> list[bytes]:
    return [header.order + number.to_bytes(8) for number in _decode_top(header.extra).garbage]


def note_moved(database: Database, name: bytes, value: bytes) -> None:
    """Call this when a key gets another key's value, whose cleanup must go on under the new name."""
    if (header := tree_header(name, value)) and (header.kind is Kind.STREAM or garbage_keys(header)):
        database.note_bloated(name)


def positions(first: int, last: int, size: int) -> tuple[int, int]:
    """Converts Redis' inclusive indexes, where -1 is the last item, to a start and an exclusive stop."""
    start = max(first + size, 0) if first < 0 else min(first, size)
    stop = min((last + size if last < 0 else last) + 1, size)
    return start, max(start, stop)


def _split(page: Page, place: _Place) -> list[Page]:
    bytes_max = PAGE_BYTES_MAX * 2 // 3 if place is _Place.MIDDLE else PAGE_BYTES_MAX
    count, is_front = len(page.entries), place is _Place.FRONT
    cuts, used = [0], 0
    for at, entry in enumerate(reversed(page.entries) if is_front else page.entries):
        used += len(entry) + _ENTRY_BYTES
        if used > bytes_max and at > cuts[-1]:
            cuts.append(at)
            used = len(entry) + _ENTRY_BYTES
    cuts.append(count)
    if is_front:
        cuts = [count - cut for cut in reversed(cuts)]
    return [Page(page.entries[a:b], page.children[a:b], page.counts[a:b]) for a, b in pairwise(cuts)]
