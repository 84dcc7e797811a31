"""One index, ordered by shard clock, of everything in a tablet that expires.

A tablet is the database of one replica. The shard clock is the replicated time that log entries carry.

A deadline is an empty record whose key holds the due time, a kind and a subject. Code that sets a deadline
must remove it when the subject is deleted or gets another deadline. `expiry` has a handler for each kind. The
kinds are disk format; the comments below describe their subjects.
"""

from typing import Final

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys

KEY: Final = 1
LEASE: Final = 2
"""The lease id."""
LEASE_TOMBSTONE: Final = 3
"""The tombstone's record key without its first byte."""
TXN_REFUSAL: Final = 4
"""The transaction id."""
LOCK_ENTRY: Final = 5
"""The length of the lock's name, the name, and the number of the queue entry."""
LOCK_CLAIM: Final = 6
"""The length of the lock's name, the name, and the claim (the id of a request for the lock)."""
TXN_GROUP: Final = 7
"""The first transaction id in a group of finished transactions."""
COUNTER: Final = 8
"""The counter's record key without its first byte."""


def deadline_key(due_ms: int, kind: int, subject: bytes) -> bytes:
    return b"d%b%c%b" % (keys.number(due_ms), kind, subject)


def parts(key: bytes) -> tuple[int, int, bytes]:
    """Splits a deadline's key into due time, kind and subject."""
    return int.from_bytes(key[1:9], "big"), key[9], key[10:]


class Deadlines:
    """Caches a lower bound of the first deadline, so that a leader need not scan while nothing can be due. A
    bound that is too low costs a longer scan, but never changes what expires."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.set_count = 0
        """How many deadlines have been set since the tablet was opened. It is used to choose how fast expired
        keys are deleted, and is not replicated."""
        self.reset()

    def reset(self) -> None:
        first = next(self._engine.scan(keys.DEADLINE, keys.DEADLINE_END), None)
        self.next_ms: int | None = None if first is None else parts(first[0])[0]

    @property
    def start(self) -> bytes:
        """The record key at which a scan for deadlines can begin."""
        return keys.DEADLINE_END if self.next_ms is None else b"d" + keys.number(self.next_ms)

    def note(self, due_ms: int) -> None:
        if self.next_ms is None or due_ms < self.next_ms:
            self.next_ms = due_ms
