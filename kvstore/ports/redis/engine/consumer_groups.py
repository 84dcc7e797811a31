"""Stores a stream's consumer groups, their consumers and their pending entries.

Each row below is a *part*: one record that holds the root of a tree of items. On the left is its id, made of
its owner's id, a literal letter and perhaps a number. So everything in a stream, a group or a consumer shares
an id prefix, and one record can mark all of it for deletion in the background.

    stream id, G            the names of the groups, each with its number
    stream id, g, number    a group, with its pending entries by id
    group id, C             the names of the group's consumers, each with its number
    group id, c, number     a consumer, with the ids of its pending entries

Numbers have 6 bytes and are never used twice. Times are in milliseconds of the group's clock, which is the
shard clock without the jumps that a restore or a standby gives it.

These records change without the stream's header: only commands write them, and an acknowledgement must not
wake the blocked readers. The entries of a deleted consumer stay in the group's tree, where they no longer
count, and each later write, poll or `tidy` removes 200 of them. A group notices a jump of the shard clock
by comparing it with the wall clock.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Final

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.arguments import INTEGER_MAX
from kvstore.ports.redis.engine.database import Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.stream import ID_BYTES, ID_MAX, IdTree, Stream, id_of

PURGED_MAX: Final = 200
"""Each write of a consumer group cleans up at most this many pending entries of deleted consumers."""
_PURGING_BYTES_MAX: Final = 256 << 10
"""A MULTI or script that has written this much skips the cleanup of deleted consumers, to stay in limits."""
_JUMP_MS: Final = 2000
"""A restore can make the shard's clock jump ahead, which must not count as consumers' idle time. A jump is
assumed if, between two writes of a consumer group, the shard's clock has advanced this much more than the
wall clock."""
_OPEN_CONSUMERS_MAX: Final = 256
_PAGE_ENTRIES: Final = 500
_NUMBER_BYTES: Final = 6
_END_OF_NAME: Final = b"\0\0"


class _Record(Struct, array_like=True, gc=False):
    size: int = 0
    top: bytes = b""


class _NamesRecord(_Record):
    last_number: int = 0


class _GroupRecord(_Record):
    last_id: bytes = b""
    read_count: int | None = None
    """Redis' `entries-read`: how many entries were ever added up to `last_id`, if that is known."""
    pending_count: int = 0
    leaving: list[int] = []
    """The numbers of deleted consumers whose formerly pending entries are not yet cleaned up."""
    skipped_ms: int = 0
    """The total by which the shard's clock has jumped ahead of the wall clock, as after a restore. The
    group's clock leaves it out, so that a jump does not lengthen idle times."""
    written_ms: tuple[int, int] | None = None
    """The shard clock and the wall clock when the group was last written."""


class _ConsumerRecord(_Record):
    name: bytes = b""
    seen_ms: int = 0


class Pending(Struct, frozen=True, gc=False):
    """An entry that was delivered and not yet acknowledged."""

    id: int
    consumer: int
    delivered_ms: int
    delivery_count: int

    def item(self) -> bytes:
        rest = self.consumer, self.delivered_ms, min(self.delivery_count, INTEGER_MAX)
        return self.id.to_bytes(ID_BYTES) + _encode(rest)


_encode: Final = msgpack.Encoder().encode
_decode_pending: Final = msgpack.Decoder(tuple[int, int, int]).decode


def _pending_of(item: bytes) -> Pending:
    return Pending(id_of(item), *_decode_pending(item[ID_BYTES:]))


class _Part[R: _Record]:
    def __init__(self, database: Database, id_: bytes, shape: type[R]) -> None:
        self.database = database
        self.id = id_
        self._stored = database.get(layout.MEMBERS + id_)
        record = self.record = shape() if self._stored is None else msgpack.decode(self._stored, type=shape)
        header = Collection(b"", Kind.STREAM, id_, size=record.size, extra=record.top)
        self.tree = IdTree(database, header, is_nested=True)

    def save(self) -> Work[None]:
        yield from self.tree.save()
        self.record.size, self.record.top = self.tree.size, self.tree.header.extra
        if (encoded := _encode(self.record)) != self._stored:
            self.database.put(layout.MEMBERS + self.id, encoded)
            self._stored = encoded

    def copy(self, stream_id: bytes) -> Work[None]:
        """Copies this record and its tree's pages to another stream. The caller copies the records that it
        owns, such as a group's consumers."""
        if self._stored is not None:
            id_ = stream_id + self.id[layout.ID_BYTES :]
            top = yield from self.tree.copy_pages(id_)
            self.database.put(layout.MEMBERS + id_, _encode(replace(self.record, top=top)))

    def drop(self) -> None:
        """Deletes this record, and marks everything stored under its id for deletion in the background."""
        self.database.delete(layout.MEMBERS + self.id)
        self.database.put(layout.DROPPED + self.id, b"")


class _Names(_Part[_NamesRecord]):
    """Maps the names of groups or consumers to their numbers, sorted by name."""

    def __init__(self, database: Database, id_: bytes) -> None:
        super().__init__(database, id_, _NamesRecord)

    def number_of(self, name: bytes) -> int | None:
        position = self.tree.find(_sortable(name))
        return None if position is None else int.from_bytes(self.tree.item(position)[-_NUMBER_BYTES:])

    def __iter__(self) -> Iterator[tuple[bytes, int]]:
        for _, items in self.tree.runs(0, self.tree.size):
            for item in items:
                name = item[: -len(_END_OF_NAME) - _NUMBER_BYTES].replace(b"\0\1", b"\0")
                yield name, int.from_bytes(item[-_NUMBER_BYTES:])

    def add(self, name: bytes) -> Work[int]:
        self.database.check_member(name, "name")
        self.record.last_number += 1
        position = self.tree.rank(key := _sortable(name))
        self.tree.replace(position, position, [key + self.record.last_number.to_bytes(_NUMBER_BYTES)])
        yield from self.save()
        return self.record.last_number

    def remove(self, name: bytes) -> Work[None]:
        position = self.tree.rank(_sortable(name))
        self.tree.replace(position, position + 1)
        yield from self.save()


def _sortable(name: bytes) -> bytes:
    """Encodes a name so that it keeps its order, and is not a prefix of another."""
    return name.replace(b"\0", b"\0\1") + _END_OF_NAME


class Groups:
    """The groups of one stream, in the order of their names."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._names = _Names(stream.database, stream.header.id + b"G")

    def __len__(self) -> int:
        return self._names.tree.size

    def __iter__(self) -> Iterator[tuple[bytes, Group]]:
        return ((name, Group(self._stream, number)) for name, number in self._names)

    def find(self, name: bytes) -> Group | None:
        number = self._names.number_of(name)
        return None if number is None else Group(self._stream, number)

    def create(self, name: bytes) -> Work[Group]:
        return Group(self._stream, (yield from self._names.add(name)))

    def destroy(self, name: bytes, group: Group) -> Work[None]:
        group.drop()
        yield from self._names.remove(name)

    def copy(self, stream_id: bytes) -> Work[None]:
        """Gives another stream these groups, with their consumers and pending entries."""
        yield from self._names.copy(stream_id)
        for _, group in self:
            yield from group.copy(stream_id)
            yield from (names := group.names()).copy(stream_id)
            for number in chain(group.record.leaving, (each for _, each in names)):
                yield from group.consumer(number).copy(stream_id)
                yield from group.pace(2)
            yield from group.pace(4)


type Consumer = _Part[_ConsumerRecord]


class Group(_Part[_GroupRecord]):
    """One consumer group, loaded for one command. Consumers are identified by number. Call `save` after
    changing the group, and `pace` in loops to yield to the event loop."""

    def __init__(self, stream: Stream, number: int) -> None:
        super().__init__(
            stream.database, stream.header.id + b"g" + number.to_bytes(_NUMBER_BYTES), _GroupRecord
        )
        self.stream = stream
        self._open: dict[int, Consumer] = {}
        self._changed: dict[int, Consumer] = {}
        record, records = self.record, self.database.records
        if record.written_ms is not None:
            wall_passed_ms = records.wall_ms - record.written_ms[1]
            gained_ms = records.now_ms - record.written_ms[0] - wall_passed_ms
            # Leave jumps of the shard's clock out of idle times, unless it was the wall clock that went back.
            if gained_ms >= _JUMP_MS and wall_passed_ms >= 0:
                record.skipped_ms += gained_ms
        record.written_ms = records.now_ms, records.wall_ms
        self.now_ms = records.now_ms - record.skipped_ms

    def idle_ms(self, since_ms: int) -> int:
        return max(self.now_ms - since_ms, 0)

    @property
    def last_id(self) -> int:
        return int.from_bytes(self.record.last_id)

    @last_id.setter
    def last_id(self, id_: int) -> None:
        self.record.last_id = id_.to_bytes(ID_BYTES)

    def advance(self, ids: Sequence[int]) -> None:
        """Moves the group's read position past the stream's next entries, which have these ids."""
        stream, count, gap = self.stream, self.record.read_count, self.stream.last_gap()
        if count is not None and gap < ids[0]:
            count += len(ids)
        elif (count := stream.added_up_to(ids[0])) is not None and gap < 0:
            count += len(ids) - 1
        else:
            count = stream.added_up_to(ids[-1])
        self.last_id, self.record.read_count = ids[-1], count and min(count, INTEGER_MAX)

    def lag(self) -> int:
        """Returns how many of the stream's entries follow the last delivered one."""
        return self.stream.size - self.stream.count_below(self.last_id + 1)

    def names(self) -> _Names:
        return _Names(self.database, self.id + b"C")

    def consumer(self, number: int) -> Consumer:
        if number not in self._open:
            id_ = self.id + b"c" + number.to_bytes(_NUMBER_BYTES)
            self._open[number] = _Part(self.database, id_, _ConsumerRecord)
            self.database.work += 2
        return self._open[number]

    def _changing(self, number: int) -> Consumer:
        consumer = self._changed[number] = self.consumer(number)
        return consumer

    def mark_active(self, name: bytes) -> Work[int]:
        """Notes that a consumer is active now, and creates it if needed. Returns its number."""
        names = self.names()
        if (number := names.number_of(name)) is None:
            number = yield from names.add(name)
            self.database.notify(b"xgroup-createconsumer", self.stream.header.name)
        record = self._changing(number).record
        record.name, record.seen_ms = name, self.now_ms
        return number

    def delete_consumer(self, name: bytes, number: int) -> Work[int]:
        """Deletes a consumer, and returns its number of pending entries. Those are cleaned up later."""
        count = self.consumer(number).tree.size
        yield from self.names().remove(name)
        self.database.notify(b"xgroup-delconsumer", self.stream.header.name)
        self.record.pending_count -= count
        if count:
            self.record.leaving.append(number)
        else:
            self.consumer(number).drop()
        return count

    def pending(self, id_: int) -> Pending | None:
        position = self.tree.position_of(id_)
        found = None if position is None else _pending_of(self.tree.item(position))
        return None if found is None or found.consumer in self.record.leaving else found

    def pending_page(
        self, low: int, high: int = ID_MAX, count_max: int = 1, consumer: int | None = None
    ) -> Work[list[Pending]]:
        """Returns the first pending entries of a range, of all consumers or of one. It may return fewer than
        `count_max`, so only an empty list means that there are no more."""
        count_max = min(count_max, _PAGE_ENTRIES)
        if consumer is None and not self.record.leaving:
            page = [_pending_of(item) for item in _items(self.tree, low, high, count_max)]
            yield from self.pace(len(page) // 4)
            return page
        # The group's own list may hold many entries of deleted consumers, so read each live consumer's list.
        ids: list[bytes] = []
        for number in (each for _, each in self.names()) if consumer is None else (consumer,):
            ids = sorted([*ids, *_items(self.consumer(number).tree, low, high, count_max)])[:count_max]
            yield from self.pace(len(ids) // 32)
        page = []
        for id_ in ids:
            page.append(_pending_of(self.tree.item(self.tree.rank(id_))))
            yield from self.pace(2)
        return page

    def set_pending(self, new: Pending) -> None:
        """Adds a pending entry, or updates its consumer, delivery time and delivery count."""
        old = self.pending(new.id)
        if old is None:
            self.record.pending_count += 1
        elif old.consumer != new.consumer:
            _remove(self._changing(old.consumer).tree, new.id)
        if old is None or old.consumer != new.consumer:
            _put(self._changing(new.consumer).tree, new.id.to_bytes(ID_BYTES))
        _put(self.tree, new.item())

    def add_delivered(self, ids: Sequence[int], consumer: int) -> Work[None]:
        """Marks the entries that a consumer has just read with `>` as pending for that consumer."""
        delivered = (Pending(id_, consumer, self.now_ms, 1) for id_ in ids)
        if self.tree.count_below(ids[0]) < self.tree.size:
            # Appending would break the order, as higher ids are pending: after XGROUP SETID or XCLAIM FORCE.
            for each in delivered:
                self.set_pending(each)
                yield from self.pace()
            return
        own = self._changing(consumer).tree
        own.replace(own.size, own.size, [id_.to_bytes(ID_BYTES) for id_ in ids])
        self.tree.replace(self.tree.size, self.tree.size, [each.item() for each in delivered])
        self.record.pending_count += len(ids)
        yield from self.pace(len(ids) // 4)

    def remove_pending(self, old: Pending) -> None:
        _remove(self.tree, old.id)
        _remove(self._changing(old.consumer).tree, old.id)
        self.record.pending_count -= 1

    def pace(self, work: int = 1) -> Work[None]:
        """Yields to the event loop when due, and saves and unloads consumers if too many are in memory."""
        if len(self._open) > _OPEN_CONSUMERS_MAX:
            yield from self._close_consumers()
        yield from self.database.pace(work)

    def save(self) -> Work[None]:
        if self.record.leaving and self.database.written_bytes < _PURGING_BYTES_MAX:
            yield from self._purge()
        if self.record.leaving:
            self.database.note_bloated(self.stream.header.name)
        yield from self._close_consumers()
        yield from super().save()

    def _close_consumers(self) -> Work[None]:
        for consumer in self._changed.values():
            yield from consumer.save()
            yield from self.database.pace(1)
        self._open, self._changed = {}, {}

    def _purge(self) -> Work[None]:
        """Removes some entries of deleted consumers, and then those consumers' own records."""
        leaving, left = self.record.leaving, PURGED_MAX
        while leaving and left > 0:
            consumer = self._changing(number := leaving[-1])
            ids = _items(consumer.tree, 0, ID_MAX, left)
            for id_ in ids:
                position = self.tree.find(id_)
                # The entry may since have been delivered to another consumer, and even acknowledged.
                if position is not None and _pending_of(self.tree.item(position)).consumer == number:
                    self.tree.replace(position, position + 1)
                yield from self.database.pace(2)
            consumer.tree.replace(0, len(ids))
            if not consumer.tree.size:
                self._changed.pop(leaving.pop()).drop()
            left -= len(ids) + 1


class PendingWalk:
    """Iterates over at most `count_max` pending entries in an id range, of all consumers or of one. The
    caller may change or remove the entry that it got last."""

    def __init__(
        self, group: Group, low: int, high: int, count_max: int, consumer: int | None = None
    ) -> None:
        self._group, self._consumer = group, consumer
        self._low, self._high, self._left = low, high, count_max
        self._page: list[Pending] = []

    def next(self) -> Work[Pending | None]:
        if not self._page and self._left > 0:
            page = yield from self._group.pending_page(self._low, self._high, self._left, self._consumer)
            self._page = page[::-1]
            self._left -= len(page)
        if not self._page:
            return None
        self._low = self._page[-1].id + 1
        yield from self._group.pace(2)
        return self._page.pop()


def has_leaving_consumers(key: bytes, value_of: Callable[[bytes], bytes]) -> bool:
    """Whether this record of a stream is a group that still has pending entries of deleted consumers."""
    is_group = layout.without_id(key)[:-_NUMBER_BYTES] == layout.MEMBERS + b"g"
    return is_group and bool(msgpack.decode(value_of(key), type=_GroupRecord).leaving)


def _items(tree: IdTree, low: int, high: int, count_max: int) -> list[bytes]:
    return [item for _, run in tree.runs(*tree.span(low, high, count_max)) for item in run]


def _put(tree: IdTree, item: bytes) -> None:
    start, stop = tree.span(id_of(item), id_of(item), 1)
    tree.replace(start, stop, [item])


def _remove(tree: IdTree, id_: int) -> None:
    position = tree.count_below(id_)
    tree.replace(position, position + 1)
