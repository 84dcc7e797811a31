"""The internal command that writes a key of a backup into a live database, whole or not at all.

A collection gets a new id, because the members under its old one may be queued for deletion. If it is too
large for one command, its members are first collected under a *stage*: a temporary key with a time to live,
stored as an empty stream. So the members of an interrupted restore are deleted like those of any key that
expires.
"""

from typing import Final

from msgspec import msgpack

from kvstore.backup_format.undo import STAGE, RedisChange
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.database import Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import OK, CommandError, Reply
from kvstore.ports.redis.engine.table import INTERNAL, NO_KEYS, Arguments, Command

NAME: Final = b"undo"
RACED: Final = b"RACED"
STAGE_MS: Final = 600_000
"""A stage (the temporary key of a restore in parts) expires this long after its latest part was written."""

_decode: Final = msgpack.Decoder(RedisChange).decode


def undo(database: Database, arguments: Arguments) -> Work[Reply]:
    """Applies the `RedisChange` that is its only argument. If the change has a `revision`, the caller must
    use WATCH to ensure that the key is unchanged since that revision."""
    change = _decode(arguments[0])
    if not change.stage or change.value is not None:
        yield from _replace(database, change)
    elif change.members:
        yield from _add_part(database, change)
    else:
        database.remove(STAGE + change.stage)
    return OK


def _replace(database: Database, change: RedisChange) -> Work[None]:
    if database.remove(change.key) != bool(change.revision):
        raise CommandError(RACED)
    if (value := change.value) is None:
        database.notify(b"del", change.key)
        return
    if value[0] != Kind.STRING:
        if change.stage:
            owner = _stage_of(database, change)
            database.delete(layout.key_of(owner.name))
        else:
            owner = database.create(change.key, Kind(value[0]))
        yield from _put_members(database, owner, change)
        value = _with_id(owner.id, layout.without_id(value))
        database.note_bloated(change.key)
    database.store(change.key, value, change.ttl_ms and database.records.now_ms + change.ttl_ms)
    database.notify(b"restore", change.key)


def _add_part(database: Database, change: RedisChange) -> Work[None]:
    stage = _stage_of(database, change)
    yield from _put_members(database, stage, change)
    stage.removed = max(stage.removed, change.part + 1)
    stage.deadline_ms = database.records.now_ms + STAGE_MS
    database.save(stage)


def _stage_of(database: Database, change: RedisChange) -> Collection:
    """Returns the temporary key that collects the change's parts, and counts them in its field `removed`.
    Fails with RACED if parts are missing, because the key expired or was deleted in between."""
    stage = database.open(STAGE + change.stage, Kind.STREAM)
    if stage.removed < change.part or stage.extra:
        raise CommandError(RACED)
    return stage


def _put_members(database: Database, owner: Collection, change: RedisChange) -> Work[None]:
    for key, value in change.members:
        database.put(_with_id(owner.id, key), value)
        yield from database.pace()


def _with_id(id_: bytes, record: bytes) -> bytes:
    return record[:1] + id_ + record[1:]


INTERNAL[NAME] = Command(NAME.decode(), 2, frozenset({"write"}), NO_KEYS, undo, "undo", 1)
