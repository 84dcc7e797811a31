"""Applies the ops of rate limit counters. Counters have no versions and are invisible to watches.

A counter belongs to a subject, such as a user, within a group. The counters of a group share a size bound.

| record | content |
|---|---|
| `a` length of group, group, subject | the counter's deadline (8 bytes) and state (`limiter.algorithms`) |
| `b` group | the size of the group's counters (8 bytes), and the subject where eviction continues |

**Deadlines.** Charges do not move a counter's deadline. At the deadline the counter is deleted if all its
charges have aged out. Otherwise it gets a new deadline, at least a minute later.

**Eviction.** A new counter in a full group evicts the least charged of every eight candidates, but none that
has spent more than half of its limit. If no room is freed, the request is evaluated but not recorded.
Existing counters are always charged, so made-up subjects neither fill the tablet nor reset a busy counter.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from kvstore.rules.limits import algorithms, allowance
from kvstore.rules.limits.algorithms import Verdict, end_ms, evaluate_all
from kvstore.rules.limits.counters import CANDIDATES, no_room, reserved_bytes, to_evict
from kvstore.rules.limits.limit import HEAD_BYTES, Limit
from kvstore.store import deadlines
from kvstore.store.counters.ops import (
    CHARGES,
    Charge,
    ChargeResult,
    ClockResult,
    CounterVerdict,
    GiveBack,
    Reset,
    ResetResult,
    StrictCharge,
    Take,
    TakeResult,
    limit_of,
)
from kvstore.store.format import keys
from kvstore.store.ops import Packed, applies
from kvstore.store.results import OK, Result, packed_result
from kvstore.store.write_batch import WriteBatch

LOOK_MS_MIN: Final = 60_000
"""The minimum time between two deadlines of a counter."""
LOOKED_AT: Final = 8 * CANDIDATES
"""The number of counters that one eviction examines."""

_DUE_BYTES: Final = 8


@applies(StrictCharge)
@applies(Charge)
def apply_charge(batch: WriteBatch, op: Charge) -> ChargeResult:
    if type(op) is StrictCharge and (refused := _refused_strictly(batch, op)):
        return refused
    now_ms = batch.clock_ms
    if len(op.counters) == 1:
        # Fast path: most checks have one counter, and an entry may hold hundreds of checks.
        [(group, subject, packed)] = op.counters
        counter = _Counter(batch, group, subject)
        held, limit = counter.state, limit_of(packed)
        verdict, state = algorithms.evaluate(held, now_ms, limit, op.cost)
        counter.keep(state, op.room_bytes)
        return ChargeResult(OK, now_ms, op.position, [_verdict(verdict, newer_limit(held, limit))])
    counters = [_Counter(batch, group, subject) for group, subject, _ in op.counters]
    result, charged = _evaluate([counter.state for counter in counters], op, now_ms)
    if charged is not None:
        for counter, state in zip(counters, charged, strict=True):
            counter.keep(state, op.room_bytes)
    return result


def _refused_strictly(batch: WriteBatch, op: StrictCharge) -> ChargeResult | None:
    """Returns the result if a counter refuses the charge, or a strict group has no room for a new one."""
    now_ms, strict = batch.clock_ms, set(op.strict)
    states = [_Counter(batch, group, subject).state for group, subject, _ in op.counters]
    result, charged = _evaluate(states, op, now_ms)
    if charged is None:
        return result
    full = set()
    for (group, subject, _), old, new in zip(op.counters, states, charged, strict=True):
        if group in strict and old is None and new is not None:
            growth = reserved_bytes(len(subject), new)
            if not _GroupUsage(batch, group).has(growth, op.room_bytes, is_strict=True):
                full.add(group)
    if not full:
        return None
    verdicts = []
    for (group, _, packed), state in zip(op.counters, states, strict=True):
        limit = newer_limit(state, limit_of(packed))
        charge = algorithms.Charge(state, limit, op.cost)
        verdicts.append(_verdict(no_room(limit) if group in full else algorithms.look(charge, now_ms), limit))
    return ChargeResult(OK, now_ms, op.position, verdicts)


def _evaluate(
    states: list[bytes | None], op: Charge, now_ms: int
) -> tuple[ChargeResult, list[bytes | None] | None]:
    """Returns the result, and the new states if all counters allow the charge."""
    charges = [
        algorithms.Charge(state, limit_of(packed), op.cost)
        for state, (_, _, packed) in zip(states, op.counters, strict=True)
    ]
    is_allowed, evaluated = evaluate_all(charges, now_ms)
    result = ChargeResult(OK, now_ms, op.position, [])
    for (verdict, _), (state, limit, _) in zip(evaluated, charges, strict=True):
        result.verdicts.append(_verdict(verdict, newer_limit(state, limit)))
    return result, [state for _, state in evaluated] if is_allowed else None


def _verdict(verdict: Verdict, limit: Limit) -> CounterVerdict:
    return CounterVerdict(
        verdict.allowed,
        verdict.remaining,
        verdict.retry_after_ms,
        verdict.reset_ms,
        verdict.delay_ms,
        limit.packed,
    )


def newer_limit(state: bytes | None, limit: Limit) -> Limit:
    """Returns the limit stored in `state` if it has a later revision than `limit`; otherwise `limit`."""
    if state is None or state.startswith(limit.packed):
        return limit
    held = limit_of(state[:HEAD_BYTES])
    return held if held.revision > limit.revision else limit


def refusals(
    find: Callable[[bytes], bytes | None], ops: Sequence[Packed], now_ms: int, *, is_identified: bool
) -> list[Result] | None:
    """Returns the results of a command that changes nothing, and so needs no log entry; otherwise None.

    That is the case if every op is a charge that would be refused. `find` looks up a record. `is_identified`
    says that the command has a request identity (see `Charge.is_kept`)."""
    results = []
    for op in ops:
        if op[0] not in CHARGES:
            return None
        charge = CHARGES[op[0]](*op[1:])
        if charge.is_kept and is_identified:
            return None
        states = [state_in(find(counter_key(group, subject))) for group, subject, _ in charge.counters]
        result, charged = _evaluate(states, charge, now_ms)
        if charged is not None:
            return None
        results.append(packed_result(result))
    return results


@applies(GiveBack)
def apply_give_back(batch: WriteBatch, op: GiveBack) -> ClockResult:
    for group, subject, packed in op.counters:
        counter = _Counter(batch, group, subject)
        if counter.state is not None:
            left = algorithms.refund(counter.state, batch.clock_ms, limit_of(packed), op.cost, op.charged_ms)
            counter.keep(left, 0)
    return ClockResult(OK, batch.clock_ms)


@applies(Reset)
def apply_reset(batch: WriteBatch, op: Reset) -> ResetResult:
    counter = _Counter(batch, op.group, op.subject)
    existed = counter.state is not None
    counter.keep(None, 0)
    return ResetResult(OK, batch.clock_ms, existed)


@applies(Take)
def apply_take(batch: WriteBatch, op: Take) -> TakeResult:
    group, subject, packed = op.counter
    counter, outstanding = _Counter(batch, group, subject), _Counter(batch, taken_of(group), subject)
    grant = allowance.allot(
        counter.state, outstanding.state, batch.clock_ms, limit_of(packed), op.prefetch, op.wanted
    )
    if grant.granted:
        counter.keep(grant.state, op.room_bytes)
        outstanding.keep(grant.outstanding, op.room_bytes)
    return TakeResult(OK, batch.clock_ms, grant.granted, grant.life_ms)


def taken_of(group: bytes) -> bytes:
    """The name of the companion group of `group`. Its counters track the quota that processes have taken in
    advance to spend locally."""
    return group + b"/"


def expire_counter(batch: WriteBatch, due_ms: int, subject: bytes) -> bool:
    """Handles a counter's deadline. `subject` is the counter's record key without its first byte."""
    end = 1 + subject[0]
    counter = _Counter(batch, subject[1:end], subject[end:])
    if counter.state is None or counter.due_ms != due_ms:
        batch.remove_deadline(due_ms, deadlines.COUNTER, subject)
    elif end_ms(counter.state) <= batch.clock_ms:
        counter.keep(None, 0)
    else:
        batch.remove_deadline(due_ms, deadlines.COUNTER, subject)
        counter.look_at(max(end_ms(counter.state), batch.clock_ms + LOOK_MS_MIN))
    return True


def counter_key(group: bytes, subject: bytes) -> bytes:
    return keys.counters_of(group) + subject


def home_of_counter(name: bytes) -> bytes:
    """Returns the key in whose shard a counter is stored. `name` is the counter's record key without its
    first byte.

    The subject of a policy has parts that are separated by NUL, and the first is the home. In the group
    without a name, the limit's name comes first and the rest is the home."""
    end = 1 + name[0]
    first, _, rest = name[end:].partition(b"\0")
    return rest if name[1:end] in (b"", taken_of(b"")) else first


def room_taken_by(record_key: bytes, record: bytes) -> tuple[bytes, int]:
    """Returns a counter's group, and the bytes that the counter adds to the group's size."""
    end = 2 + record_key[1]
    return record_key[2:end], reserved_bytes(len(record_key) - end, record[_DUE_BYTES:])


def state_in(record: bytes | None) -> bytes | None:
    return None if record is None else record[_DUE_BYTES:]


class _Counter:
    """Reads and changes one counter through a write batch."""

    __slots__ = ("_batch", "_group", "_subject", "due_ms", "key", "state")

    def __init__(self, batch: WriteBatch, group: bytes, subject: bytes) -> None:
        self._batch = batch
        self._group = group
        self._subject = subject
        self.key = counter_key(group, subject)
        record = batch.head(self.key)
        self.state = state_in(record)
        self.due_ms = 0 if record is None else int.from_bytes(record[:_DUE_BYTES], "big")

    def keep(self, state: bytes | None, room_bytes: int) -> None:
        """Writes the new state, or deletes the counter if `state` is None. A new counter is not written if
        its group would then exceed `room_bytes`."""
        if state is self.state:
            return
        # Another counter of the same op may have evicted this one since it was read.
        held = None if self._batch.heads[self.key] is None else self.state
        self.state = state
        is_as_long = held is not None and state is not None and len(held) == len(state)
        growth = 0 if is_as_long else self._bytes(state) - self._bytes(held)
        if growth:
            usage = _GroupUsage(self._batch, self._group)
            if held is None and not usage.has(growth, room_bytes):
                return
            usage.take(growth)
        if state is None:
            self._batch.set_head(self.key, None)
            self._batch.remove_deadline(self.due_ms, deadlines.COUNTER, self.key[1:])
        elif held is None:
            self.look_at(self._batch.clock_ms + max(limit_of(state[:HEAD_BYTES]).period_ms, LOOK_MS_MIN))
        else:
            self._write()

    def look_at(self, due_ms: int) -> None:
        """Sets the deadline and writes the counter."""
        self.due_ms = due_ms
        self._batch.set_deadline(due_ms, deadlines.COUNTER, self.key[1:])
        self._write()

    def _write(self) -> None:
        assert self.state is not None, "write of a deleted counter"
        self._batch.set_head(self.key, self.due_ms.to_bytes(_DUE_BYTES, "big") + self.state)

    def _bytes(self, state: bytes | None) -> int:
        return 0 if state is None else reserved_bytes(len(self._subject), state)


class _GroupUsage:
    """The bytes that the counters of one group occupy."""

    def __init__(self, batch: WriteBatch, group: bytes) -> None:
        self._batch = batch
        self._group = group
        self._key = keys.counter_room(group)
        record = batch.head(self._key) or bytes(8)
        self._taken = int.from_bytes(record[:8], "big")
        self._looked_at = record[8:]

    def take(self, growth: int) -> None:
        # The total can be too low, so clamp it at 0. A counter whose limit changes may reserve more bytes
        # with a state of the same length, and `_Counter.keep` does not record that growth. Fixing this would
        # make replicas that run different releases diverge.
        self._taken = max(0, self._taken + growth)
        record = self._taken.to_bytes(8, "big") + self._looked_at if self._taken else None
        self._batch.set_head(self._key, record)

    def has(self, growth: int, bytes_max: int, *, is_strict: bool = False) -> bool:
        """Whether `growth` more bytes fit, after evicting counters if necessary. Reports an overflow."""
        if self._taken + growth > bytes_max:
            self._remove_some(is_strict)
        fits = self._taken + growth <= bytes_max
        if not fits and self._batch.on_overflow is not None:
            self._batch.on_overflow(self._group.removesuffix(taken_of(b"")).decode(errors="replace"))
        return fits

    def _remove_some(self, is_strict: bool) -> None:
        found = self._next()
        now_ms = self._batch.clock_ms
        for first in range(0, len(found), CANDIDATES):
            subject = to_evict(found[first : first + CANDIDATES], now_ms, is_strict)
            if subject is not None:
                _Counter(self._batch, self._group, subject).keep(None, 0)
        # Each eviction has rewritten the usage record, so read it again.
        record = self._batch.head(self._key) or bytes(8)
        self._taken = int.from_bytes(record[:8], "big")
        self._looked_at = found[-1][0] if found else b""
        self.take(0)

    def _next(self) -> list[tuple[bytes, bytes]]:
        """Returns the subjects and states of the next eviction candidates, wrapping around at the group's
        end."""
        prefix = keys.counters_of(self._group)
        start, end = prefix + self._looked_at + b"\x00", prefix + b"\xff"
        found = list(islice(self._batch.scan(start, end), LOOKED_AT))
        if len(found) < LOOKED_AT:
            found += islice(self._batch.scan(prefix, start), LOOKED_AT - len(found))
        return [(key[len(prefix) :], record[_DUE_BYTES:]) for key, record in found]
