"""Commands on hashes.

Each field is one record, keyed by a digest of the field's name. Its value starts with a sequence number, so
that a small hash can be returned in insertion order. The header's `last` is the latest sequence number."""

from typing import Final

from kvstore.ports.redis.engine import cursors, layout, long_doubles, picks
from kvstore.ports.redis.engine.arguments import integer, sum_of
from kvstore.ports.redis.engine.cursors import Walk
from kvstore.ports.redis.engine.database import PAGE_ROWS_MAX, Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.records import Row
from kvstore.ports.redis.engine.replies import OK, CommandError, Map, Pairs, Reply
from kvstore.ports.redis.engine.table import Arguments, command, wrong_arity

_NUMBER_BYTES: Final = 6
_ORDERED_SIZE_MAX: Final = 1024
"""Hashes with up to this many fields are returned in insertion order. Redis does so up to 512."""
_RANDOM_CANDIDATES: Final = 100


@command("hset", -4, "write")
def hset(database: Database, arguments: Arguments, name: str = "hset") -> Work[Reply]:
    if len(arguments) % 2 == 0:
        raise wrong_arity(name)
    header = database.open(arguments[0], Kind.HASH)
    size = header.size
    for at in range(1, len(arguments), 2):
        _write(database, header, arguments[at], arguments[at + 1])
        yield from database.pace()
    database.save(header)
    return header.size - size


@command("hmset", -4, "write")
def hmset(database: Database, arguments: Arguments) -> Work[Reply]:
    yield from hset(database, arguments, "hmset")
    return OK


@command("hsetnx", 4, "write")
def hsetnx(database: Database, arguments: Arguments) -> Work[Reply]:
    return 0 if hexists(database, arguments) else (yield from hset(database, arguments))


@command("hget", 3, "readonly")
def hget(database: Database, arguments: Arguments) -> bytes | None:
    return _read(database, database.collection(arguments[0], Kind.HASH), arguments[1])


@command("hmget", -3, "readonly")
def hmget(database: Database, arguments: Arguments) -> Work[Reply]:
    header = database.collection(arguments[0], Kind.HASH)
    values = []
    for field in arguments[1:]:
        value = _read(database, header, field)
        if value is not None:
            database.count_reply(len(value))
        values.append(value)
        yield from database.pace(1)
    return values


@command("hexists", 3, "readonly")
def hexists(database: Database, arguments: Arguments) -> Reply:
    header = database.collection(arguments[0], Kind.HASH)
    return int(_read(database, header, arguments[1], is_brief=True) is not None)


@command("hstrlen", 3, "readonly")
def hstrlen(database: Database, arguments: Arguments) -> Reply:
    return len(hget(database, arguments) or b"")


@command("hlen", 2, "readonly")
def hlen(database: Database, arguments: Arguments) -> Reply:
    header = database.collection(arguments[0], Kind.HASH)
    return 0 if header is None else header.size


@command("hdel", -3, "write")
def hdel(database: Database, arguments: Arguments) -> Work[Reply]:
    header = database.collection(arguments[0], Kind.HASH)
    if header is None:
        return 0
    count = 0
    for field in arguments[1:]:
        key = header.members + layout.hashed(field)
        if database.get(key, is_brief=True) is not None:
            database.delete(key)
            count += 1
        yield from database.pace()
    if count:
        header.size -= count
        header.removed += count
        database.save(header)
    return count


@command("hincrby", 4, "write")
def hincrby(database: Database, arguments: Arguments) -> Work[Reply]:
    increment = integer(arguments[2])
    value = hget(database, arguments)
    total = sum_of(0 if value is None else integer(value, "ERR hash value is not an integer"), increment)
    yield from hset(database, (*arguments[:2], b"%d" % total))
    return total


@command("hincrbyfloat", 4, "write")
def hincrbyfloat(database: Database, arguments: Arguments) -> Work[Reply]:
    database.work += long_doubles.WORK
    increment = long_doubles.parse(arguments[2])
    if increment is None:
        raise CommandError("ERR value is NaN or Infinity")
    value = hget(database, arguments)
    number = long_doubles.parse(b"0" if value is None else value, "ERR hash value is not a float")
    total = long_doubles.add(number, increment)
    yield from hset(database, (*arguments[:2], total))
    return total


@command("hgetall", 2, "readonly")
def hgetall(database: Database, arguments: Arguments) -> Work[Reply]:
    return Map((yield from _read_all(database, arguments[0])))


@command("hkeys", 2, "readonly")
def hkeys(database: Database, arguments: Arguments) -> Work[Reply]:
    return (yield from _read_all(database, arguments[0], has_values=False))


@command("hvals", 2, "readonly")
def hvals(database: Database, arguments: Arguments) -> Work[Reply]:
    return (yield from _read_all(database, arguments[0], has_fields=False))


@command("hscan", -3, "readonly")
def hscan(database: Database, arguments: Arguments) -> Work[Reply]:
    cursor = cursors.parse_cursor(arguments[1])
    header = database.collection(arguments[0], Kind.HASH)
    if header is None:
        return [b"0", []]
    options = cursors.parse_options(arguments[2:])
    walk = Walk.of_members(database, header)
    is_ordered = cursors.is_small(cursor, header.size)
    found: list[bytes] = []
    numbered: list[tuple[bytes, Arguments]] = []

    def take(row: Row) -> None:
        member = walk.name_of(row[0])
        if cursors.matches(database, options.pattern, member):
            parts = member, row[1][_NUMBER_BYTES:]
            database.count_reply(sum(map(len, parts)), len(parts))
            if is_ordered:
                numbered.append((row[1][:_NUMBER_BYTES], parts))
            else:
                found.extend(parts)

    cursor = yield from walk.page(cursor, cursors.page_size(header.size, options), take)
    found += (part for _, parts in sorted(numbered) for part in parts)
    return [b"%d" % cursor, found]


@command("hrandfield", -2, "readonly")
def hrandfield(database: Database, arguments: Arguments) -> Work[Reply]:
    count, has_values = picks.parse_count_and_option(arguments[1:], b"withvalues")
    header = database.collection(arguments[0], Kind.HASH)
    if header is None:
        return [] if len(arguments) > 1 else None
    database.check_reply(-count, -count)
    fields = yield from _some_fields(database, header, abs(count))
    picked: list[bytes] = []
    for position in picks.positions(database, len(fields), count):
        field = fields[position]
        for part in (field, _read(database, header, field) or b"") if has_values else (field,):
            database.count_reply(len(part))
            picked.append(part)
        yield from database.pace(1)
    if len(arguments) == 1:
        return picked[0]
    return Pairs(picked) if has_values else picked


def _read(
    database: Database, header: Collection | None, field: bytes, is_brief: bool = False
) -> bytes | None:
    stored = None if header is None else database.get(header.members + layout.hashed(field), is_brief)
    return None if stored is None else stored[_NUMBER_BYTES:]


def _write(database: Database, header: Collection, field: bytes, value: bytes) -> None:
    database.check_member(field)
    key = header.members + layout.hashed(field)
    stored = database.get(key, is_brief=True) if header.size else None
    if stored is None:
        header.size += 1
        header.last += 1
        stored = header.last.to_bytes(_NUMBER_BYTES)
    database.put(key, stored[:_NUMBER_BYTES] + value)


def _read_all(
    database: Database, name: bytes, *, has_fields: bool = True, has_values: bool = True
) -> Work[list[bytes]]:
    header = database.collection(name, Kind.HASH)
    if header is None:
        return []
    database.count_reply(0, header.size)
    walk = Walk.of_members(database, header, is_brief=not has_values)
    is_ordered = header.size <= _ORDERED_SIZE_MAX
    width = has_fields + has_values
    numbers: list[bytes] = []
    found: list[bytes] = []
    left = header.size
    for rows in walk.pages(rows_max=min(left, PAGE_ROWS_MAX)):
        parts = [b""] * (width * len(rows))
        if has_fields:
            parts[::width] = walk.names_of(rows)
        if has_values:
            parts[width - 1 :: width] = [stored[_NUMBER_BYTES:] for _, stored, _ in rows]
        database.count_reply(sum(map(len, parts)), len(parts) - len(rows))
        found += parts
        if is_ordered:
            numbers += [stored[:_NUMBER_BYTES] for _, stored, _ in rows]
        left -= len(rows)
        if not left:
            break
        yield from database.pace()
    if is_ordered:
        order = sorted(range(len(numbers)), key=numbers.__getitem__)
        for first in range(width):
            column = found[first::width]
            found[first::width] = [column[at] for at in order]
    return found


def _some_fields(database: Database, header: Collection, count: int) -> Work[list[bytes]]:
    """Returns at least `count` fields, or all if there are fewer, by scanning from a random position."""
    count = min(max(count, _RANDOM_CANDIDATES), header.size)
    walk = Walk.of_members(database, header, is_brief=True)
    fields: list[bytes] = []
    size_bytes = 0
    for rows in walk.pages_from_anywhere(_RANDOM_CANDIDATES):
        page = [walk.name_of(key) for key, _, _ in rows]
        fields += page
        if len(fields) >= count:
            break
        size_bytes += sum(map(len, page))
        database.check_reply(size_bytes)
        yield from database.pace()
    return fields
