"""Deletes what Redis commands leave behind: members of dropped collections, and keys of flushed databases.

Records in the shard say what is left to do (`store/redis/space.py`), so the work goes on after a change of
leader, a split or a restore. The leader proposes one slice at a time. No command writes these keys meanwhile:
a collection's id is never used again, and the commands of a database wait while it is being flushed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from typing import Final

from kvstore.errors import Fatal
from kvstore.node.features import REDIS_LEVEL
from kvstore.node.replication.calls import Answer, Call
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.router import Router
from kvstore.reserved import prefix_end
from kvstore.store import commands
from kvstore.store.format import keys, records
from kvstore.store.machine import Machine
from kvstore.store.redis.ops import Record, WriteResult, WriteShrink
from kvstore.store.redis.space import DROPPED, FLUSHING, KEYS, MEMBERS, PREFIXES, dropped_key
from kvstore.store.results import OK
from kvstore.types import ShardId, Term

LOOK_EVERY_S: Final = 0.5
SLICE_KEYS_MAX: Final = 1000
SLICE_BYTES_MAX: Final = 1 << 20
"""Of the deleted values, which move into the history."""

_Change = tuple[bytes, Record | None, int]
"""A key, what to write, and the bytes that this deletes."""


class RedisSweeps:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        self._look_at = 0.0
        self._clean_at: dict[bytes, tuple[ShardId, int]] = {}
        """By a database's prefix: the shard and revision at which it last had nothing to delete."""
        self._sweeps: dict[bytes, _Sweep] = {}

    def sweep(self) -> None:
        """Called on each tick."""
        now = self._host.runtime.now()
        if now < self._look_at or self._host.features.level < REDIS_LEVEL:
            return
        self._look_at = now + LOOK_EVERY_S
        for prefix in PREFIXES:
            replica = self._host.replicas.get(self._router.shard_of(prefix))
            if replica is None or replica.led_term is None:
                self._sweeps.pop(prefix, None)
            elif self._clean_at.get(prefix) != (replica.shard, replica.machine.revision):
                running = self._sweeps.get(prefix)
                if running is None or running.replica is not replica or running.term != replica.led_term:
                    running = self._sweeps[prefix] = _Sweep(replica, replica.led_term, prefix)
                    self._propose(running)

    def _propose(self, sweep: _Sweep) -> None:
        replica, machine = sweep.replica, sweep.replica.machine
        if self._sweeps.get(sweep.prefix) is not sweep:
            return
        is_led = self._host.replicas.get(replica.shard) is replica and replica.led_term == sweep.term
        # A slice of an earlier leader may end a flush. Then the keys that we see may be written again.
        if is_led and machine.applied_term == sweep.term and machine.seal is None and not machine.is_closed:
            try:
                writes = sweep.next_slice()
            except Fatal as error:
                replica.read_failed(error)
            else:
                if writes:
                    command = commands.encode(None, [WriteShrink(sweep.term, 0, {}, writes, [])])
                    done = partial(self._on_answer, sweep)
                    # No deadline: a slice that was given up could be applied after the end of its flush.
                    call = Call(replica.shard, command, math.inf, done, is_direct=True, is_forwarded=True)
                    self._host.propose(replica, call)
                    return
                if sweep.is_first_slice:
                    self._clean_at[sweep.prefix] = replica.shard, machine.revision
        del self._sweeps[sweep.prefix]

    def _on_answer(self, sweep: _Sweep, answer: Answer | None, error: BaseException | None) -> None:
        result = None if answer is None else answer.result.results[0]
        is_applied = result is not None and result[0] == OK and not WriteResult(*result).is_void
        if is_applied and not sweep.has_ended:
            sweep.is_first_slice = False
            self._host.runtime.call_soon(self._propose, sweep)
        elif self._sweeps.get(sweep.prefix) is sweep:
            del self._sweeps[sweep.prefix]


class _Sweep:
    """One pass over a database. It remembers where it stands, because deleted records slow every scan that
    starts before them. It ends when it has caught up: if it went on with each newly dropped collection, it
    would never come back to older ones."""

    def __init__(self, replica: Replica, term: Term, prefix: bytes) -> None:
        self.replica = replica
        self.term = term
        self.prefix = prefix
        self.is_first_slice = True
        self.has_ended = False
        self._reached: dict[bytes, bytes] = {}
        """By the prefix of a range that is deleted in part: its last deleted key."""

    def next_slice(self) -> dict[bytes, Record | None]:
        machine = self.replica.machine
        is_flushing = machine.head(keys.HEAD + self.prefix + FLUSHING) is not None
        writes: dict[bytes, Record | None] = {}
        byte_count = 0
        for key, record, size in self._flushed(machine) if is_flushing else self._dropped(machine):
            writes[key] = record
            byte_count += size
            if record is None and (len(writes) >= SLICE_KEYS_MAX or byte_count >= SLICE_BYTES_MAX):
                return writes
        self.has_ended = True
        return writes

    def _flushed(self, machine: Machine) -> Iterator[_Change]:
        for key, head in self._rest_of(machine, self.prefix + KEYS):
            dropped = dropped_key(key, records.value_and_attributes(head)[0])
            if dropped is not None:
                yield dropped, (b"", None), 0
            yield key, None, len(key) + len(head)
        self._reached.clear()
        yield self.prefix + FLUSHING, None, 0

    def _dropped(self, machine: Machine) -> Iterator[_Change]:
        start = self.prefix + DROPPED
        for dropped, _ in self._rest_of(machine, start):
            ranges = [self.prefix + kind + dropped[len(start) :] for kind in MEMBERS]
            for members in ranges:
                for key, head in self._rest_of(machine, members):
                    yield key, None, len(key) + len(head)
            for members in ranges:
                self._reached.pop(members, None)
            yield dropped, None, 0

    def _rest_of(self, machine: Machine, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The keys with this prefix and their heads, from the last one that was yielded before."""
        start, end = self._reached.get(prefix, prefix), prefix_end(prefix) or b""
        for record_key, head in machine.engine.scan(keys.HEAD + start, keys.HEAD + end):
            key = self._reached[prefix] = record_key[1:]
            yield key, head
