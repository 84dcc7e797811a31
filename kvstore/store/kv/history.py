"""Reads keys and ranges as of an earlier revision, by following the change records backwards.

A head is the record of a key's newest version. A version marker is an index record that points to one change
of a key.

Following one key takes several seeks, while reading the log forward is cheap for each change but also passes
other keys. A reader cannot know which way is cheaper, so it does both: for the work that it spends on seeks,
it adds a proportional stretch of the log to a `ChangeIndex`, which answers later look-ups.
"""

from collections import deque
from collections.abc import Iterator
from functools import cached_property
from itertools import groupby, islice
from typing import Final

from kvstore.errors import Compacted, Corrupt, RevisionInFuture
from kvstore.store.engine.change_index import ChangeIndex
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.format.records import Meta, Replaced, Replacements, unpack_head
from kvstore.store.kv.changes import record_key_of

_STEPS_BEFORE_SEEK: Final = 8
"""The number of version markers of one key that a scan steps over before it seeks to the next key. A step
costs 0.25 us and a seek 4 us."""
_SEEK_COST: Final = 4
_KNOWN_MAX: Final = 8
_WINDOW_KEYS_MIN: Final = 4
_WINDOW_KEYS_MAX: Final = 64
_NO_MORE: Final = None, None
_RECORD_BYTES_PER_COST: Final = 256
_RECORD_COST_MAX: Final = 1500
"""A huge change record counts for less than it costs, so that a page that decodes it goes on to use it."""
_INDEXING_TIMES: Final = 2
"""For each unit of work that a reader spends on seeks, it spends this many on extending its index."""
_INDEXING_COST_MIN: Final = 64
_INDEXING_COST_MAX: Final = 1500
"""The least and the most work of one step of indexing. A smaller step would spend most of its time on its
first seek."""

type _Marked = tuple[bytes, list[bytes] | None]


def readable(meta: Meta, revision: int | None) -> int:
    if revision is None:
        return meta.revision
    if revision < meta.compacted:
        raise Compacted(
            f"revision {revision} is compacted, the oldest is {meta.compacted}", compacted=meta.compacted
        )
    if revision > meta.revision:
        raise RevisionInFuture(
            f"revision {revision} is above the newest, {meta.revision}", revision=meta.revision
        )
    return revision


def record_at(engine: Engine, key: bytes, revision: int) -> bytes | None:
    """The key's record as of `revision`, which must not be compacted; None if the key was absent."""
    head = engine.get(b"h" + key)
    if head is not None and unpack_head(head)[1] <= revision:
        return head
    return Reader(engine).follow_back(key, revision, head)


def deleted_at(engine: Engine, meta: Meta, key: bytes) -> int | None:
    """The revision of the key's last deletion. None if the key exists, or the history has no deletion."""
    if engine.get(b"h" + key) is not None:
        return None
    return deleted_before(engine, meta, key, meta.revision + 1)


def deleted_before(engine: Engine, meta: Meta, key: bytes, revision: int) -> int | None:
    """The revision of the key's last deletion before `revision`. None if the history has none."""
    # Every deletion has a marker. An unfinished entry may already have written that of a later revision.
    newest = max(meta.compacted, min(revision - 1, meta.revision))
    markers = engine.scan(keys.marker(key, newest), keys.marker(key, meta.compacted))
    return next((keys.marker_parts(marker)[1] for marker, _ in markers), None)


class Reader:
    """Reads old versions from one state of a tablet, and adds up what that costs."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._known: deque[Replacements] = deque(maxlen=_KNOWN_MAX)
        """A cache of the change records that were decoded last. A range delete or a mass expiry puts many
        keys into one large record. Without the cache, a scan at an earlier revision would decode that record
        again for every key."""
        self.cost = 0
        """The unit is about the time that a scan takes for one small key."""
        self._index: ChangeIndex | None = None
        self._seek_cost = 0
        """The work spent on seeks since the index was last extended. It decides how much work goes into
        extending the index next."""

    def record_at(self, key: bytes, revision: int) -> bytes | None:
        """Like the function `record_at`, for many look-ups at rising revisions."""
        if self._index and (change := self._index.first_after(key, revision)):
            return self._old(key, change[0], change[1])
        head = self._engine.get(b"h" + key)
        if head is not None and unpack_head(head)[1] <= revision:
            return head
        return self.replaced_after(key, revision, head)

    def keys_gained(self, start: bytes, end: bytes | None, revision: int) -> int | None:
        """Returns by how much the number of keys in a range has grown since `revision`, or None if there are
        too many changes since then to index in one call. Each call indexes more of the changes, so a later
        call may succeed."""
        index = self._engine.engines.change_indexes.since(self._engine, revision)
        self._extend(index, _INDEXING_COST_MAX)
        return index.keys_gained(start, end) if index.through == self._newest else None

    def versions_in(
        self, meta: Meta, start: bytes, end: bytes | None, revision: int, reverse: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Like `versions`, but at the newest revision it needs no history, and adds no cost."""
        if revision == meta.revision:
            return ((key[1:], record) for key, record in _heads(self._engine, start, end, reverse))
        return self.versions(start, end, revision, reverse)

    def versions(
        self, start: bytes, end: bytes | None, revision: int, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Yields the keys that existed at `revision`, each with its record as of that revision. It also
        yields, with None, the keys that it examined and that did not exist then."""
        index = self._index = self._engine.engines.change_indexes.since(self._engine, revision)
        by_markers, newest = self._by_markers(start, end, revision, reverse), self._newest
        while index.through < newest:
            if (found := next(by_markers, None)) is None:
                return
            yield found
            start, end = (start, found[0]) if reverse else (found[0] + b"\x00", end)
            if self._seek_cost:
                self._match_seeks(index)
        yield from self._by_index(index, start, end, reverse)

    def _by_index(
        self, index: ChangeIndex, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Reads the heads and undoes the changes in `index`, which must reach the newest revision."""
        revision, changed = index.since, index.created_or_deleted(start, end, reverse)
        other = next(changed, None)
        for record_key, head in _heads(self._engine, start, end, reverse):
            key = record_key[1:]
            while other is not None and (other >= key if reverse else other <= key):
                if other != key:
                    yield other, self.replaced_after(other, revision, None)
                other = next(changed, None)
            yield key, head if unpack_head(head)[1] <= revision else self.replaced_after(key, revision, head)
        while other is not None:
            yield other, self.replaced_after(other, revision, None)
            other = next(changed, None)

    def _by_markers(
        self, start: bytes, end: bytes | None, revision: int, reverse: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        # Keys that were deleted after `revision` have no head, but they have a version marker.
        marked = _marked_keys(self._engine, start, end, reverse)
        count = _WINDOW_KEYS_MIN
        while not reverse:
            # To find the next head, the engine steps over all deleted heads before it. After a mass expiry,
            # that could be the whole range in one step. So scan the heads in short windows, each of which
            # ends after the next `count` keys that have version markers.
            window = list(islice(marked, count))
            if len(window) < count:
                marked = iter(window)
                break
            until = window[-1][0] + b"\x00"
            yield from self._merged(
                _heads(self._engine, start, until, reverse), iter(window), revision, reverse
            )
            start, count = until, min(2 * count, _WINDOW_KEYS_MAX)
        yield from self._merged(_heads(self._engine, start, end, reverse), marked, revision, reverse)

    def _merged(
        self, heads: Iterator[tuple[bytes, bytes]], marked: Iterator[_Marked], revision: int, reverse: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        head = next(heads, None)
        key, markers = next(marked, _NO_MORE)
        while head is not None or key is not None:
            if head is None or (key is not None and (key > head[0][1:] if reverse else key < head[0][1:])):
                assert key is not None
                yield key, self.replaced_after(key, revision, None, markers)
                key, markers = next(marked, _NO_MORE)
                continue
            own: list[bytes] | None = []
            if key == head[0][1:]:
                self.cost += _SEEK_COST
                self._seek_cost += _SEEK_COST
                own = markers
                key, markers = next(marked, _NO_MORE)
            found: bytes | None = head[1]
            if unpack_head(head[1])[1] > revision:
                found = self.replaced_after(head[0][1:], revision, found, own)
            yield head[0][1:], found
            head = next(heads, None)

    def replaced_after(
        self, key: bytes, revision: int, head: bytes | None, markers: list[bytes] | None = None
    ) -> bytes | None:
        """Finds the record that the first change of `key` after `revision` replaced. `markers` are all
        version markers of the key, if the caller has read them."""
        index = self._index = self._index or self._engine.engines.change_indexes.covering(
            self._engine, revision
        )
        self._match_seeks(index)
        if change := index.first_after(key, revision):
            return self._old(key, change[0], change[1])
        cost_before = self.cost
        found = self.follow_back(key, revision, head, markers)
        self._seek_cost += self.cost - cost_before
        return found

    def follow_back(
        self, key: bytes, revision: int, head: bytes | None, markers: list[bytes] | None = None
    ) -> bytes | None:
        """Like `replaced_after`, without an index.

        Starts at the nearest later version marker, or at the head, and follows the changes backwards. Every
        deletion has a marker, so the chain never crosses a time at which the key was absent."""
        engine, end = self._engine, keys.marker(key, revision)
        self.cost += 2 * _SEEK_COST
        if markers is None:
            markers = [each for each, _ in islice(engine.scan(keys.markers_of(key), end, reverse=True), 1)]
        at = 0 if head is None else unpack_head(head)[1]
        if nearest := max((marker for marker in markers if marker < end), default=None):
            # An unfinished entry may already have written the markers of its revision.
            marked = keys.marker_parts(nearest)[1]
            at = marked if marked <= at or marked <= self._newest else at
        while at:
            replaced, old = self._replaced_at(key, at)
            if replaced <= revision:
                return self._old(key, at, old)
            at = replaced
        return None

    def next_marked(self, key: bytes, revision: int) -> int:
        """Returns the revision of the key's first change after `revision` that has a version marker, or 0 if
        there is none. Every deletion has a marker."""
        self.cost += _SEEK_COST
        later = self._engine.scan(keys.markers_of(key), keys.marker(key, revision), reverse=True)
        return next((keys.marker_parts(marker)[1] for marker, _ in later), 0)

    def _old(self, key: bytes, revision: int, old: bytes | bool | None) -> bytes | None:
        """Returns the record that the change at `revision` has replaced."""
        self.cost += 2
        return self._engine.get(keys.old(revision, key)) if old is True else old or None

    @cached_property
    def _newest(self) -> int:
        record = self._engine.get(keys.META)
        return Meta.unpack(record).revision if record else 0

    def _match_seeks(self, index: ChangeIndex) -> None:
        if (cost := _INDEXING_TIMES * self._seek_cost) >= _INDEXING_COST_MIN:
            self._seek_cost = 0
            self._extend(index, min(cost, _INDEXING_COST_MAX))

    def _extend(self, index: ChangeIndex, cost: int) -> None:
        """Adds change records to the index until about `cost` is spent."""
        if index.is_full or index.through >= self._newest:
            return
        cost_max = self.cost + cost
        start = index.next_record or record_key_of(self._engine, index.since + 1, 0)
        # Stop at the newest revision, because an unfinished entry may already have written parts of a later
        # one.
        end = keys.change(self._newest + 1)
        for record_key, record in self._engine.scan(start, end):
            first_revision, _ = keys.change_place(record_key)
            if self.cost >= cost_max or index.is_full:
                index.through, index.next_record = max(index.since, first_revision - 1), record_key
                return
            self.cost += 2 + index.add(first_revision, record)
        index.through, index.next_record = self._newest, end

    def _replaced_at(self, key: bytes, revision: int) -> Replaced:
        for known in self._known:
            if key in (changes := known.at(revision)):
                return changes[key]
        engine = self._engine
        for record_key, last in islice(engine.scan(keys.CHANGE, keys.change(revision + 1), reverse=True), 1):
            first_revision, ordinal = keys.change_place(record_key)
            record: bytes | None = last
            if ordinal is not None:
                record = engine.get(keys.change(revision) + (engine.get(keys.marker(key, revision)) or b""))
            if record is not None:
                self._known.appendleft(Replacements(first_revision, record))
                self.cost += _SEEK_COST + min(len(record) // _RECORD_BYTES_PER_COST, _RECORD_COST_MAX)
                if key in (changes := self._known[0].at(revision)):
                    return changes[key]
        raise Corrupt(f"no change of key {key!r} at revision {revision}")


def _heads(engine: Engine, start: bytes, end: bytes | None, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    return engine.scan(b"h" + start, keys.HEAD_END if end is None else b"h" + end, reverse=reverse)


def _marked_keys(engine: Engine, start: bytes, end: bytes | None, reverse: bool) -> Iterator[_Marked]:
    """Yields (key, markers) for each key in the range that has version markers. If a key has too many,
    `markers` is None."""
    low = keys.MARKER + keys.escaped(start)
    high = keys.MARKER_END if end is None else keys.MARKER + keys.escaped(end)
    while True:
        found = (record_key for record_key, _ in engine.scan(low, high, reverse=reverse))
        for prefix, group in groupby(found, lambda record_key: record_key[:-8]):
            markers = list(islice(group, _STEPS_BEFORE_SEEK + 1))
            are_many = len(markers) > _STEPS_BEFORE_SEEK
            yield keys.unescaped(prefix[1:]), None if are_many else markers
            if are_many:
                break
        else:
            return
        if reverse:
            high = prefix
        else:
            low = keys.markers_end(keys.unescaped(prefix[1:]))
