"""Commands that estimate the number of distinct elements. `engine/sketches.py` has the format."""

from kvstore.ports.redis.engine import sketches
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.records import Record
from kvstore.ports.redis.engine.replies import OK, Reply
from kvstore.ports.redis.engine.table import ALL_KEYS, Arguments, command


@command("pfadd", -2, "write")
def pfadd(database: Database, arguments: Arguments) -> Work[Reply]:
    name, record = arguments[0], _find(database, arguments[0])
    value, deadline_ms = record or (sketches.EMPTY, None)
    registers, is_changed = sketches.decode(database, value), record is None
    for element in arguments[1:]:
        is_changed |= yield from sketches.add(database, registers, element)
        yield from database.pace(1)
    if is_changed:
        value = sketches.encode(database, registers, value, must_be_dense=sketches.is_dense(value))
        database.store_string(name, value, deadline_ms)
    return int(is_changed)


@command("pfcount", -2, "readonly", ALL_KEYS)
def pfcount(database: Database, arguments: Arguments) -> Work[Reply]:
    """PFCOUNT. Uses a count cached in the value, but never writes one, so that any replica can answer."""
    if len(arguments) > 1:
        return sketches.estimate(database, (yield from _union(database, arguments))[0])
    value, _ = _find(database, arguments[0]) or (sketches.EMPTY, None)
    count = sketches.cached_count(value)
    return sketches.estimate(database, sketches.decode(database, value)) if count is None else count


@command("pfmerge", -2, "write", ALL_KEYS)
def pfmerge(database: Database, arguments: Arguments) -> Work[Reply]:
    registers, has_dense = yield from _union(database, arguments)
    value, deadline_ms = _find(database, arguments[0]) or (sketches.EMPTY, None)
    value = sketches.encode(database, registers, value, must_be_dense=has_dense)
    database.store_string(arguments[0], value, deadline_ms)
    return OK


def _find(database: Database, name: bytes) -> Record | None:
    if record := database.string(name):
        sketches.check(record[0])
    return record


def _union(database: Database, names: Arguments) -> Work[tuple[bytearray, bool]]:
    """Returns the HyperLogLog registers of the keys' union, and whether any key has the dense encoding."""
    registers, has_dense = bytearray(sketches.REGISTERS), False
    for name in names:
        if record := _find(database, name):
            registers = sketches.union(registers, sketches.decode(database, record[0]))
            has_dense |= sketches.is_dense(record[0])
            database.work += 20
        yield from database.pace()
    return registers, has_dense
