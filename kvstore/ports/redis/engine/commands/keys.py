"""Commands on keys of any type, on their expiry, and on the whole database."""

from typing import Final

from kvstore.ports.redis.engine import cursors, deadlines, layout
from kvstore.ports.redis.engine.arguments import INTEGER_MIN, SYNTAX_ERROR, check_option_count, integer
from kvstore.ports.redis.engine.copies import copy_collection
from kvstore.ports.redis.engine.cursors import Walk
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.deadlines import TimeForm
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Outcome, Unfinished, Work
from kvstore.ports.redis.engine.records import Record, Row
from kvstore.ports.redis.engine.replies import OK, CommandError, Reply, Status
from kvstore.ports.redis.engine.table import ALL_KEYS, NO_KEYS, TWO_KEYS, Arguments, command, quoted
from kvstore.ports.redis.engine.tree import note_moved

_KIND_NAMES: Final = {kind.value: kind.name.lower().encode() for kind in Kind}
_FLUSHED_BYTES_MAX: Final = 4 << 20
"""FLUSHDB itself deletes at most this many bytes. The rest is deleted in the background, at the pace that the
disk allows."""
_DROPPED_KEYS_MAX: Final = 1000
"""One FLUSHDB outside MULTI deletes at most this many keys itself, and a scan such as KEYS at most this many
expired keys. The remaining ones are deleted in the background."""
_RANDOM_CANDIDATES: Final = 16
"""RANDOMKEY picks among this many keys. Taking the first key after a random hash would be biased."""


@command("del", -2, "write", ALL_KEYS)
@command("unlink", -2, "write", ALL_KEYS)
def delete(database: Database, arguments: Arguments) -> Work[Reply]:
    count = 0
    for name in arguments:
        count += database.remove(name)
        yield from database.pace()
    return count


@command("exists", -2, "readonly", ALL_KEYS)
@command("touch", -2, "readonly", ALL_KEYS)
def exists(database: Database, arguments: Arguments) -> Work[Reply]:
    count = 0
    for name in arguments:
        count += database.find(name, is_brief=True) is not None
        yield from database.pace()
    return count


@command("type", 2, "readonly")
def type_(database: Database, arguments: Arguments) -> Reply:
    record = database.find(arguments[0], is_brief=True)
    return Status(b"none" if record is None else _KIND_NAMES[record[0][0]])


@command("rename", 3, "write", TWO_KEYS)
def rename(database: Database, arguments: Arguments) -> Reply:
    _rename(database, arguments[0], arguments[1], may_replace=True)
    return OK


@command("renamenx", 3, "write", TWO_KEYS)
def renamenx(database: Database, arguments: Arguments) -> Reply:
    return int(_rename(database, arguments[0], arguments[1], may_replace=False))


def _rename(database: Database, source: bytes, target: bytes, *, may_replace: bool) -> bool:
    record = database.find(source)
    if record is None:
        raise CommandError("ERR no such key")
    if source == target or not _overwrite(database, target, record, may_replace=may_replace):
        return False
    # A collection's members are stored under its id, not its name, so they need not move.
    database.delete(layout.key_of(source))
    note_moved(database, target, record[0])
    return True


@command("copy", -3, "write", TWO_KEYS)
def copy(database: Database, arguments: Arguments) -> Work[Reply]:
    source, target, *options = arguments
    check_option_count(options)
    may_replace, words = False, iter(options)
    for option in map(bytes.lower, words):
        if option == b"replace":
            may_replace = True
        elif option != b"db" or (number := next(words, None)) is None:
            raise CommandError(SYNTAX_ERROR)
        elif integer(number) != database.number:
            raise CommandError("ERR COPY to another DB is not supported: databases lie in different shards")
    if source == target:
        raise CommandError("ERR source and destination objects are the same")
    record = database.find(source)
    if record is None or (not may_replace and database.find(target, is_brief=True)):
        return 0
    if record[0][0] == Kind.STRING:
        _overwrite(database, target, record, may_replace=True)
    else:
        database.remove(target)
        yield from copy_collection(database, database.open(source, Kind(record[0][0])), target)
    return 1


def _overwrite(database: Database, name: bytes, record: Record, *, may_replace: bool) -> bool:
    if old := database.find(name, is_brief=True):
        if not may_replace:
            return False
        database.replace(name, old[0])
    database.store(name, *record)
    return True


# Expiry


def _register_deadline_commands(setter: str, getter: str, form: TimeForm) -> None:
    @command(setter, -3, "write")
    def expire(database: Database, arguments: Arguments) -> Reply:
        conditions = _parse_conditions(arguments[2:]) if len(arguments) > 2 else None
        deadline_ms = form.deadline_ms(database.records, arguments[1], setter, INTEGER_MIN)
        record = database.find(arguments[0])
        if record is None or (conditions and not conditions <= _conditions_met(record[1], deadline_ms)):
            return 0
        if deadline_ms <= database.records.now_ms:
            database.remove(arguments[0])
        else:
            database.store(arguments[0], record[0], deadline_ms)
        return 1

    @command(getter, 2, "readonly")
    def time_to_live(database: Database, arguments: Arguments) -> Reply:
        record = database.find(arguments[0], is_brief=True)
        if record is None:
            return -2
        return -1 if record[1] is None else form.number(database.records, record[1])


_register_deadline_commands("expire", "ttl", deadlines.SECONDS)
_register_deadline_commands("pexpire", "pttl", deadlines.MILLISECONDS)
_register_deadline_commands("expireat", "expiretime", deadlines.UNIX_SECONDS)
_register_deadline_commands("pexpireat", "pexpiretime", deadlines.UNIX_MILLISECONDS)


@command("persist", 2, "write")
def persist(database: Database, arguments: Arguments) -> Reply:
    record = database.find(arguments[0])
    if record is None or record[1] is None:
        return 0
    database.store(arguments[0], record[0], None)
    return 1


def _parse_conditions(words: Arguments) -> set[bytes]:
    check_option_count(words)
    for word in words:
        if word.lower() not in (b"nx", b"xx", b"gt", b"lt"):
            raise CommandError(b"ERR Unsupported option " + quoted(word).rstrip(b"\r\n"))
    conditions = {word.lower() for word in words}
    if b"nx" in conditions and len(conditions) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"gt", b"lt"} <= conditions:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return conditions


def _conditions_met(old_ms: int | None, new_ms: int) -> set[bytes]:
    if old_ms is None:
        return {b"nx", b"lt"}
    return {b"xx"} if new_ms == old_ms else {b"xx", b"gt" if new_ms > old_ms else b"lt"}


# The whole database


@command("keys", 2, "readonly", NO_KEYS)
def keys(database: Database, arguments: Arguments) -> Work[Reply]:
    names: list[bytes] = []
    for rows in Walk.of_keys(database).pages():
        for row in rows:
            _collect(database, row, arguments[0], names)
            yield from database.pace()
        yield from database.pace()
    return names


@command("scan", -2, "readonly", NO_KEYS)
def scan(database: Database, arguments: Arguments) -> Work[Reply]:
    cursor = cursors.parse_cursor(arguments[0])
    options = cursors.parse_options(arguments[1:], has_type=True)
    names: list[bytes] = []

    def take(row: Row) -> None:
        if options.kind in (None, _KIND_NAMES[row[1][0]]):
            _collect(database, row, options.pattern, names)

    cursor = yield from Walk.of_keys(database).page(cursor, options.count, take)
    return [b"%d" % cursor, names]


@command("dbsize", 1, "readonly", NO_KEYS)
def dbsize(database: Database, arguments: Arguments) -> Work[Reply]:
    if (counted := database.records.count(layout.KEYS, bytes([layout.KEYS[0] + 1]))) is not None:
        count, overdue = counted
        for key in overdue:
            count -= sum(not _is_alive(database, row) for row in database.scan(key, key + b"\x00", 1))
            yield from database.pace()
        return count
    count = 0
    for rows in Walk.of_keys(database).pages():
        count += sum(_is_alive(database, row) for row in rows)
        yield from database.pace()
    return count


@command("randomkey", 1, "readonly", NO_KEYS)
def randomkey(database: Database, arguments: Arguments) -> Work[Reply]:
    found: list[bytes] = []
    for rows in Walk.of_keys(database).pages_from_anywhere(_RANDOM_CANDIDATES):
        found += [row[0] for row in rows if _is_alive(database, row)]
        if len(found) >= _RANDOM_CANDIDATES:
            break
        yield from database.pace()
    return layout.name_of(found[database.records.random(len(found))]) if found else None


@command("flushdb", -1, "write sliced audited", NO_KEYS)
@command("flushall", -1, "write sliced audited admin noscript no_multi", NO_KEYS)
def flush(database: Database, arguments: Arguments) -> Work[Outcome]:
    """Empties this database. For FLUSHALL, the caller runs this once in each database."""
    if len(arguments) > 1 or (arguments and arguments[0].lower() not in (b"sync", b"async")):
        raise CommandError(SYNTAX_ERROR)
    database.is_flushed_by_script |= database.is_in_script
    count = byte_count = 0
    for rows in Walk.of_keys(database).pages():
        for key, value, _ in rows:
            byte_count += len(value)
            is_large = count == _DROPPED_KEYS_MAX or byte_count > _FLUSHED_BYTES_MAX
            if not database.is_atomic and (is_large or not _has_room(database)):
                return Unfinished()
            database.drop(key, value)
            count += 1
        yield from database.pace()
    return OK


def _collect(database: Database, row: Row, pattern: bytes, names: list[bytes]) -> None:
    name = layout.name_of(row[0])
    if cursors.matches(database, pattern, name) and _is_alive(database, row):
        database.count_reply(len(name))
        names.append(name)


def _is_alive(database: Database, row: Row) -> bool:
    """Returns False for an expired key, and deletes that key unless the command has written too much."""
    key, value, deadline_ms = row
    if deadline_ms is None or deadline_ms > database.records.now_ms:
        return True
    if len(database.expired) < _DROPPED_KEYS_MAX and _has_room(database):
        database.drop_expired(layout.name_of(key), value)
    return False


def _has_room(database: Database) -> bool:
    return database.written_bytes <= database.limits.write_bytes_max // 4
