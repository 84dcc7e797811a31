"""A Redis database in memory."""

import random
from bisect import bisect_left, insort

from kvstore.ports.redis.engine.calls import call
from kvstore.ports.redis.engine.database import Database, Limits
from kvstore.ports.redis.engine.execution import run_command  # noqa: F401 - fills the table
from kvstore.ports.redis.engine.key_events import NotifyingDatabase
from kvstore.ports.redis.engine.outcomes import finish
from kvstore.store.format.records import BEGINNING_BYTES


class MemoryRecords:
    """`Records`. As in a tablet, a removed record stays in the way of scans: see `removed_steps`."""

    def __init__(self, seed=0):
        self.now_ms = 1_000_000
        self.wall_offset_ms = 1_700_000_000_000
        self.rows = {}
        self.published = []
        self.subscribers = []
        self.steps = 0
        self.removed_steps = 0
        self.random = random.Random(seed).randrange
        self._ever = set()
        self._sorted = []
        self._unsorted = []
        self._journal = []

    @property
    def wall_ms(self):
        return self.now_ms + self.wall_offset_ms

    def get(self, key, is_brief=False):
        self.steps += 1
        return self._record(key, is_brief)

    def _record(self, key, is_brief):
        record = self.rows.get(key)
        return (record[0][:BEGINNING_BYTES], record[1]) if record and is_brief else record

    def scan(self, start, end, limit, reverse=False, is_brief=False):
        keys = self._keys()
        places = range(bisect_left(keys, start), bisect_left(keys, end))
        found = []
        self.steps += 1
        for place in reversed(places) if reverse else places:
            if len(found) == limit:
                break
            if record := self._record(keys[place], is_brief):
                found.append((keys[place], *record))
                self.steps += 1
            else:
                self.removed_steps += 1
        return found

    def count(self, start: bytes, end: bytes, /) -> None:
        return None

    def put(self, key, value, deadline_ms=None):
        self.steps += 1
        self._journal.append((key, self.rows.get(key)))
        self.rows[key] = (value, deadline_ms)
        if key not in self._ever:
            self._ever.add(key)
            self._unsorted.append(key)

    def delete(self, key):
        self.steps += 1
        self._journal.append((key, self.rows.pop(key, None)))

    def publish(self, channel, message, route=0):
        self._journal.append((None, None))
        self.published.append((channel, message, route) if route else (channel, message))
        return 0

    notify = publish

    def audience(self):
        return self.subscribers

    def may_use_channel(self, channel):
        return True

    def mark(self):
        return len(self._journal)

    def undo(self, mark):
        while len(self._journal) > mark:
            key, record = self._journal.pop()
            if key is None:
                self.published.pop()
            elif record is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = record

    def merge(self):
        pass

    def commit(self):
        """Forgets how to undo. Returns the number of writes since the last commit."""
        count = len(self._journal)
        self._journal.clear()
        return count

    def _keys(self):
        if len(self._unsorted) > 100:
            self._sorted += self._unsorted
            self._sorted.sort()
        else:
            for key in self._unsorted:
                insort(self._sorted, key)
        self._unsorted.clear()
        return self._sorted


class MemoryRedis:
    """`redis("SET", "a", 1)` gives the outcome, not encoded."""

    def __init__(self, protocol=2, events=None, **limits):
        self.records = MemoryRecords()
        parts = self.records, Limits(**limits), protocol
        self.database = Database(*parts) if events is None else NotifyingDatabase(*parts, events)

    def __call__(self, *words):
        self.database.written_bytes = self.database.freed_work = 0
        return finish(call(self.database, as_words(words)))


def as_words(words):
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]
