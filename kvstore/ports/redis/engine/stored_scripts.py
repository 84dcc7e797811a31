"""Stores the loaded scripts in a database. They are numbered, so that the oldest can be evicted.

x, SHA-1 in hex        the source
y, number              the SHA-1 of the script that was stored as this number
y                      the last number
"""

from hashlib import sha1
from typing import Final

from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.store.redis.space import SCRIPTS

SCRIPTS_MAX: Final = 1000
SHA_BYTES: Final = 40
_AGES: Final = b"y"


def sha_of(source: bytes) -> bytes:
    return sha1(source, usedforsecurity=False).hexdigest().encode()


def key_of(sha: bytes) -> bytes:
    return SCRIPTS + sha.lower()


def find(database: Database, sha: bytes) -> bytes | None:
    if (attached := database.attached_scripts.get(sha)) is not None:
        return attached
    return database.get(key_of(sha)) if len(sha) == SHA_BYTES else None


def keep(database: Database, source: bytes) -> None:
    """Stores a script unless it is already stored. Beyond `SCRIPTS_MAX` scripts, the oldest is deleted."""
    sha = sha_of(source)
    if find(database, sha) is None:
        number = _last_number(database) + 1
        database.put(_AGES, b"%d" % number)
        database.put(_age_key(number), sha)
        database.put(key_of(sha), source)
        _forget(database, number - SCRIPTS_MAX)


def flush(database: Database) -> Work[None]:
    number = _last_number(database)
    while _forget(database, number):
        number -= 1
        yield from database.pace()


def _forget(database: Database, number: int) -> bool:
    sha = database.get(_age_key(number))
    if sha is not None:
        database.delete(_age_key(number))
        database.delete(key_of(sha))
    return sha is not None


def _last_number(database: Database) -> int:
    return int(database.get(_AGES) or 0)


def _age_key(number: int) -> bytes:
    return b"%b%d" % (_AGES, number)
