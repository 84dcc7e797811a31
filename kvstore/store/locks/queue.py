"""Applies the ops of locks, semaphores and elections, which are first-come, first-served queues.

A *claim* is the id of one caller's request for a lock, and an *attempt* is one try of that request. An
entry's *order* is its serial number in the queue. The shard clock is the replicated time that log entries
carry, and an attempt's `not_after` is a deadline in that clock.

A queue is stored in the shard of the key `name`, and its first entry is the holder. While there is a holder,
that key has the holder's value. The revision of that write is the holder's *fence*, so fences only increase.
The op that removes a holder also writes the key for the next one, or deletes it.

A semaphore is a queue whose first `permits` entries are holders; a lock has one permit. The first entry of an
empty queue sets that number. The key is written for each new holder, and deleted when the last one has left.

| record | content |
|---|---|
| `q` length of name, name | a `QueueHead` |
| `q` length of name, name, order | a `QueueEntry` |
| `u` length of name, name, claim | a `ClaimRecord` |

**A late `Enter` must not acquire a lock for a caller that has given up** (pitfall 44 in docs/pitfalls.md):

- An `Enter` is refused once the shard clock has passed its `not_after`.
- Until then the claim's record voids the withdrawn attempts. A retry has a higher `not_after` and may enter.
- A claim that has held the lock, and released or lost it, cannot enter again.
- An entry is removed only with its last attempt, because another attempt may have reported success to the
  caller. `not_after` does not order attempts reliably: different nodes estimate it. A polling caller whose
  wait is over leaves with all its attempts, because answered polls are never withdrawn.

**Deadlines.** A waiting entry expires shortly after its wait. When it becomes the holder, the caller's node
has `PICKUP_MS` to confirm by sending its `Enter` again. That op and each `Renew` start the entry's TTL. The
shard's outages extend all these (`store/outages.py`), except for the wait of a `Wait`.

**Silent waiters.** An open connection does not show that its caller lives. So a waiter may *poll*: it sends a
new attempt several times in each *span*, which is its TTL up to `SPAN_MS_MAX`. After a span of silence it is
passed over, and soon afterwards removed. Waiters that went silent with the holder may have been heard a
little later than it. So when a holder expires, a shorter silence is enough.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from kvstore.store import deadlines, outages
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.format.records import CHANGE_DELETE, CHANGE_EXPIRE
from kvstore.store.kv import mvcc
from kvstore.store.locks.ops import (
    Enter,
    EnterSemaphore,
    Free,
    Leave,
    LeaveResult,
    LockResult,
    Poll,
    Renew,
    Stamp,
    Wait,
)
from kvstore.store.ops import applies
from kvstore.store.results import (
    IDENTITY_MISMATCH,
    LOCK_LOST,
    NO_SUCH_HOLDER,
    OK,
    OTHER_PERMITS,
    QUEUE_FULL,
    REFUSED,
    Ok,
    Refusal,
)
from kvstore.store.write_batch import WriteBatch

ENTRIES_MAX: Final = 1000
"""The maximum length of a queue, including the holders."""
AHEAD_MS_MAX: Final = 60_000
"""How far an `Enter`'s `not_after_ms` may exceed the shard clock plus its `wait_ms`. This also bounds how
long a withdrawn claim is remembered."""
LATE_MS: Final = 5_000
"""A waiting entry outlives its wait by this much, so that its node normally withdraws it first."""
PICKUP_MS: Final = 10_000
SPAN_MS_MAX: Final = 30_000
POLLS_PER_SPAN: Final = 3
SILENT_PERCENT: Final = 60
"""The part of a span for which a waiter may have been silent when a holder expires. A holder renews after a
third of its TTL, so by then it has been dead for at least two thirds."""
ATTEMPTS_MAX: Final = 16
"""An entry remembers only this many of its latest attempts."""
RELEASED: Final = 1
EXPIRED: Final = 2
FREED: Final = 3
OVER_MS: Final = 60_000
"""How long a claim is remembered after it has released or lost the lock."""

_encode = msgspec.msgpack.Encoder().encode


class QueueHead(msgspec.Struct, array_like=True):
    holder: int = 0
    """The serial number of the newest holder. All entries up to it are holders, and all later ones wait."""
    last: int = 0
    """The serial number of the entry that was added last."""
    count: int = 0
    permits: int = 1
    """How many entries may hold at once. The field is stored only for semaphores."""


class QueueEntry(msgspec.Struct, array_like=True):
    claim: bytes
    not_after_ms: int
    """The highest `not_after` of all attempts, including withdrawn ones."""
    attempts: list[int]
    """The attempts that have not been withdrawn."""
    ttl_ms: int
    due_ms: int
    fence: int
    """0 while the entry waits."""
    is_taken: bool
    """The caller's node has learned that the entry holds the lock."""
    value: bytes
    outages_ms: int = 0
    """The total of the shard's outages when `due_ms` was set."""
    polls: bool = False
    """The latest attempt was a `Poll`."""
    is_timed: bool = False
    """The latest attempt was a `Wait`."""
    since_ms: int | None = None
    """The shard clock at which the entry began to wait or, if it holds, to hold. None without a `Stamp`."""

    def pack(self) -> bytes:
        """Leaves out the fields of feature levels 7 to 9 while they are unused."""
        if self.since_ms is not None:
            return _encode(self)
        unused_count = 1 if self.is_timed else 2 if self.outages_ms or self.polls else 4
        return _encode(msgspec.structs.astuple(self)[:-unused_count])

    def ends_ms(self, outages_ms: int) -> int:
        """`due_ms`, extended by the outages since it was set. `outages_ms` is their present total."""
        if self.is_timed and not self.fence:
            return self.due_ms
        return self.due_ms + outages_ms - self.outages_ms

    def stay_ms(self, wait_ms: int) -> int:
        """How long the entry may wait after a new attempt."""
        return (span_ms(self.ttl_ms) if self.polls else wait_ms) + LATE_MS

    def join(self, attempt: int) -> None:
        if attempt not in self.attempts:
            self.attempts = [*self.attempts[1 - ATTEMPTS_MAX :], attempt]

    def drop(self, attempt: int) -> None:
        self.attempts = [each for each in self.attempts if each != attempt]

    def drop_up_to(self, attempt: int) -> None:
        if attempt in self.attempts:
            del self.attempts[: self.attempts.index(attempt) + 1]


def span_ms(ttl_ms: int) -> int:
    return min(ttl_ms, SPAN_MS_MAX)


def poll_ms(ttl_ms: int) -> int:
    return span_ms(ttl_ms) // POLLS_PER_SPAN


class ClaimRecord(msgspec.Struct, array_like=True):
    order: int
    """The position of the claim's queue entry; 0 if it has none."""
    void_ms: int = 0
    """Attempts with a `not_after` up to this value have been withdrawn."""
    over: int = 0
    """`RELEASED`, `EXPIRED` or `FREED`, if the claim has held the lock and no longer does."""
    due_ms: int = 0
    """When this record expires, if the claim has no queue entry."""
    fence: int = 0
    """The claim's fence, set when it becomes the holder. That write wakes the reads that wait for the
    lock."""


decode_head = msgspec.msgpack.Decoder(QueueHead).decode
decode_entry = msgspec.msgpack.Decoder(QueueEntry).decode
decode_claim = msgspec.msgpack.Decoder(ClaimRecord).decode


def holders_of(tablet: Engine | WriteBatch, name: bytes, head: QueueHead) -> Iterator[tuple[int, QueueEntry]]:
    """Yields the holders with their serial numbers, oldest first."""
    prefix, first = keys.queue(name), head.holder if head.permits == 1 else 1
    for key, record in tablet.scan(prefix + keys.number(first), prefix + keys.number(head.holder + 1)):
        yield int.from_bytes(key[-8:], "big"), decode_entry(record)


class Queue:
    """Reads and changes the queue of one lock through a write batch."""

    def __init__(self, batch: WriteBatch, name: bytes) -> None:
        self.batch = batch
        self.name = name
        self._prefix = keys.queue(name)
        record = batch.get(self._prefix)
        head = QueueHead() if record is None else decode_head(record)
        self.holder, self._last, self.count, self.permits = head.holder, head.last, head.count, head.permits
        self._outages_ms = outages.total_ms(batch)

    @property
    def has_free_permit(self) -> bool:
        return self.count < self.permits

    def entry(self, order: int) -> QueueEntry | None:
        record = self.batch.get(self._prefix + keys.number(order))
        return None if record is None else decode_entry(record)

    def claim_record(self, claim: bytes) -> ClaimRecord | None:
        record = self.batch.get(keys.claim_record(self.name, claim))
        return None if record is None else decode_claim(record)

    def claimed(self, claim: bytes) -> tuple[ClaimRecord | None, QueueEntry | None]:
        known = self.claim_record(claim)
        return known, self.entry(known.order) if known is not None and known.order else None

    def holder_with(self, fence: int) -> tuple[int, QueueEntry] | None:
        head = QueueHead(self.holder, permits=self.permits)
        holders = holders_of(self.batch, self.name, head) if self.count else ()
        return next(((order, entry) for order, entry in holders if entry.fence == fence), None)

    def _write_head(self) -> None:
        head = (self.holder, self._last, self.count, self.permits)
        packed = _encode(head[:-1] if self.permits == 1 else head)
        self.batch.writes[self._prefix] = packed if self.count else None

    def write(self, order: int, entry: QueueEntry) -> None:
        self.batch.writes[self._prefix + keys.number(order)] = entry.pack()

    def set_due(self, order: int, entry: QueueEntry, due_ms: int) -> None:
        subject = keys.queue_subject(self.name, keys.number(order))
        if entry.due_ms:
            self.batch.remove_deadline(entry.due_ms, deadlines.LOCK_ENTRY, subject)
        entry.due_ms, entry.outages_ms = due_ms, self._outages_ms
        self.batch.set_deadline(due_ms, deadlines.LOCK_ENTRY, subject)
        self.write(order, entry)

    def extend(self, order: int, entry: QueueEntry) -> None:
        """Moves the entry's deadline by the outages since it was set."""
        if entry.outages_ms != self._outages_ms:
            self.set_due(order, entry, entry.ends_ms(self._outages_ms))

    def write_claim(self, claim: bytes, old: ClaimRecord | None, new: ClaimRecord | None) -> None:
        """Replaces a claim's record. A record without a queue entry gets a deadline."""
        batch, subject = self.batch, keys.queue_subject(self.name, claim)
        if old is not None and old.due_ms:
            batch.remove_deadline(old.due_ms, deadlines.LOCK_CLAIM, subject)
        if new is not None and not new.order:
            batch.set_deadline(new.due_ms, deadlines.LOCK_CLAIM, subject)
        batch.writes[keys.claim_record(self.name, claim)] = None if new is None else _encode(new)

    def add(self, entry: QueueEntry, wait_ms: int) -> int:
        """Appends an entry and returns its serial number. If a permit is free, the entry becomes a holder at
        once, and needs no confirmation."""
        holds = self.has_free_permit
        self._last = order = self._last + 1
        self.count += 1
        left_ms = entry.stay_ms(wait_ms)
        if holds:
            self._make_holder(order, entry)
            entry.is_taken, left_ms = True, entry.ttl_ms
        else:
            self.write_claim(entry.claim, None, ClaimRecord(order))
        self.set_due(order, entry, self.batch.clock_ms + left_ms)
        self._write_head()
        return order

    def _make_holder(self, order: int, entry: QueueEntry) -> None:
        self.holder = order
        if entry.since_ms is not None:
            entry.since_ms = self.batch.clock_ms
        old = self.batch.head(b"h" + self.name)
        entry.fence, _ = mvcc.write_head(self.batch, self.name, old, entry.value, records.NO_ATTRIBUTES)
        self.write_claim(entry.claim, None, ClaimRecord(order, fence=entry.fence))

    def end(self, order: int, entry: QueueEntry, over: int) -> None:
        """Removes an entry, which is `RELEASED`, `EXPIRED` or `FREED`. If it was a holder, the next waiting
        entry gets the lock. If no entry is left, the lock's key expires or is deleted."""
        self._remove(order, entry, over)
        if entry.fence:
            self._hand_over(CHANGE_EXPIRE if over == EXPIRED else CHANGE_DELETE)
        self._write_head()

    def _remove(self, order: int, entry: QueueEntry, over: int) -> None:
        self.count -= 1
        self.batch.writes[self._prefix + keys.number(order)] = None
        subject = keys.queue_subject(self.name, keys.number(order))
        self.batch.remove_deadline(entry.due_ms, deadlines.LOCK_ENTRY, subject)
        clock_ms = self.batch.clock_ms
        if entry.is_taken:
            due_ms = max(clock_ms, entry.not_after_ms) + OVER_MS
            self.write_claim(entry.claim, None, ClaimRecord(0, entry.not_after_ms, over, due_ms))
        elif entry.not_after_ms >= clock_ms:
            due_ms = entry.not_after_ms + 1
            self.write_claim(entry.claim, None, ClaimRecord(0, entry.not_after_ms, 0, due_ms))
        else:
            self.write_claim(entry.claim, None, None)

    def _hand_over(self, kind: int) -> None:
        """Gives the lock to the first waiting entry, dropping entries that are overdue or silent."""
        order = self.holder
        while not self.has_free_permit:
            order, entry = self._next(order)
            if self._eligible_ms(entry, SILENT_PERCENT if kind == CHANGE_EXPIRE else 100) > 0:
                self._make_holder(order, entry)
                self.set_due(order, entry, self.batch.clock_ms + min(entry.ttl_ms, PICKUP_MS))
                return
            self._remove(order, entry, EXPIRED)
        if not self.count:
            self.holder = 0
            mvcc.remove(self.batch, self.name, kind)

    def doubt_ms(self) -> int:
        """How long to wait before replacing a holder that has not picked its lock up. If its successor has
        been silent for as long, they have probably died together: wait until that one can be passed over."""
        order = self.holder
        for _ in range(self.count - self.permits):
            order, entry = self._next(order)
            if (eligible_ms := self._eligible_ms(entry, SILENT_PERCENT)) > 0:
                return eligible_ms if entry.polls and self._silent_ms(entry) >= PICKUP_MS else 0
        return 0

    def _eligible_ms(self, entry: QueueEntry, silent_percent: int) -> int:
        """For how much longer a waiting entry may get the lock, unless it polls again."""
        if entry.polls:
            return silent_percent * span_ms(entry.ttl_ms) // 100 - self._silent_ms(entry)
        return entry.ends_ms(self._outages_ms) - self.batch.clock_ms

    def _silent_ms(self, entry: QueueEntry) -> int:
        return self.batch.clock_ms + entry.stay_ms(0) - entry.ends_ms(self._outages_ms)

    def _next(self, after: int) -> tuple[int, QueueEntry]:
        # Start after the last holder: the engine would have to step over every deleted entry before it.
        start = self._prefix + keys.number(after + 1)
        for record_key, record in self.batch.scan(start, self._prefix + b"\xff" * 9):
            return int.from_bytes(record_key[-8:], "big"), decode_entry(record)
        raise AssertionError(f"the queue of {self.name!r} counts {self.count} entries and has none")

    def result_of(self, order: int, entry: QueueEntry) -> LockResult:
        """Returns the op result that reports whether `entry` holds the lock. The first such report to a new
        holder also marks the entry as confirmed (`is_taken`) and starts its TTL."""
        self.extend(order, entry)
        if not entry.fence:
            return LockResult(OK, False, self.fence(), entry.due_ms - self.batch.clock_ms)
        if not entry.is_taken:
            entry.is_taken = True
            self.set_due(order, entry, self.batch.clock_ms + entry.ttl_ms)
        return LockResult(OK, True, entry.fence, entry.due_ms - self.batch.clock_ms)

    def left(self, *, ended: bool) -> LeaveResult:
        return LeaveResult(OK, False, self.fence(), 0, ended)

    def fence(self) -> int:
        """The fence of the newest holder; 0 if it has left."""
        holder = self.entry(self.holder) if self.holder else None
        return 0 if holder is None else holder.fence


@applies(Wait)
@applies(Poll)
@applies(EnterSemaphore)
@applies(Enter)
def _enter(batch: WriteBatch, op: Enter) -> LockResult | Refusal:
    claim, attempt, wait_ms, not_after_ms = op.claim, op.attempt, op.wait_ms, op.not_after_ms
    queue = Queue(batch, op.name)
    permits = op.permits if isinstance(op, EnterSemaphore | Poll | Wait) else 1
    if not queue.count:
        queue.permits = permits
    known, entry = queue.claimed(claim)
    is_in_time = batch.clock_ms <= not_after_ms <= batch.clock_ms + wait_ms + AHEAD_MS_MAX
    if known is not None and entry is not None:
        if (op.ttl_ms, op.value, permits) != (entry.ttl_ms, entry.value, queue.permits):
            return Refusal([IDENTITY_MISMATCH])
        if attempt not in entry.attempts:
            if not is_in_time or not_after_ms <= entry.not_after_ms:
                return Refusal([REFUSED, entry.not_after_ms])
            if isinstance(op, Poll):
                entry.drop_up_to(op.answered)
            entry.join(attempt)
            entry.not_after_ms, entry.is_taken = not_after_ms, False
            entry.polls, entry.is_timed = isinstance(op, Poll), isinstance(op, Wait)
            due_ms = entry.due_ms if entry.fence else batch.clock_ms + entry.stay_ms(wait_ms)
            queue.set_due(known.order, entry, due_ms)
        elif entry.is_timed and attempt == entry.attempts[-1] and not entry.fence:
            queue.set_due(known.order, entry, min(entry.due_ms, batch.clock_ms + entry.stay_ms(wait_ms)))
        return queue.result_of(known.order, entry)
    if known is not None and known.over:
        return _lost(known)
    if not is_in_time or (known is not None and not_after_ms <= known.void_ms):
        return Refusal([REFUSED, 0 if known is None else known.void_ms])
    if permits != queue.permits or not (queue.has_free_permit or wait_ms):
        # Mark this attempt as withdrawn, so that a duplicate of the op cannot acquire the lock later.
        queue.write_claim(claim, known, ClaimRecord(0, not_after_ms, 0, not_after_ms + 1))
        if permits != queue.permits:
            return Refusal([OTHER_PERMITS, queue.permits, permits])
        return LockResult(OK, False, queue.fence(), 0)
    if queue.count >= ENTRIES_MAX:
        return Refusal([QUEUE_FULL, queue.count])
    if known is not None:
        queue.write_claim(claim, known, None)
    entry = QueueEntry(claim, not_after_ms, [attempt], op.ttl_ms, 0, 0, False, op.value)
    entry.polls, entry.is_timed = isinstance(op, Poll), isinstance(op, Wait)
    return queue.result_of(queue.add(entry, wait_ms), entry)


@applies(Leave)
def _leave(batch: WriteBatch, op: Leave) -> LeaveResult | Refusal:
    not_after_ms = op.not_after_ms
    queue = Queue(batch, op.name)
    known, entry = queue.claimed(op.claim)
    if known is not None and entry is not None:
        if not_after_ms is not None:
            entry.not_after_ms = max(entry.not_after_ms, not_after_ms)
            if op.keeps_lock and entry.fence:
                entry.join(op.attempt)
                queue.write(known.order, entry)
                held = queue.result_of(known.order, entry)
                return LeaveResult(OK, held.holds, held.fence, held.left_ms, False)
            entry.drop(op.attempt)
            if entry.attempts and not (entry.polls and op.keeps_lock):
                queue.write(known.order, entry)
                return queue.left(ended=False)
        queue.end(known.order, entry, RELEASED)
        return queue.left(ended=True)
    if not_after_ms is None and known is not None and known.over == FREED:
        return _lost(known)
    known_void_ms = 0 if known is None else known.void_ms
    if not_after_ms is not None and not_after_ms > known_void_ms and not_after_ms >= batch.clock_ms:
        # The `Enter` is still in flight, or was refused. Record the withdrawal in case it arrives later.
        over = 0 if known is None else known.over
        due_ms = max(not_after_ms + 1, 0 if known is None else known.due_ms)
        queue.write_claim(op.claim, known, ClaimRecord(0, not_after_ms, over, due_ms))
    return queue.left(ended=known is not None and known.over == RELEASED)


@applies(Renew)
def _renew(batch: WriteBatch, op: Renew) -> LockResult | Refusal:
    queue = Queue(batch, op.name)
    known, entry = queue.claimed(op.claim)
    if known is None or entry is None or not entry.fence:
        return _lost(known)
    entry.is_taken = True
    queue.set_due(known.order, entry, batch.clock_ms + entry.ttl_ms)
    return queue.result_of(known.order, entry)


def _lost(known: ClaimRecord | None) -> Refusal:
    return Refusal([LOCK_LOST, True] if known is not None and known.over == FREED else [LOCK_LOST])


@applies(Stamp)
def _stamp(batch: WriteBatch, op: Stamp) -> Ok:
    queue = Queue(batch, op.name)
    known, entry = queue.claimed(op.claim)
    if known is not None and entry is not None and entry.since_ms is None:
        entry.since_ms = batch.clock_ms
        queue.write(known.order, entry)
    return Ok(OK)


@applies(Free)
def _free(batch: WriteBatch, op: Free) -> Ok | Refusal:
    queue = Queue(batch, op.name)
    if (found := queue.holder_with(op.fence)) is None:
        return Refusal([NO_SUCH_HOLDER, op.fence])
    queue.end(*found, FREED)
    return Ok(OK)


def expire_entry(batch: WriteBatch, due_ms: int, subject: bytes) -> bool:
    """Removes an entry whose caller has stopped renewing, or stopped waiting without withdrawing."""
    name, number = keys.queue_subject_parts(subject)
    if name in batch.intents.locks:
        return False
    queue, order = Queue(batch, name), int.from_bytes(number, "big")
    entry = queue.entry(order)
    # A hand-over earlier in the same EXPIRE may have removed the entry or moved its deadline.
    if entry is not None and entry.due_ms == due_ms:
        queue.extend(order, entry)
        if entry.due_ms > batch.clock_ms:
            return True
        if entry.fence and not entry.is_taken and (doubt_ms := queue.doubt_ms()):
            queue.set_due(order, entry, batch.clock_ms + doubt_ms)
        else:
            queue.end(order, entry, EXPIRED)
    return True


def expire_claim(batch: WriteBatch, due_ms: int, subject: bytes) -> bool:
    name, claim = keys.queue_subject_parts(subject)
    queue = Queue(batch, name)
    known = queue.claim_record(claim)
    if known is not None and known.due_ms == due_ms:
        queue.write_claim(claim, known, None)
    return True
