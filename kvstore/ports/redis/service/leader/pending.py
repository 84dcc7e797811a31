"""The requests that a leader has not answered yet, and the index of the blocked ones by key."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from sortedcontainers import SortedKeyList

from kvstore.base.runtime.protocols import Timer
from kvstore.errors import OutcomeUnknown
from kvstore.node.replication.calls import Stage, UnloggedAnswer, UnloggedCall
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Blocked
from kvstore.ports.redis.engine.table import COMMANDS, lookup
from kvstore.ports.redis.service.wire import NATIVE_DB, Cancel, CommandOrMulti, Multi, Request
from kvstore.store.redis.space import prefix_of

type RequestCall = UnloggedCall[Request | Cancel]

_AWAITED_KINDS: Final = {"lists": Kind.LIST, "sorted_sets": Kind.ZSET, "streams": Kind.STREAM}
"""Each family of blocking commands waits for one type of key. Keys of other types do not wake it."""
WAITERS_BYTES_MAX: Final = 128 << 20
"""The blocked commands of one shard may use this much memory."""
_KEY_BYTES: Final = 1000
_PLACE_BYTES: Final = 150
"""Each awaited key takes about `_KEY_BYTES` of memory, and `_PLACE_BYTES` more per command blocked on it."""
_PASSING_BYTES_MAX: Final = 64 << 10
"""A larger request does not pass woken commands, because checking its keys would take too long."""
CALLS_MAX: Final = 4
"""A slow request is resent every few seconds, and each call holds a copy of its commands. The sender awaits
only the newest, but calls can overtake each other."""


class PendingRequest:
    """A request that the leader has not answered yet. `calls` has one router call for each of the
    request's last `CALLS_MAX` arrivals, and all of them get the same answer."""

    def __init__(self, request: Request, number: int) -> None:
        assert request.identity is not None, "a request that only reads needs no leader"
        self.request = request
        self.identity = request.identity
        self.id = request.identity.session, request.identity.sequence
        self.order = request.began_s, number
        self.calls: list[RequestCall] = []
        self.must_be_stored = False
        """Whether to store the answer even if nothing is written, because a duplicate may still arrive."""
        self.is_queued = False
        self.is_in_commit = False
        self.may_pass = not request.may_wait and request.byte_count <= _PASSING_BYTES_MAX
        """False once it is known that the request must stay behind woken commands."""
        self.wait: Wait | None = None
        self.timer: Timer | None = None

    def add_call(self, call: RequestCall) -> None:
        self.calls.append(call)
        if len(self.calls) > CALLS_MAX:
            self.calls.pop(0).fail(OutcomeUnknown("the request was sent again, and has not ended yet"))

    def has_caller(self, now: float) -> bool:
        """Fails the `calls` that are past their deadline, and returns whether any still awaits an answer."""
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
            call.finish(UnloggedAnswer(call.shard, packed, clock_ms))

    def fail(self, error: Exception) -> None:
        calls, self.calls = self.calls, []
        for call in calls:
            call.fail(error)


class Wait:
    """The keys that a blocked command waits for, its timeout, and what is known about its client."""

    def __init__(self, request: Request, blocked: Blocked) -> None:
        pipeline = request.pipelines[0]
        command = pipeline.commands[0]
        assert not isinstance(command, Multi), "nothing blocks inside a MULTI"
        self.command = list(blocked.command or command)
        self.keys = list(
            dict.fromkeys(prefix_of(pipeline.database) + layout.key_of(name) for name in blocked.keys)
        )
        is_move = command[0].lower() in (b"blmove", b"brpoplpush")
        self.destination = prefix_of(pipeline.database) + layout.key_of(command[2]) if is_move else None
        self.byte_count = 2 * request.byte_count + _PLACE_BYTES * len(self.keys)
        self.group = blocked.group
        self.kind = _AWAITED_KINDS.get(lookup(command).family) if blocked.group is None else None
        """The type of key that wakes the command, or None if any write or deletion of the key wakes it."""
        self.until = request.began_s + blocked.timeout_ms / 1000 if blocked.timeout_ms else math.inf
        if request.ends_early:
            self.until = request.began_s
        self.reply = blocked.reply
        self.is_committed = False
        """Whether the batch in which the command blocked has committed, proving that its keys were empty."""
        self.confirmed_for_commit = -1
        """The number of the last batch of commands for which the client was confirmed to be connected."""
        self.is_skipped = False
        """Whether the command lost its turn, because its client was not confirmed as connected in time."""


class Waiters:
    """Indexes the blocked requests by the keys that they wait for. For each key the oldest comes first."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, SortedKeyList] = {}
        self.group_readers: dict[bytes, int] = {}
        """For each key, how many XREADGROUP commands are blocked on it. They fail if the key is deleted."""
        self._destinations = Counter[bytes]()
        self.count = 0
        self._byte_count = 0
        self.ready: dict[bytes, None] = {}
        """An ordered set of the keys that were written, and whose blocked commands are yet to be retried."""
        self.have_filled_batch = False
        """Whether the last batch had no room for all the commands that were woken."""
        self.postponed: dict[bytes, None] = {}
        """The keys with a blocked command that was woken but could not run, for example because of a lock.
        The sequencer's periodic timer retries those commands."""

    @property
    def is_full(self) -> bool:
        return self._byte_count + _KEY_BYTES * len(self.by_key) >= WAITERS_BYTES_MAX

    def add(self, pending: PendingRequest, wait: Wait) -> None:
        pending.wait = wait
        self.count += 1
        self._byte_count += wait.byte_count
        if wait.destination is not None:
            self._destinations[wait.destination] += 1
        for key in wait.keys:
            if key not in self.by_key:
                self.by_key[key] = SortedKeyList(key=attrgetter("order"))
            self.by_key[key].add(pending)
            if wait.group is not None:
                self.group_readers[key] = self.group_readers.get(key, 0) + 1

    def remove(self, pending: PendingRequest) -> None:
        wait, pending.wait = pending.wait, None
        if wait is None:
            return
        self.count -= 1
        self._byte_count -= wait.byte_count
        if wait.destination is not None and (others := self._destinations.pop(wait.destination) - 1):
            self._destinations[wait.destination] = others
        for key in wait.keys:
            self.by_key[key].remove(pending)
            if not self.by_key[key]:
                del self.by_key[key]
            if wait.group is not None and (others := self.group_readers.pop(key) - 1):
                self.group_readers[key] = others

    def note_written(self, keys: Iterable[bytes]) -> None:
        self.ready.update((key, None) for key in keys if key in self.by_key)

    def are_unrelated_to(self, request: Request) -> bool:
        """Whether the request surely uses no key that a blocked command reads or writes."""
        return all(
            pipeline.database == NATIVE_DB or self._is_unrelated(prefix_of(pipeline.database), command)
            for pipeline in request.pipelines
            for command in pipeline.commands
        )

    def _is_unrelated(self, prefix: bytes, words: CommandOrMulti) -> bool:
        if isinstance(words, Multi) or (command := COMMANDS.get(words[0].lower())) is None:
            return False
        # Scripts and SORT use keys that they do not name, as do commands without keys, such as FLUSHDB.
        if callable(command.key_positions) or command.family == "sorting":
            return False
        keys = [prefix + layout.key_of(name) for name in command.keys(words)]
        return bool(keys) and not any(key in self.by_key or key in self._destinations for key in keys)

    def all_after(self, key: bytes, pending: PendingRequest) -> Iterator[PendingRequest]:
        """Yields the requests blocked on `key` behind `pending`. The caller must not add or remove requests
        while iterating."""
        yield from self.by_key[key].irange_key(pending.order, None, (False, True))

    def next_after(self, key: bytes, pending: PendingRequest | None) -> PendingRequest | None:
        """Returns the request blocked on `key` next after `pending`, or the first if `pending` is None.
        Requests may be added or removed between calls."""
        waiting = self.by_key.get(key)
        if waiting is None:
            return None
        found: PendingRequest | None = next(
            waiting.irange_key(pending and pending.order, None, (False, True)), None
        )
        return found
