"""Commands on sets.

Members are numbered from 0 to `size - 1` without gaps: when one is removed, the last takes its position. Each
member has two records, from member to position and back. So picking a random member takes one read, and a
scan never has to skip deleted records."""

import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from kvstore.ports.redis.engine import cursors, picks, pops
from kvstore.ports.redis.engine.arguments import (
    SYNTAX_ERROR,
    check_option_count,
    count,
    integer_between,
    is_integer,
)
from kvstore.ports.redis.engine.database import Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Reply, Set
from kvstore.ports.redis.engine.table import ALL_KEYS, TWO_KEYS, Arguments, command

NEGATIVE_LIMIT: Final = "ERR LIMIT can't be negative"
POSITION_BYTES: Final = 6


class Members:
    """The members of one set. A missing key counts as an empty set, and the first `add` creates it."""

    def __init__(self, database: Database, name: bytes) -> None:
        self._database = database
        self._header = database.collection(name, Kind.SET) or Collection(name, Kind.SET, b"")
        self._is_changed = False

    @property
    def size(self) -> int:
        return self._header.size

    def __contains__(self, member: bytes) -> bool:
        return self._position_of(member) is not None

    def at(self, position: int) -> bytes:
        member = self._database.get(self._key_at(position))
        assert member is not None
        return member

    def pages(self) -> Iterator[list[bytes]]:
        for rows in self._database.pages(self._key_at(0), self._key_at(self.size), self.size):
            yield [member for _, member, _ in rows]

    def add(self, member: bytes) -> bool:
        self._database.check_member(member)
        if member in self:
            return False
        if not self._header.id:
            self._header = self._database.create(self._header.name, Kind.SET)
        self._place(member, self.size)
        self._header.size += 1
        self._is_changed = True
        return True

    def remove(self, member: bytes) -> bool:
        position = self._position_of(member)
        if position is None:
            return False
        self._header.size -= 1
        if position != self.size:
            self._place(self.at(self.size), position)
        self._database.delete(self._key_at(self.size))
        self._database.delete(self._header.members + member)
        self._is_changed = True
        return True

    def save(self) -> None:
        if self._is_changed:
            self._database.save(self._header)

    def _position_of(self, member: bytes) -> int | None:
        stored = self._database.get(self._header.members + member) if self.size else None
        return None if stored is None else int.from_bytes(stored)

    def _place(self, member: bytes, position: int) -> None:
        self._database.put(self._header.members + member, position.to_bytes(POSITION_BYTES))
        self._database.put(self._key_at(position), member)

    def _key_at(self, position: int) -> bytes:
        return self._header.order + position.to_bytes(POSITION_BYTES)


@command("sadd", -3, "write")
def sadd(database: Database, arguments: Arguments) -> Work[Reply]:
    return _change(database, arguments, Members.add)


@command("srem", -3, "write")
def srem(database: Database, arguments: Arguments) -> Work[Reply]:
    return _change(database, arguments, Members.remove)


def _change(database: Database, arguments: Arguments, change: Callable[[Members, bytes], bool]) -> Work[int]:
    members = Members(database, arguments[0])
    changed = 0
    for member in arguments[1:]:
        changed += change(members, member)
        yield from database.pace(1)
    members.save()
    return changed


@command("scard", 2, "readonly")
def scard(database: Database, arguments: Arguments) -> Reply:
    return Members(database, arguments[0]).size


@command("sismember", 3, "readonly")
def sismember(database: Database, arguments: Arguments) -> Reply:
    return int(arguments[1] in Members(database, arguments[0]))


@command("smismember", -3, "readonly")
def smismember(database: Database, arguments: Arguments) -> Work[Reply]:
    members = Members(database, arguments[0])
    answers = []
    for member in arguments[1:]:
        answers.append(int(member in members))
        yield from database.pace(1)
    return answers


@command("smembers", 2, "readonly")
def smembers(database: Database, arguments: Arguments) -> Work[Reply]:
    members = Members(database, arguments[0])
    database.count_reply(0, members.size)
    found: list[bytes] = []
    for page in members.pages():
        database.count_reply(sum(map(len, page)), 0)
        found += page
        yield from database.pace()
    return Set(found)


@command("smove", 4, "write", TWO_KEYS)
def smove(database: Database, arguments: Arguments) -> Reply:
    source, member = Members(database, arguments[0]), arguments[2]
    if not source.size:
        return 0
    if arguments[0] == arguments[1]:
        return int(member in source)
    target = Members(database, arguments[1])
    if not source.remove(member):
        return 0
    target.add(member)
    source.save()
    target.save()
    return 1


@command("spop", -2, "write")
def spop(database: Database, arguments: Arguments) -> Work[Reply]:
    if len(arguments) > 2:
        raise CommandError(SYNTAX_ERROR)
    wanted = count(arguments[1]) if len(arguments) > 1 else 1
    members = Members(database, arguments[0])
    popped = []
    for _ in range(min(wanted, members.size)):
        member = members.at(database.records.random(members.size))
        database.count_reply(len(member))
        members.remove(member)
        popped.append(member)
        yield from database.pace()
    members.save()
    return Set(popped) if len(arguments) > 1 else next(iter(popped), None)


@command("srandmember", -2, "readonly")
def srandmember(database: Database, arguments: Arguments) -> Work[Reply]:
    if len(arguments) > 2:
        raise CommandError(SYNTAX_ERROR)
    wanted = picks.parse_count(arguments[1]) if len(arguments) > 1 else 1
    members = Members(database, arguments[0])
    picked = []
    for position in picks.positions(database, members.size, wanted if members.size else 0):
        picked.append(members.at(position))
        database.count_reply(len(picked[-1]))
        yield from database.pace()
    return picked if len(arguments) > 1 else next(iter(picked), None)


@command("sscan", -3, "readonly")
def sscan(database: Database, arguments: Arguments) -> Work[Reply]:
    """Scans positions downwards. A removal moves the last member down into the gap, so none is missed."""
    cursor = cursors.parse_cursor(arguments[1])
    members = Members(database, arguments[0])
    if not members.size:
        return [b"0", []]
    options = cursors.parse_options(arguments[2:])
    is_ordered = has_only_integers = cursors.is_small(cursor, members.size)
    cursor = min(cursor or members.size, members.size)
    found: list[bytes] = []
    end = max(cursor - cursors.page_size(members.size, options), 0)
    while cursor > end and not cursors.is_page_full(database):
        cursor -= 1
        member = members.at(cursor)
        has_only_integers = has_only_integers and is_integer(member)
        if cursors.matches(database, options.pattern, member):
            database.count_reply(len(member))
            found.append(member)
        yield from database.pace()
    if is_ordered:
        found = sorted(found, key=int) if has_only_integers else found[::-1]
    return [b"%d" % cursor, found]


# Unions, intersections and differences

type _Take = Callable[[bytes], object]
type _Operation = Callable[[Database, list[Members], _Take], Work[None]]
"""A set operation passes each member of its result to the callback, possibly more than once."""


def _union(database: Database, sets: list[Members], take: _Take) -> Work[None]:
    for members in sets:
        yield from _select(database, members, [], take, is_in_others=True)
        yield from database.pace(1)


def _intersection(database: Database, sets: list[Members], take: _Take) -> Work[None]:
    smallest = min(sets, key=lambda members: members.size)
    others = [members for members in sets if members is not smallest]
    return _select(database, smallest, others, take, is_in_others=True)


def _difference(database: Database, sets: list[Members], take: _Take) -> Work[None]:
    return _select(database, sets[0], sets[1:], take, is_in_others=False)


def _select(
    database: Database, members: Members, others: list[Members], take: _Take, *, is_in_others: bool
) -> Work[None]:
    """Calls `take` for each member that is in all of `others`, or in none if `is_in_others` is false."""
    for page in members.pages():
        for member in page:
            for other in others:
                yield from database.pace(1)
                if (member in other) != is_in_others:
                    break
            else:
                take(member)
        yield from database.pace()


def _open_all(database: Database, names: Arguments) -> Work[list[Members]]:
    sets = []
    for name in names:
        sets.append(Members(database, name))
        yield from database.pace()
    return sets


def _combine(
    database: Database, names: Arguments, operation: _Operation, count_bytes: Callable[[int], None]
) -> Work[list[bytes]]:
    sets = yield from _open_all(database, names)
    result: dict[bytes, None] = {}

    def take(member: bytes) -> None:
        if member not in result:
            count_bytes(len(member))
            result[member] = None

    yield from operation(database, sets, take)
    return list(result)


def _register_operation(name: str, operation: _Operation) -> None:
    @command(name, -2, "readonly", ALL_KEYS)
    def read(database: Database, arguments: Arguments) -> Work[Reply]:
        return Set((yield from _combine(database, arguments, operation, database.count_reply)))

    @command(name + "store", -3, "write", ALL_KEYS)
    def store(database: Database, arguments: Arguments) -> Work[Reply]:
        written_bytes = database.written_bytes
        record_counts = itertools.count(2, 2)

        def count_member(size_bytes: int) -> None:
            database.count_write(size_bytes)
            database.check_records(next(record_counts))

        result = yield from _combine(database, arguments[1:], operation, count_member)
        # `_combine` counted bytes only to refuse a large result early. Reset that: `sadd` counts them again.
        database.written_bytes = written_bytes
        database.remove(arguments[0])
        return (yield from sadd(database, [arguments[0], *result]))


_register_operation("sunion", _union)
_register_operation("sinter", _intersection)
_register_operation("sdiff", _difference)


@command("sintercard", -3, "readonly", partial(pops.counted_keys, 1))
def sintercard(database: Database, arguments: Arguments) -> Work[Reply]:
    name_count = integer_between(arguments[0], 1, error="ERR numkeys should be greater than 0")
    if name_count >= len(arguments):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    options, limit, total = arguments[1 + name_count :], 0, 0
    check_option_count(options)
    for at in range(0, len(options), 2):
        if options[at].lower() != b"limit" or at + 1 == len(options):
            raise CommandError(SYNTAX_ERROR)
        limit = count(options[at + 1], NEGATIVE_LIMIT)

    def take(member: bytes) -> None:
        nonlocal total
        total += 1

    sets = yield from _open_all(database, arguments[1 : 1 + name_count])
    for pause in _intersection(database, sets, take):
        yield pause
        if 0 < limit <= total:
            break
    return min(total, limit or total)
