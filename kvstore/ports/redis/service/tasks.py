"""The parcels that a leader holds, and the order in which the blocked ones wait for keys."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from sortedcontainers import SortedKeyList

from kvstore.base.runtime.protocols import Timer
from kvstore.node.replication.calls import Call, ReadAnswer, Stage
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Blocked
from kvstore.ports.redis.engine.table import lookup
from kvstore.ports.redis.service.batch import Multi
from kvstore.ports.redis.service.parcel import Parcel
from kvstore.store.redis.space import prefix_of

_AWAITED_KINDS: Final = {"lists": Kind.LIST, "sorted_sets": Kind.ZSET, "streams": Kind.STREAM}
"""By the family of a blocking command. A key of another kind does not wake it."""
WAITERS_BYTES_MAX: Final = 128 << 20
"""Memory for the blocked commands of one shard."""
_KEY_BYTES: Final = 1000
_PLACE_BYTES: Final = 150
"""What a key that is waited for takes beside its name, and what each of its waiters adds."""


class Task:
    """A parcel at the leader, with the calls of all its copies that have arrived."""

    def __init__(self, parcel: Parcel, number: int) -> None:
        assert parcel.identity is not None, "a parcel that only reads is no task"
        self.parcel = parcel
        self.identity = parcel.identity
        self.name = parcel.identity.session, parcel.identity.sequence
        self.place = parcel.began_s, number
        self.calls: list[Call] = []
        self.must_be_stored = False
        """See `Parcel.is_resent`."""
        self.is_queued = False
        self.is_in_group = False
        self.wait: Wait | None = None
        self.timer: Timer | None = None

    def has_caller(self, now: float) -> bool:
        """Expires the calls that are past their deadline."""
        for call in self.calls:
            if call.deadline <= now:
                call.expire()
        self.calls = [call for call in self.calls if call.done is not None]
        return bool(self.calls)

    def set_stage(self, stage: Stage) -> None:
        for call in self.calls:
            call.stage = stage

    def answer(self, packed: bytes, clock_ms: int) -> None:
        calls, self.calls = self.calls, []
        for call in calls:
            call.finish(ReadAnswer(call.shard, packed, clock_ms))

    def fail(self, error: Exception) -> None:
        calls, self.calls = self.calls, []
        for call in calls:
            call.fail(error)


class Wait:
    """What a blocked task waits for."""

    def __init__(self, parcel: Parcel, blocked: Blocked) -> None:
        batch = parcel.batches[0]
        step = batch.steps[0]
        assert not isinstance(step, Multi), "nothing blocks inside a MULTI"
        self.command = list(blocked.command or step)
        self.keys = list(
            dict.fromkeys(prefix_of(batch.database) + layout.key_of(name) for name in blocked.keys)
        )
        self.byte_count = 2 * parcel.byte_count + _PLACE_BYTES * len(self.keys)
        self.kind = _AWAITED_KINDS.get(lookup(step).family)
        self.until = parcel.began_s + blocked.timeout_ms / 1000 if blocked.timeout_ms else math.inf
        if parcel.gives_up:
            self.until = parcel.began_s
        self.reply = blocked.reply
        self.is_confirmed = False
        """The group in which the command found nothing was not void."""
        self.confirmed_for_group = -1
        """The number of the last group for which the origin has confirmed that the client is there."""
        self.is_passed_over = False
        """It could have been served, but its origin did not answer in time."""


class Waiters:
    """The blocked tasks by the store's keys that they wait for, those that began first in front."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, SortedKeyList] = {}
        self.count = 0
        self._byte_count = 0
        self.ready: dict[bytes, None] = {}
        """Keys that were written, and whose waiters have not all been tried since, in order."""

    @property
    def is_full(self) -> bool:
        return self._byte_count + _KEY_BYTES * len(self.by_key) >= WAITERS_BYTES_MAX

    def add(self, task: Task, wait: Wait) -> None:
        task.wait = wait
        self.count += 1
        self._byte_count += wait.byte_count
        for key in wait.keys:
            if key not in self.by_key:
                self.by_key[key] = SortedKeyList(key=attrgetter("place"))
            self.by_key[key].add(task)

    def remove(self, task: Task) -> None:
        wait, task.wait = task.wait, None
        if wait is None:
            return
        self.count -= 1
        self._byte_count -= wait.byte_count
        for key in wait.keys:
            self.by_key[key].remove(task)
            if not self.by_key[key]:
                del self.by_key[key]

    def note_written(self, keys: Iterable[bytes]) -> None:
        self.ready.update((key, None) for key in keys if key in self.by_key)

    def all_behind(self, key: bytes, task: Task) -> Iterator[Task]:
        """Finish with the iterator before waiters come or go."""
        yield from self.by_key[key].irange_key(task.place, None, (False, True))

    def behind(self, key: bytes, task: Task | None) -> Task | None:
        """The waiter after `task`, or the first one. Waiters may come and go between calls."""
        waiting = self.by_key.get(key)
        if waiting is None:
            return None
        found: Task | None = next(waiting.irange_key(task and task.place, None, (False, True)), None)
        return found
