"""Defines how a database is stored. Below the database's prefix there are these records:

    k, hash, name           a key: its type, then the string or collection header; carries the deadline
    m, id, ...              a member of the collection with that id
    s, id, ...              a set's members by position, or the pages of a tree (`tree.py`)
    n                       the last id given to a collection
    g, id                   a dropped collection whose members are still to be deleted
    p                       published messages
    e                       the setting notify-keyspace-events
    f                       a flush is under way
    x, y                    loaded scripts, in database 0

A hash has 6 bytes and an id 8, both big-endian.
"""

from enum import IntEnum
from hashlib import blake2b
from typing import Final

KEYS: Final = b"k"
MEMBERS: Final = b"m"
ORDER: Final = b"s"
LAST_ID: Final = b"n"
DROPPED: Final = b"g"
PUBLISHED: Final = b"p"

HASH_BYTES: Final = 6
HASHES: Final = 1 << 8 * HASH_BYTES
ID_BYTES: Final = 8
_HASHER: Final = blake2b(digest_size=HASH_BYTES)


class Kind(IntEnum):
    """A key's type, stored as the first byte of its value. TYPE returns these names in lower case."""

    STRING = 0
    HASH = 1
    SET = 2
    LIST = 3
    ZSET = 4
    STREAM = 5


def key_of(name: bytes) -> bytes:
    return KEYS + hashed(name)


def name_of(key: bytes) -> bytes:
    return key[len(KEYS) + HASH_BYTES :]


def hashed(name: bytes) -> bytes:
    """Prefixes a name with its hash. Records sort by that hash, so a SCAN cursor can be a small number."""
    hasher = _HASHER.copy()
    hasher.update(name)
    return hasher.digest() + name


def dropped_key(value: bytes) -> bytes | None:
    """Returns the marker key that queues a collection's members for deletion, or None for a string."""
    return None if value[0] == Kind.STRING else DROPPED + value[1 : 1 + ID_BYTES]


def without_id(record: bytes) -> bytes:
    """Takes the id out of a collection's header, or out of the key of one of its members."""
    return record[:1] + record[1 + ID_BYTES :]


def end_of(prefix: bytes) -> bytes:
    """Returns the smallest key that is greater than every key with this prefix."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])
