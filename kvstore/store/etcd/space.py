"""Where etcd's keys and leases lie in the store.

All of them have one hash tag, so they are in one shard and share its revisions, however often shards split.
"""

import re
from functools import lru_cache
from typing import Any, Final

from msgspec import msgpack

from kvstore.reserved import ETCD_KEYS, ETCD_TAG
from kvstore.store.format import records
from kvstore.store.format.records import HAS_ATTRIBUTES, HEAD_BYTES, unpack_head
from kvstore.store.results import Fields

TAG: Final = ETCD_TAG
PREFIX: Final = ETCD_KEYS
"""Precedes each of etcd's keys in the store. Pass it to the router as the key of a call."""
PREFIX_END: Final = PREFIX[:-1] + b"0"
TO_THE_END: Final = b"\x00"
"""A `range_end` with this value means that the range has no upper bound."""
_LEASE_ID: Final = re.compile(re.escape(TAG) + b"[0-9a-f]{16}")
_NAME_AT: Final = len(PREFIX)
_ATTRIBUTES_AT: Final = HEAD_BYTES + 2


class KeyValue(Fields):
    """One version of a key, as etcd shows it."""

    key: bytes
    """The key as etcd's clients see it, without `PREFIX`."""
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    """The id of the key's lease, or 0 if it has none."""


def row_of(stored_key: bytes, record: bytes, values: records.Values) -> list[Any]:
    """Converts the record of a key's version to a packed `KeyValue`."""
    flags, revision, create_revision, version = unpack_head(record)
    value_at, lease = HEAD_BYTES, 0
    if flags & HAS_ATTRIBUTES:
        value_at = _ATTRIBUTES_AT + record[HEAD_BYTES] * 256 + record[HEAD_BYTES + 1]
        lease = _lease_in(record[_ATTRIBUTES_AT:value_at])
    value = records.value_and_attributes(record, values)[0] if flags > HAS_ATTRIBUTES else record[value_at:]
    return [stored_key[_NAME_AT:], value, create_revision, revision, version, lease]


@lru_cache(maxsize=4096)
def _lease_in(attributes: bytes) -> int:
    """Cached, because decoding takes several times as long as reading the key, and each waiter for a mutex
    reads the leased keys of all the others."""
    lease = records.Attributes(*msgpack.decode(attributes)).lease
    return lease_number(lease and lease[8:])


def stored_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """The range [start, end) of the store's keys that etcd's `key` and `range_end` mean. It may be empty."""
    start = PREFIX + key
    if not range_end:
        return start, start + b"\x00"
    return start, PREFIX_END if range_end == TO_THE_END else max(start, PREFIX + range_end)


def lease_id(number: int) -> bytes:
    """The store's id of the lease that etcd calls `number`, a signed 64-bit integer."""
    return b"%b%016x" % (TAG, number % (1 << 64))


def lease_number(stored_id: bytes | None) -> int:
    """The inverse of `lease_id`. Returns 0 for None, and for a lease that is not etcd's."""
    if stored_id is None or not _LEASE_ID.fullmatch(stored_id):
        return 0
    return int.from_bytes(bytes.fromhex(stored_id[len(TAG) :].decode()), "big", signed=True)
