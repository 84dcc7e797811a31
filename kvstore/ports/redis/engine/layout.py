"""The keys and values of a database's records, below its prefix.

    k, hash, name           a key: its kind, then the string or a collection's header. It has the deadline.
    m, id, ...              a member of the collection with that id
    s, id, ...              a set's members by position, or the pages of a tree (`tree.py`)
    n                       the last id given to a collection
    g, id                   a dropped collection whose members are still to be deleted
    p                       published messages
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


class Kind(IntEnum):
    """The first byte of a key's value. In lower case, the names are those that TYPE gives."""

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
    """The name behind its hash. Records in this order can be paged by a cursor that is a small number."""
    return blake2b(name, digest_size=HASH_BYTES).digest() + name


def dropped_key(value: bytes) -> bytes | None:
    """The record to write, empty, when a key with this value goes. None for a string."""
    return None if value[0] == Kind.STRING else DROPPED + value[1 : 1 + ID_BYTES]


def end_of(prefix: bytes) -> bytes:
    """The first key after all that begin with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])
