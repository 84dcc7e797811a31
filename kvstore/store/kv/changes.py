"""Reads the change log forward, in slices, for watches.

A slice ends at the first boundary between revisions after it has examined `limit` changes or collected
`bytes` of values. So all changes of one op arrive together, unless they are larger than `BYTES_MAX` and the
reader has passed the option `ordinal`. That matters with `prev`, since one op may replace a gigabyte. A
revision that is logged in parts always arrives in slices of at most one part.

The log of a shard that was made by a split has blanks, with an empty key, for the changes of the other child.
They are never returned, but they count among the changes of their revision.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Any, Final, TypedDict

from kvstore.errors import TooLarge
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.format.records import Change
from kvstore.store.queries import Unsigned
from kvstore.store.slices import SLICE_S

LIMIT_MAX: Final = 1_000
BYTES_MAX: Final = 4 << 20
WHOLE_BYTES_MAX: Final = 16 << 20
"""A reader without `ordinal` gets all changes of a revision in one answer. This bounds the size of that
answer, including the replaced values, because no frame between nodes holds more."""

type RecordAt = Callable[[bytes, int], bytes | None]
"""Looks up the record of a key as of a revision."""


class ChangeOptions(TypedDict, total=False):
    keys: list[bytes] | None
    prefixes: list[bytes] | None
    """If `keys` or `prefixes` is present, only the changes that match one of them are returned."""
    prev: bool
    limit: Unsigned | None
    bytes: Unsigned | None
    ordinal: Unsigned
    """Leave out this many changes of the first revision, and allow the slice to end inside a revision."""


def read(
    engine: Engine, newest: int, from_revision: int, options: ChangeOptions, record_at: RecordAt
) -> list[Any]:
    """Returns a packed `ChangePage`. `newest` is the tablet's revision. Raises: TooLarge."""
    if from_revision > newest:
        return [[], from_revision]
    limit = min(options.get("limit") or LIMIT_MAX, LIMIT_MAX)
    ordinal = options.get("ordinal")
    changes, following, first = _slice(engine, newest, from_revision, ordinal or 0, limit)
    neighbours, end = _neighbours(changes), [following]
    if first is not None:
        ordinal, count = ordinal or 0, _change_count(engine, following - 1)
        neighbours = [(at, count - 1 - at) for at in range(first, first + len(changes))]
        if first + len(changes) < count:
            end = [following - 1, first + len(changes)]
    wanted = _chosen(changes, options)
    reader = _Values(engine, record_at, changes)
    bytes_left = min(options.get("bytes") or BYTES_MAX, BYTES_MAX)
    with_prev = options.get("prev", False)
    events: list[Any] = []
    revision = revision_bytes = 0
    pace = engine.timer.pace
    waits_until_s = pace.waited_s + SLICE_S
    for at in wanted:
        change = changes[at]
        if ordinal and neighbours[at][0] < ordinal and change.revision == from_revision:
            continue
        if change.revision != revision:
            if bytes_left <= 0 or (events and pace.waited_s > waits_until_s):
                return [events, change.revision]
            revision, revision_bytes = change.revision, 0
        elif ordinal is not None and revision_bytes >= BYTES_MAX:
            return [events, revision, neighbours[at][0]]
        elif with_prev and revision_bytes > WHOLE_BYTES_MAX:
            raise TooLarge(f"the changes of revision {revision} have more than {WHOLE_BYTES_MAX} bytes")
        record = None if change.kind else reader.written(at)
        old = reader.replaced(change) if with_prev else None
        byte_count = len(change.key) + records.whole_bytes(record) + records.whole_bytes(old)
        bytes_left -= byte_count
        revision_bytes += byte_count
        item = None if record is None else records.item(record, engine)
        prev = None if old is None else records.item(old, engine)
        events.append([revision, change.kind, change.key, item, prev, *neighbours[at]])
    return [events, *end]


def records_from(
    engine: Engine, revision: int, ordinal: int, last: int
) -> Iterator[tuple[int, int | None, bytes]]:
    """Yields (first revision, ordinal, encoded record) for each change record; `keys.change_place` explains
    the first two. It begins with the record that holds change number `ordinal` of `revision`, and ends with
    the revision `last`.

    `last` must not be above the tablet's revision, because a partly applied entry may already have written
    records of a later revision."""
    for key, record in engine.scan(record_key_of(engine, revision, ordinal), keys.change(last + 1)):
        yield *keys.change_place(key), record


def made_by(engine: Engine, revisions: Iterable[int]) -> Iterator[Change]:
    """Yields the changes of these revisions in order, without blanks. None may be above the tablet's."""
    wanted, read_through = frozenset(revisions), 0
    for revision in sorted(wanted):
        if revision <= read_through:  # One record may hold many revisions.
            continue
        for first_revision, _, record in records_from(engine, revision, 0, revision):
            for change in records.unpack_changes(first_revision, record):
                read_through = change.revision
                if change.revision in wanted and change.key:
                    yield change


def record_key_of(engine: Engine, revision: int, ordinal: int) -> bytes:
    """Finds the record that contains a change: the last one that begins at or before it."""
    earlier = engine.scan(keys.CHANGE, keys.change_part(revision, ordinal) + b"\x00", reverse=True)
    return next(earlier, (keys.CHANGE,))[0]


def _slice(
    engine: Engine, newest: int, from_revision: int, ordinal: int, limit: int
) -> tuple[list[Change], int, int | None]:
    """Returns (changes, the revision after them, ordinal). Normally these are about `limit` changes in whole
    revisions, and the ordinal is None. A large revision that is stored in parts is returned one part at a
    time, and the ordinal is then the index of the part's first change within the revision."""
    changes: list[Change] = []
    for first_revision, first, record in records_from(engine, from_revision, ordinal, newest):
        if first is not None and first_revision >= from_revision:
            if changes:
                return changes, first_revision, None
            return records.unpack_changes(first_revision, record), first_revision + 1, first
        for change in records.unpack_changes(first_revision, record):
            if len(changes) >= limit and change.revision != changes[-1].revision:
                return changes, change.revision, None
            if change.revision >= from_revision:
                changes.append(change)
    return changes, newest + 1, None


def _change_count(engine: Engine, revision: int) -> int:
    """The number of changes of a revision that is logged in parts."""
    key, last = next(engine.scan(keys.CHANGE, keys.change(revision + 1), reverse=True))
    return (keys.change_place(key)[1] or 0) + records.unpack_change_head(last).change_count


def _chosen(changes: list[Change], options: ChangeOptions) -> list[int]:
    """The positions of the changes that match the options `keys` and `prefixes`. Blanks never match."""
    if "keys" not in options and "prefixes" not in options:
        return [at for at, change in enumerate(changes) if change.key]
    exact = frozenset(options.get("keys") or ())
    prefixes = tuple(options.get("prefixes") or ())
    return [
        at
        for at, (_, key, _, _, _) in enumerate(changes)
        if (key in exact or key.startswith(prefixes)) and key
    ]


def _neighbours(changes: list[Change]) -> list[tuple[int, int]]:
    """For each change, the numbers of changes before and after it that have the same revision."""
    if not changes or changes[-1].revision - changes[0].revision == len(changes) - 1:
        return [(0, 0)] * len(changes)
    sizes = (len(list(group)) for _, group in groupby(change.revision for change in changes))
    return [(at, size - 1 - at) for size in sizes for at in range(size)]


class _Values:
    """Finds the records that the changes of a slice wrote. If the same key changes again within the slice,
    that later change holds the record as its replaced version, which saves a look-up."""

    def __init__(self, engine: Engine, record_at: RecordAt, changes: list[Change]) -> None:
        self._engine = engine
        self._record_at = record_at
        self._changes = changes
        self._next: list[int] | None = None

    def written(self, at: int) -> bytes | None:
        if self._next is None:
            self._next = self._link()
        following = self._next[at]
        if following:
            return self.replaced(self._changes[following])
        change = self._changes[at]
        return self._record_at(change.key, change.revision)

    def replaced(self, change: Change) -> bytes | None:
        if change.old is True:
            return self._engine.get(keys.old(change.revision, change.key))
        return change.old or None

    def _link(self) -> list[int]:
        """For each change, the position of the next change of the same key, or 0 if there is none."""
        newest: dict[bytes, int] = {}
        links = [0] * len(self._changes)
        for at in range(len(self._changes) - 1, -1, -1):
            key = self._changes[at].key
            links[at] = newest.get(key, 0)
            newest[key] = at
        return links
