"""Runs a tree of etcd's requests without changing the tablet, the database of one replica.

As in etcd, all compares are judged first, the nested ones too. Then the requests of the chosen branches are
checked, and then they run in order. Their writes are only collected, so a tree that is refused half way has
no effect. The limits here decide results, so they are part of the log's format.
"""

import heapq
import operator
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, Protocol

from kvstore.store.etcd import range_cache, selection, tree
from kvstore.store.etcd.ops import TreeResult
from kvstore.store.etcd.range_cache import CachedRange
from kvstore.store.etcd.space import PREFIX, KeyValue, lease_id, row_of, stored_range
from kvstore.store.etcd.tree import Compare, Delete, Put, Range, Tree, Txn
from kvstore.store.format import keys, records
from kvstore.store.format.records import NO_ATTRIBUTES, NO_FLOOR, Attributes, KeySpace, key_space_of
from kvstore.store.key_index import tree as key_index
from kvstore.store.kv.attachments import LeaseRecord
from kvstore.store.ops import Packed
from kvstore.store.results import (
    COMPACTED,
    IN_FUTURE,
    KEY_NOT_FOUND,
    LEASE_NOT_FOUND,
    OK,
    TOO_MUCH,
    WRITTEN_TWICE,
    Refusal,
)
from kvstore.store.slices import Steps, at_once

DELETED_KEYS_MAX: Final = 10_000
READ_KEYS_MAX: Final = 50_000
READ_BYTES_MAX: Final = 8 << 20
"""A request may read this many bytes. Keys that it deletes or replaces count as read."""
VISITED_BYTES_MAX: Final = 1 << 30
"""A higher limit for requests that run as `EtcdLargeTxn` or a related op. Values that such a request only
compares, replaces or deletes count against this limit instead of `READ_BYTES_MAX`. They take time and disk
space, but do not stay in memory."""
LARGE_DELETED_KEYS_MAX: Final = 250_000
DELETED_NAME_BYTES_MAX: Final = 64 << 20
"""An `EtcdLargeTxn` or a related op may delete `LARGE_DELETED_KEYS_MAX` keys, whose names may total this many
bytes. The deleted keys count against the limits on reading only if they are returned. The two limits here
keep the final atomic write short, which holds every name and cannot pause."""
KEPT_BYTES_MAX: Final = 2048
"""The record of a deleted key stays in memory if it has at most this many bytes, and is among the first
`DELETED_KEYS_MAX` that the request deletes. Other records are read again when they are needed."""
SCAN_COST: Final = 32
"""Beginning to read a range counts as reading this many keys."""

_RELATIONS: Final = (operator.eq, operator.gt, operator.lt, operator.ne)
"""The comparison functions, indexed by `Compare.relation`."""
_TARGETS: Final = tuple(
    map(operator.attrgetter, ("version", "create_revision", "mod_revision", "value", "lease"))
)
"""The getters of the compared field, indexed by `Compare.target`."""
_ABSENT: Final = KeyValue(b"", b"", 0, 0, 0, 0)


class Tablet(Protocol):
    """The state before the tree. A head is the record of a key's newest version."""

    revision: int
    compacted: int

    def get(self, record_key: bytes) -> bytes | None: ...

    def head(self, record_key: bytes) -> bytes | None: ...

    def long_scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]: ...

    def spend(self) -> bool:
        """Counts the work for one key, and returns whether the evaluation should pause."""


class _Refused(Exception):
    """Ends an evaluation with a failed result."""

    def __init__(self, *result: Any) -> None:
        self.refusal = Refusal(list(result))


class _Chosen(NamedTuple):
    """A Txn whose compares have been evaluated, with the branch that they chose."""

    succeeded: bool
    branch: list[Range | Put | Delete | _Chosen]


class Evaluation:
    """Runs one tree. `read_page` reads the beginning of a range at a revision; without it, ranges at the
    newest revision are read whole, and earlier ones are left for the caller to read. `find_cached` returns a
    range as `tablet` has it, if that is cached."""

    def __init__(
        self,
        tablet: Tablet,
        read_page: Callable[[Range, int], Packed] | None = None,
        *,
        is_large: bool = False,
        is_counting: bool = False,
        find_cached: Callable[[Range], CachedRange | None] = lambda request: None,
    ) -> None:
        self._is_large = is_large
        self._is_counting = is_counting
        self._tablet = tablet
        self._read_page = read_page
        self._find_cached = find_cached
        self._last_request: Range | Put | Delete | None = None
        self.writes: dict[bytes, bytes | None] = {}
        """The new head of each key that the tree has changed, or None if it has deleted the key."""
        self.kept: dict[bytes, bytes] = {}
        """The last stored records of some deleted keys, so that they need not be read again."""
        self.deleted_count = self._deleted_name_bytes = 0
        self._put_keys: list[bytes] = []
        """The keys that the tree has put, sorted."""
        self._read_keys = self._read_bytes = self._visited_bytes = 0

    def result_of(self, packed: Packed | Tree) -> TreeResult | Refusal:
        """After a refusal, `writes` must be ignored."""
        return at_once(self.steps(packed))

    def steps(self, packed: Packed | Tree) -> Steps[TreeResult | Refusal]:
        """Like `result_of`, but as a generator that yields wherever the work may pause."""
        root = tree.unpack(packed)
        try:
            if isinstance(root, Txn):
                leaves: list[Range | Put | Delete] = []
                chosen = yield from self._choose(root, leaves)
                self._last_request = leaves[-1] if leaves else None
                yield from self._check(leaves)
                response = yield from self._run(chosen)
            else:
                if isinstance(root, Put) and root.lease:
                    self._lease(root.lease)
                elif isinstance(root, Range) and root.revision > 0:
                    self._check_revision(root.revision)
                response = yield from self._run(root)
        except _Refused as refused:
            return refused.refusal
        return TreeResult(OK, self._revision, bool(self.writes), [response])

    @property
    def _revision(self) -> int:
        return self._tablet.revision + bool(self.writes)

    # ---- before any write ------------------------------------------------------------------------

    def _choose(self, txn: Txn, leaves: list[Range | Put | Delete]) -> Steps[_Chosen]:
        chosen = _Chosen((yield from self._all_hold(txn.compares)), [])
        for request in map(tree.unpack, txn.success if chosen.succeeded else txn.failure):
            if isinstance(request, Txn):
                chosen.branch.append((yield from self._choose(request, leaves)))
            else:
                chosen.branch.append(request)
                leaves.append(request)
        return chosen

    def _all_hold(self, compares: list[Packed]) -> Steps[bool]:
        for each in compares:
            if not (yield from self._holds(Compare(*each[1:]))):
                return False
        return True

    def _holds(self, compare: Compare) -> Steps[bool]:
        relation, target = _RELATIONS[compare.relation], _TARGETS[compare.target]
        values = self._tablet if compare.target == tree.VALUE else records.NO_VALUES
        is_empty = True
        for found in self._heads(compare.key, compare.range_end, is_copied=False):
            is_empty = False
            if self._tablet.spend():
                yield
            if not relation(target(KeyValue(*row_of(*found, values))), compare.operand):
                return False
        return not is_empty or (compare.target != tree.VALUE and relation(target(_ABSENT), compare.operand))

    def _check(self, leaves: list[Range | Put | Delete]) -> Steps[None]:
        """Checks the requests in etcd's order, which decides which of several errors is reported."""
        for put in leaves:
            if isinstance(put, Put):
                if self._tablet.spend():
                    yield
                needs_key = put.ignore_value or put.ignore_lease
                if needs_key and self._head(PREFIX + put.key, is_copied=False) is None:
                    raise _Refused(KEY_NOT_FOUND)
                if put.lease:
                    self._lease(put.lease)
        for request in leaves:
            if isinstance(request, Range) and request.revision:
                self._check_revision(request.revision)

    def _check_revision(self, revision: int) -> None:
        tablet = self._tablet
        if revision > tablet.revision:
            raise _Refused(IN_FUTURE, tablet.revision)
        space = key_space_of(tablet.get(keys.ETCD))
        floor = floor_of(space, tablet.compacted)
        if revision < floor:
            raise _Refused(COMPACTED, floor)
        if space and space.gap and space.gap[0] < revision < space.gap[1]:
            raise _Refused(COMPACTED, space.gap[1])

    def _lease(self, number: int) -> bytes:
        if (lease := lease_attribute(self._tablet, number)) is None:
            raise _Refused(LEASE_NOT_FOUND)
        return lease

    # ---- the requests ----------------------------------------------------------------------------

    def _run(self, request: Range | Put | Delete | _Chosen) -> Steps[Packed]:
        if self._tablet.spend():
            yield
        if isinstance(request, Put):
            return self._put(request)
        if isinstance(request, Range):
            return (yield from self._range(request))
        if isinstance(request, Delete):
            return (yield from self._delete(request))
        responses = []
        for each in request.branch:
            response = yield from self._run(each)
            responses.append(response)
        return [request.succeeded, responses]

    def _put(self, put: Put) -> Packed:
        key = PREFIX + put.key
        if key in self.writes:
            raise _Refused(WRITTEN_TWICE)
        old = self._head(key, is_copied=put.prev_kv or put.ignore_value)
        value = put.value
        attributes = Attributes(lease=self._lease(put.lease)) if put.lease else NO_ATTRIBUTES
        if put.ignore_value or put.ignore_lease:
            if old is None:
                raise _Refused(KEY_NOT_FOUND)
            value = records.value_and_attributes(old, self._tablet)[0] if put.ignore_value else value
            attributes = records.attributes_of(old) if put.ignore_lease else attributes
        revision = self._tablet.revision + 1
        _, _, create_revision, version = (0, 0, revision, 0) if old is None else records.unpack_head(old)
        self.writes[key] = records.pack_head(revision, create_revision, version + 1, value, attributes)
        insort(self._put_keys, key)
        return [revision, row_of(key, old, self._tablet) if put.prev_kv and old is not None else None]

    def _delete(self, delete: Delete) -> Steps[Packed]:
        prevs: list[Packed] = []
        count_before = self.deleted_count
        count_max = LARGE_DELETED_KEYS_MAX if self._is_large else DELETED_KEYS_MAX
        for key, head in self._heads(delete.key, delete.range_end, is_copied=delete.prev_kv):
            if self.deleted_count == count_max:
                raise _Refused(TOO_MUCH, "deleted keys", count_max)
            if key in self.writes:
                raise _Refused(WRITTEN_TWICE)
            self.writes[key] = None
            self.deleted_count += 1
            if len(head) <= KEPT_BYTES_MAX and self.deleted_count <= DELETED_KEYS_MAX:
                self.kept[key] = head
            if delete.prev_kv:
                prevs.append(row_of(key, head, self._tablet))
            elif self._is_large:
                self._count_as_deleted(len(key) - len(PREFIX))
            if self._tablet.spend():
                yield
        return [self._revision, self.deleted_count - count_before, prevs]

    def _count_as_deleted(self, name_bytes: int) -> None:
        """Counts a deleted key against the limit of deleted names, instead of the limit of keys read."""
        self._count(-1, -name_bytes)
        self._deleted_name_bytes += name_bytes
        if self._deleted_name_bytes > DELETED_NAME_BYTES_MAX:
            raise _Refused(TOO_MUCH, "bytes in the names of deleted keys", DELETED_NAME_BYTES_MAX)

    def _range(self, request: Range) -> Steps[Packed]:
        if self._read_page is not None:
            return self._read_page(request, request.revision if request.revision > 0 else self._revision)
        if request.revision > 0:
            # The cost of reading history depends on its layout, which must not decide a result.
            return [self._revision, [], 0, request.key]
        if self._is_counting and request.range_end:
            return self._cached_range(request) or (yield from self._counted_range(request))
        rows = []
        values = self._tablet if selection.needs_values(request) else records.NO_VALUES
        for key, head in self._heads(request.key, request.range_end, is_copied=True):
            rows.append(row_of(key, head, values))
            if self._tablet.spend():
                yield
        wanted = [] if request.count_only else selection.candidates(request, rows)
        return [self._revision, wanted, len(rows), None]

    def _cached_range(self, request: Range) -> Packed | None:
        """Answers like `_counted_range`, or returns None. It counts nothing against the limits. So it answers
        only if no request follows, and if even the largest cached range would stay within them. A scan meets
        the stored keys and the tree's own, and each of the two kinds fits into a cached range."""
        if not (
            request is self._last_request
            and range_cache.is_worth_caching(request)
            and len(self.writes) <= range_cache.ROWS_MAX
            and self._read_keys + SCAN_COST + 2 * range_cache.ROWS_MAX <= READ_KEYS_MAX
            and self._read_bytes + 2 * range_cache.BYTES_MAX <= READ_BYTES_MAX
            and self._visited_bytes + 2 * range_cache.BYTES_MAX <= VISITED_BYTES_MAX
        ):
            return None
        stored = self._find_cached(request)
        cached = stored and stored.after((keys.HEAD + key, head) for key, head in self.writes.items())
        return None if cached is None else cached.response(request, self._revision)

    def _counted_range(self, request: Range) -> Steps[Packed]:
        """Evaluates a Range, keeping in memory only the rows that may be returned. The response also needs
        the number of all keys in the range. If the key index can supply that number, the scan stops one key
        after the needed rows; otherwise it goes on counting to the end."""
        needed, needs_values = selection.rows_needed(request), selection.needs_values(request)
        rows, count = [], 0
        values, spend = self._tablet if needs_values else records.NO_VALUES, self._tablet.spend
        for key, head in self._heads(request.key, request.range_end, is_copied=False):
            if count < needed:
                rows.append(row := row_of(key, head, values))
                if not needs_values:
                    row[1] = b""
                elif row[1]:
                    self._count(0, len(row[1]))
            elif count == needed and (total := self._indexed_count(request)) is not None:
                count = total
                break
            count += 1
            if spend():
                yield
        return [self._revision, selection.candidates(request, rows), count, None]

    def _indexed_count(self, request: Range) -> int | None:
        start, end = stored_range(request.key, request.range_end)
        count = key_index.count(self._tablet.get, start, end)
        if count is None:
            return None
        self._count(len(self.writes) // SCAN_COST, 0)
        for key, head in self.writes.items():
            if start <= key < end:
                # A key that this request has deleted lowers the count. A key that it has put raises the count
                # only if the key is new, which a version of 1 shows.
                count += -1 if head is None else records.unpack_head(head)[3] == 1
        return count

    # ---- the keys, with the writes so far --------------------------------------------------------

    def _head(self, key: bytes, *, is_copied: bool) -> bytes | None:
        """Returns the key's newest record, and counts it against the limits. `is_copied` means that its value
        stays in memory, in the response or in a new record."""
        head = self.writes[key] if key in self.writes else self._tablet.head(keys.HEAD + key)
        if head is not None:
            self._count_head(key, head, is_copied)
        return head

    def _heads(self, key: bytes, range_end: bytes, *, is_copied: bool) -> Iterator[tuple[bytes, bytes]]:
        start, end = stored_range(key, range_end)
        if not range_end:
            head = self._head(start, is_copied=is_copied)
            return iter(() if head is None else ((start, head),))
        self._count(SCAN_COST, 0)
        return self._scan(start, end, is_copied) if start < end else iter(())

    def _scan(self, start: bytes, end: bytes, is_copied: bool) -> Iterator[tuple[bytes, bytes]]:
        writes = self.writes
        stored = self._tablet.long_scan(keys.HEAD + start, keys.HEAD + end)
        put_keys = self._put_keys[bisect_left(self._put_keys, start) : bisect_left(self._put_keys, end)]
        written = [(keys.HEAD + key, head) for key in put_keys if (head := writes[key])]
        last = None
        # If a key is both written and stored, `merge` yields the written version first.
        for record_key, head in heapq.merge(written, stored, key=operator.itemgetter(0)):
            key = record_key[1:]
            is_current = key not in writes or (key != last and writes[key] is not None)
            # A key that is skipped here is not yielded, so the caller gets no chance to pause after it. To
            # bound that work, count it as copied, which charges it to the stricter limit `READ_BYTES_MAX`.
            self._count_head(key, head, is_copied or not is_current)
            if is_current:
                yield key, head
            last = key

    def _count_head(self, key: bytes, head: bytes, is_copied: bool) -> None:
        key_bytes, value_bytes = len(key) - len(PREFIX), records.whole_bytes(head) - records.HEAD_BYTES
        if is_copied or not self._is_large:
            self._count(1, key_bytes + value_bytes)
            return
        self._count(1, key_bytes)
        self._visited_bytes += value_bytes
        if self._visited_bytes > VISITED_BYTES_MAX:
            raise _Refused(TOO_MUCH, "bytes that are compared, replaced or deleted", VISITED_BYTES_MAX)

    def _count(self, key_count: int, byte_count: int) -> None:
        self._read_keys += key_count
        self._read_bytes += byte_count
        if self._read_bytes > READ_BYTES_MAX:
            things = "bytes that are read" if self._is_large else "bytes that are read, replaced or deleted"
            raise _Refused(TOO_MUCH, things, READ_BYTES_MAX)
        if self._read_keys > READ_KEYS_MAX:
            raise _Refused(TOO_MUCH, "keys that are read", READ_KEYS_MAX)


def lease_attribute(tablet: Tablet, number: int) -> bytes | None:
    """Returns the `Attributes.lease` of a key that has this lease, or None if there is no such lease."""
    stored_id = lease_id(number)
    record = tablet.get(keys.lease(stored_id))
    return None if record is None else keys.number(LeaseRecord.unpack(record).generation) + stored_id


def floor_of(space: KeySpace | None, compacted: int) -> int:
    """The oldest revision that etcd's clients may read. `compacted` is the oldest that the shard has."""
    return max(NO_FLOOR if space is None else space.floor, compacted or NO_FLOOR)
