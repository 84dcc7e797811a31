"""The keys of a work queue. They are ordinary versioned keys without a TTL, so snapshots, splits, backups and
the change log carry them like any others. The hash tag keeps those of one queue in one shard.

| key | value |
|---|---|
| `_kvstore/queues/q/{NAME}` | the `Summary`. It exists while the queue has items |
| `_kvstore/queues/i/{NAME}/ID` | an item's value, which is written once |
| `_kvstore/queues/h/{NAME}/ID` | the `Hold` of an item that has been taken at least once |
| `_kvstore/queues/d/{NAME}/DUE/ID` | empty; orders the holds by their deadlines |

The records are JSON, so that tools which show keys can show them. In keys, numbers have 16 hexadecimal
digits, so that they sort.

A deadline is a reading of the shard's clock, so in another cluster each hold must be `Hold.moved`.
"""

from __future__ import annotations

from typing import Final, TypeVar
from urllib.parse import unquote_to_bytes

import msgspec

from kvstore.reserved import QUEUES, is_queue_key, queue_tag
from kvstore.store.ops import INT64_MAX, Count

SUMMARIES: Final = QUEUES + b"q/{"
HOLDS: Final = QUEUES + b"h/{"
DUES: Final = QUEUES + b"d/{"

_Record = TypeVar("_Record", bound=msgspec.Struct)


class Summary(msgspec.Struct, array_like=True):
    first_id: Count
    next_id: Count
    """The items from `first_id` to below `next_id` have never been taken."""
    hold_count: Count = 0
    floor_ms: Count = 0
    """No hold has an earlier deadline. A search for one begins here, and so skips the deleted keys."""

    @property
    def fresh_count(self) -> int:
        return self.next_id - self.first_id

    def may_have_due(self, clock_ms: int) -> bool:
        return self.hold_count > 0 and self.floor_ms <= clock_ms


class Hold(msgspec.Struct, array_like=True):
    secret: bytes
    """The unguessable part of the worker's token. Empty once the item has been given back."""
    deliveries: Count
    ttl_ms: Count
    due_ms: Count
    """From this time of the shard clock on, the token is void and the item can be taken again."""
    is_confirmed: bool = False
    """The hold has been renewed, so a worker knows of it."""

    def moved(self, old_clock_ms: int, new_clock_ms: int) -> Hold:
        """The hold by another clock, which must not be behind. Like the holder of a lease, a worker gets its
        whole TTL again: it must reconnect, and its last renewals may be lost. A delay keeps what was left."""
        left_ms = self.due_ms - old_clock_ms
        if self.secret and left_ms > 0:
            left_ms = max(left_ms, self.ttl_ms)
        return msgspec.structs.replace(self, due_ms=min(max(0, new_clock_ms + left_ms), INT64_MAX))


class Layout:
    """Builds the keys of one queue."""

    def __init__(self, name: bytes) -> None:
        self.tag = queue_tag(name)
        self.summary = SUMMARIES + self.tag[1:]
        self.items = b"%bi/%b/" % (QUEUES, self.tag)

    def item(self, item_id: int) -> bytes:
        return b"%b%016x" % (self.items, item_id)

    def hold(self, item_id: int) -> bytes:
        return b"%bh/%b/%016x" % (QUEUES, self.tag, item_id)

    def due(self, due_ms: int, item_id: int = 0) -> bytes:
        return b"%bd/%b/%016x/%016x" % (QUEUES, self.tag, due_ms, item_id)


def name_in(summary_key: bytes) -> bytes:
    """Returns the queue's name. For a truncated key, it returns the beginning of the name."""
    return unquote_to_bytes(summary_key[len(SUMMARIES) :].removesuffix(b"}"))


def summary_of(queue_key: bytes) -> bytes:
    """The key of the summary of the queue that has written this key."""
    return SUMMARIES + queue_key[queue_key.index(b"{") + 1 : queue_key.index(b"}") + 1]


def hold_in(key: bytes, value: bytes | None) -> Hold | None:
    """None unless this is the key and the value of a hold."""
    return decoded(value, Hold) if key.startswith(HOLDS) and is_queue_key(key) else None


def due_key_of(hold_key: bytes, hold: Hold) -> bytes:
    return b"%b%b%016x/%b" % (DUES, hold_key[len(HOLDS) : -16], hold.due_ms, hold_key[-16:])


def due_parts(due_key: bytes) -> tuple[int, int]:
    """Returns the deadline and the item's id."""
    return int(due_key[-33:-17], 16), int(due_key[-16:], 16)


def decoded(value: bytes | None, kind: type[_Record]) -> _Record | None:
    """None for a value that no queue has written. A restore may bring one, and it must not halt a replica."""
    try:
        return None if value is None else msgspec.json.decode(value, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
