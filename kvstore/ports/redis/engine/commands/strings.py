"""Commands on strings."""

from typing import Final

from msgspec import Struct

from kvstore.ports.redis.engine import deadlines, long_doubles, subsequences
from kvstore.ports.redis.engine.arguments import (
    INTEGER_MIN,
    SYNTAX_ERROR,
    check_option_count,
    integer,
    sum_of,
)
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.records import Record
from kvstore.ports.redis.engine.replies import OK, CommandError, Map, Reply
from kvstore.ports.redis.engine.table import ALL_KEYS, TWO_KEYS, Arguments, command, wrong_arity

_TIME_FORMS: Final = {
    b"ex": deadlines.SECONDS,
    b"px": deadlines.MILLISECONDS,
    b"exat": deadlines.UNIX_SECONDS,
    b"pxat": deadlines.UNIX_MILLISECONDS,
}
_REDIS_STRING_BYTES_MAX: Final = 512 << 20
_KEYS_AND_VALUES: Final = (1, -1, 2)


class _Options(Struct):
    """The options of SET and GETEX."""

    condition: bytes | None = None
    wants_old: bool = False
    expiry: bytes | None = None
    time: bytes = b""

    def deadline_ms(self, database: Database, name: str) -> int | None:
        form = _TIME_FORMS.get(self.expiry or b"")
        return None if form is None else form.deadline_ms(database.records, self.time, name)


@command("get", 2, "readonly")
def get(database: Database, arguments: Arguments) -> bytes | None:
    record = database.string(arguments[0])
    return None if record is None else record[0]


@command("set", -3, "write")
def set_(database: Database, arguments: Arguments) -> Reply:
    name, value = arguments[:2]
    if len(arguments) == 2:
        _replace(database, name, database.find(name, is_brief=True), value, None)
        return OK
    options = _parse_options(arguments[2:], (b"nx", b"xx", b"get", b"keepttl"))
    deadline_ms = options.deadline_ms(database, "set")
    answer = get(database, arguments) if options.wants_old else None
    old = database.find(name, is_brief=True)
    if options.condition == (b"xx" if old is None else b"nx"):
        return answer
    if old is not None and options.expiry == b"keepttl":
        database.abandon(old[0])
        database.store_string(name, value, old[1])
    else:
        _replace(database, name, old, value, deadline_ms)
    return answer if options.wants_old else OK


@command("setnx", 3, "write")
def setnx(database: Database, arguments: Arguments) -> Reply:
    return int(set_(database, (*arguments, b"nx")) is OK)


@command("setex", 4, "write")
def setex(database: Database, arguments: Arguments, in_ms: bool = False) -> Reply:
    name, time, value = arguments
    form = deadlines.MILLISECONDS if in_ms else deadlines.SECONDS
    deadline_ms = form.deadline_ms(database.records, time, "psetex" if in_ms else "setex")
    _replace(database, name, database.find(name, is_brief=True), value, deadline_ms)
    return OK


@command("psetex", 4, "write")
def psetex(database: Database, arguments: Arguments) -> Reply:
    return setex(database, arguments, in_ms=True)


@command("getset", 3, "write")
def getset(database: Database, arguments: Arguments) -> Reply:
    return set_(database, (*arguments, b"get"))


@command("getdel", 2, "write")
def getdel(database: Database, arguments: Arguments) -> Reply:
    value = get(database, arguments)
    database.remove(arguments[0])
    return value


@command("getex", -2, "write")
def getex(database: Database, arguments: Arguments) -> Reply:
    options = _parse_options(arguments[1:], (b"persist",))
    record = database.string(arguments[0])
    if record is None:
        return None
    deadline_ms = options.deadline_ms(database, "getex")
    if options.expiry and (deadline_ms, record[1]) != (None, None):
        _replace(database, arguments[0], None, record[0], deadline_ms)
    return record[0]


@command("mget", -2, "readonly", ALL_KEYS)
def mget(database: Database, arguments: Arguments) -> Work[Reply]:
    values: list[bytes | None] = []
    for name in arguments:
        record = database.find(name)
        if record is None or record[0][0] != Kind.STRING:
            values.append(None)
        else:
            values.append(record[0][1:])
            database.count_reply(len(record[0]) - 1)
        yield from database.pace()
    return values


@command("mset", -3, "write", _KEYS_AND_VALUES)
def mset(database: Database, arguments: Arguments) -> Work[Reply]:
    if len(arguments) % 2:
        raise wrong_arity("mset")
    for at in range(0, len(arguments), 2):
        set_(database, arguments[at : at + 2])
        yield from database.pace()
    return OK


@command("msetnx", -3, "write", _KEYS_AND_VALUES)
def msetnx(database: Database, arguments: Arguments) -> Work[Reply]:
    if len(arguments) % 2:
        raise wrong_arity("msetnx")
    for name in arguments[::2]:
        if database.find(name, is_brief=True):
            return 0
        yield from database.pace()
    yield from mset(database, arguments)
    return 1


@command("append", 3, "write")
def append(database: Database, arguments: Arguments) -> Reply:
    name, tail = arguments
    value, deadline_ms = database.string(name) or (b"", None)
    database.store_string(name, value + tail, deadline_ms)
    return len(value) + len(tail)


@command("strlen", 2, "readonly")
def strlen(database: Database, arguments: Arguments) -> Reply:
    return len(get(database, arguments) or b"")


@command("getrange", 4, "readonly")
@command("substr", 4, "readonly")
def getrange(database: Database, arguments: Arguments) -> Reply:
    first, last = integer(arguments[1]), integer(arguments[2])
    value = get(database, arguments) or b""
    if last < first < 0:
        return b""
    first, last = (max(index + len(value), 0) if index < 0 else index for index in (first, last))
    return value[first : last + 1]


@command("setrange", 4, "write")
def setrange(database: Database, arguments: Arguments) -> Reply:
    name, offset, patch = arguments[0], integer(arguments[1]), arguments[2]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    value, deadline_ms = database.string(name) or (b"", None)
    if patch:
        end = offset + len(patch)
        if end > _REDIS_STRING_BYTES_MAX:
            raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
        database.check_record(end)
        value = value[:offset].ljust(offset, b"\0") + patch + value[end:]
        database.store_string(name, value, deadline_ms)
    return len(value)


@command("lcs", -3, "readonly", TWO_KEYS)
def lcs(database: Database, arguments: Arguments) -> Work[Reply]:
    records = [database.find(name) for name in arguments[:2]]
    if any(record and record[0][0] != Kind.STRING for record in records):
        raise CommandError("ERR The specified keys must contain string values")
    a, b = (record[0][1:] if record else b"" for record in records)
    check_option_count(arguments[2:])
    options, length_min, words = set(), 0, iter(arguments[2:])
    for word in map(bytes.lower, words):
        if word in (b"idx", b"len", b"withmatchlen"):
            options.add(word)
        elif word == b"minmatchlen" and (number := next(words, None)) is not None:
            length_min = integer(number)
        else:
            raise CommandError(SYNTAX_ERROR)
    if {b"idx", b"len"} <= options:
        raise CommandError("ERR If you want both the length and indexes, please just use IDX.")
    matches = yield from subsequences.matches(database, a, b)
    common = b"".join(a[start : start + length] for start, _, length in reversed(matches))
    if b"idx" not in options:
        return len(common) if b"len" in options else common
    shown: list[Reply] = []
    for in_a, in_b, length in matches:
        if length >= length_min:
            ranges = [in_a, in_a + length - 1], [in_b, in_b + length - 1]
            shown.append([*ranges, length] if b"withmatchlen" in options else ranges)
        yield from database.pace(1)
    return Map([b"matches", shown, b"len", len(common)])


@command("incr", 2, "write")
def incr(database: Database, arguments: Arguments) -> Reply:
    return _add(database, arguments[0], 1)


@command("decr", 2, "write")
def decr(database: Database, arguments: Arguments) -> Reply:
    return _add(database, arguments[0], -1)


@command("incrby", 3, "write")
def incrby(database: Database, arguments: Arguments) -> Reply:
    return _add(database, arguments[0], integer(arguments[1]))


@command("decrby", 3, "write")
def decrby(database: Database, arguments: Arguments) -> Reply:
    decrement = integer(arguments[1])
    if decrement == INTEGER_MIN:
        raise CommandError("ERR decrement would overflow")
    return _add(database, arguments[0], -decrement)


@command("incrbyfloat", 3, "write")
def incrbyfloat(database: Database, arguments: Arguments) -> Reply:
    name, increment = arguments
    value, deadline_ms = database.string(name) or (b"0", None)
    database.work += long_doubles.WORK
    value = long_doubles.add(long_doubles.parse(value), long_doubles.parse(increment))
    database.store_string(name, value, deadline_ms)
    return value


def _add(database: Database, name: bytes, increment: int) -> int:
    value, deadline_ms = database.string(name) or (b"0", None)
    total = sum_of(integer(value), increment)
    database.store_string(name, b"%d" % total, deadline_ms)
    return total


def _replace(
    database: Database, name: bytes, old: Record | None, value: bytes, deadline_ms: int | None
) -> None:
    """Sets the key `name` to a string, or deletes it if `deadline_ms` has passed. `old` is the record that is
    overwritten, whose members must be freed. Pass None if there is nothing to free."""
    if deadline_ms is not None and deadline_ms <= database.records.now_ms:
        database.remove(name)
        return
    if old is not None:
        database.replace(name, old[0])
    database.store_string(name, value, deadline_ms)


def _parse_options(words: Arguments, allowed: tuple[bytes, ...]) -> _Options:
    """Parses EX, PX, EXAT, PXAT and `allowed`. Accepts repeats, but not conflicts such as NX with XX."""
    check_option_count(words)
    options = _Options()
    remaining = iter(words)
    for word in map(bytes.lower, remaining):
        if (
            word in _TIME_FORMS
            and options.expiry in (None, word)
            and (time := next(remaining, None)) is not None
        ):
            options.expiry, options.time = word, time
        elif word not in allowed:
            raise CommandError(SYNTAX_ERROR)
        elif word == b"get":
            options.wants_old = True
        elif word in (b"nx", b"xx") and options.condition in (None, word):
            options.condition = word
        elif word in (b"keepttl", b"persist") and options.expiry in (None, word):
            options.expiry = word
        else:
            raise CommandError(SYNTAX_ERROR)
    return options
