"""Copies a collection under a new id."""

from msgspec.structs import replace

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.consumer_groups import Groups
from kvstore.ports.redis.engine.cursors import Walk
from kvstore.ports.redis.engine.database import Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.scores import store_items
from kvstore.ports.redis.engine.stream import Stream
from kvstore.ports.redis.engine.tree import Tree


def copy_collection(database: Database, source: Collection, name: bytes) -> Work[None]:
    """Stores the copy, with the source's deadline, as the key `name`, which must not exist."""
    if source.kind == Kind.ZSET:
        database.check_records(source.size)
        items = (item for _, run in Tree(database, source).runs(0, source.size) for item in run)
        yield from store_items(database, name, items, source.deadline_ms)
        return
    target = replace(source, name=name, id=database.create(name, source.kind).id)
    copies = {Kind.HASH: _copy_hash, Kind.SET: _copy_set, Kind.LIST: _copy_list, Kind.STREAM: _copy_stream}
    yield from copies[source.kind](database, source, target)
    database.save(target)


def _copy_hash(database: Database, source: Collection, target: Collection) -> Work[None]:
    database.check_records(source.size)
    target.removed = 0
    for rows in Walk.of_members(database, source).pages():
        for key, value, _ in rows:
            database.put(target.members + key.removeprefix(source.members), value)
        yield from database.pace()


def _copy_set(database: Database, source: Collection, target: Collection) -> Work[None]:
    """Copies a set by reading its position index, which has no deleted records to skip."""
    database.check_records(2 * source.size)
    for rows in database.pages(source.order, layout.end_of(source.order), source.size):
        for key, member, _ in rows:
            position = key.removeprefix(source.order)
            database.put(target.order + position, member)
            database.put(target.members + member, position)
        yield from database.pace()


def _copy_list(database: Database, source: Collection, target: Collection) -> Work[None]:
    target.extra = yield from Tree(database, source).copy_pages(target.id)


def _copy_stream(database: Database, source: Collection, target: Collection) -> Work[None]:
    stream = Stream(database, source)
    target.extra = yield from stream.copy_pages(target.id)
    yield from Groups(stream).copy(target.id)
    database.note_bloated(target.name)
