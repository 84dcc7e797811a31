"""The calls of one replica that are blocked by prepared transactions. They wait outside the log.

A write whose result was LOCKED had no effect. It waits at the leader, and is proposed again in order of
arrival when locks are released. Meanwhile its keys are *claimed*: a later prepare that needs them must wait
or fail. Otherwise a steady stream of transactions could starve the write. One that meets a lock for the
second time keeps its claims until it is answered, because prepares also arrive while it is in the log.

A prepare that is still behind other writes after half of its timeout leaves the line. Otherwise, if the line
took longer than the timeout, each prepare would reach the front with no time left for its other shards, and
none would commit.

Expiry and the end of a lease pass over locked keys, and come again. Overlapping transactions could keep a
range locked for ever, so after such an op has met a locked range, the next one waits and claims that key.

A read waits only for the transactions that had locked its keys when it arrived. Later transactions were
undecided at that time, so the read may be ordered before them. At the deadline, reads and writes fail with
`conflict`, which is always safe to retry (pitfall 35 in docs/pitfalls.md).
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

from sortedcontainers import SortedList

from kvstore.errors import Overloaded, TxnConflict, naming
from kvstore.node.replication.calls import Call, ReadCall, Stage, WriteCall
from kvstore.spans import Spans
from kvstore.store import commands
from kvstore.store.txn import ops as txn_commands
from kvstore.store.txn.intents import Intents, Needs, needs_of

CALLS_MAX: Final = 4096
BYTES_MAX: Final = 16 << 20
"""Bounds on the blocked calls of one replica. Further calls fail with `overloaded`."""
EXPIRY_WAIT_S: Final = 0.25
"""After waiting this long for a locked range, expiry goes on without that key, for the sake of all others."""
EARLY_S: Final = 0.1
"""A forwarded call fails this long before its deadline, so that the reply still arrives in time."""


class _HeldWrite(NamedTuple):
    call: WriteCall
    ops: list[commands.Packed]
    needs: Needs
    is_expiry: bool = False

    @property
    def is_prepare(self) -> bool:
        return bool(self.ops) and self.ops[0][0] == txn_commands.PREPARE


class _Claims:
    """The keys that blocked writes are waiting for."""

    def __init__(self) -> None:
        self._shared: set[bytes] = set()
        self._exclusive: set[bytes] = set()
        self._spans = Spans()
        self._sorted: SortedList[bytes] | None = None
        """The exclusive keys, from the first time that a range is tested against them."""

    def add(self, held: _HeldWrite) -> None:
        self._shared |= held.needs.shared
        if self._sorted is not None:
            self._sorted.update(held.needs.exclusive - self._exclusive)
        self._exclusive |= held.needs.exclusive
        for start, end in held.needs.spans:
            self._spans.add(start, end)

    def forbid(self, needs: Needs) -> set[bytes]:
        """The keys at which these locks would conflict with a claim."""
        shared, exclusive, spans = needs
        claimed = (self._exclusive & shared) | (self._exclusive & exclusive) | (self._shared & exclusive)
        claimed.update(self._spans.among(exclusive))
        for start, end in spans:
            if self._sorted is None:
                self._sorted = SortedList(self._exclusive)
            claimed.update(islice(self._sorted.irange(start, end, inclusive=(True, False)), 1))
        return claimed


class _HeldRead(NamedTuple):
    call: ReadCall[Any]
    writers: frozenset[bytes]


class TxnWaiters:
    def __init__(self) -> None:
        self._writes: list[_HeldWrite] = []
        self._reads: list[_HeldRead] = []
        self._claims = _Claims()
        self._freed: set[WriteCall] = set()
        self._starving: list[_HeldWrite] = []
        """The writes other than prepares that have been blocked again after they were freed."""
        self._leaves_at: dict[WriteCall, float] = {}
        """For each waiting prepare or expiry, the time at which it gives up its place in the line."""
        self._byte_count = 0
        self._releases_seen = -1
        self.met_seen = 0
        """The last value seen of `Intents.met`, which counts the commands whose result was LOCKED."""
        self.has_freed = False
        """Writes have moved back to the replica's queue, so the replica host must process the replica
        again."""

    def __len__(self) -> int:
        return len(self._writes) + len(self._reads)

    def __iter__(self) -> Iterator[Call]:
        yield from (held.call for held in self._writes)
        yield from (held.call for held in self._reads)

    def hold_write(self, call: WriteCall, expired_key: bytes | None = None) -> None:
        """Keep a write that is blocked by a lock or a claim, or one that must wait to expire a key."""
        call.stage = Stage.WAITING
        if not (call.waits_for_locks or call.is_doubtful):
            call.fail(TxnConflict("a transaction holds a key of one of these writes", batch=True))
        elif call.done is not None and self._has_room(call, len(call.command)):
            self._byte_count += len(call.command)
            ops = commands.decode(call.command)[1]
            needs = needs_of(ops) if expired_key is None else Needs(set(), {expired_key}, [])
            held = _HeldWrite(call, ops, needs, is_expiry=expired_key is not None)
            place = len(self._writes)
            if call in self._freed and not held.is_prepare:
                self._starving.append(held)
                place = next((at for at, each in enumerate(self._writes) if each.is_prepare), place)
            self._writes.insert(place, held)
            self._claims.add(held)

    def hold_read(self, call: ReadCall[Any], writers: frozenset[bytes]) -> None:
        if self._has_room(call, 0):
            self._reads.append(_HeldRead(call, writers))

    def _has_room(self, call: Call, size: int) -> bool:
        if len(self) < CALLS_MAX and self._byte_count + size <= BYTES_MAX:
            return True
        call.fail(Overloaded(f"{len(self)} requests wait for transactions on this shard", retry_after=1))
        return False

    def must_yield(self, call: WriteCall, intents: Intents) -> bool:
        """Whether `call` is a prepare that needs claimed keys, or must wait to expire a key. If so, this
        method has failed the call, or has queued it if it is allowed to wait."""
        if intents.passed_over and intents.spans.among(intents.passed_over.values()):
            ops = commands.decode(call.command)[1]
            if ops and (key := intents.passed_over.pop(ops[0][0], None)) and key in intents.spans:
                self.hold_write(call, key)
                return True
        starving = self._starving_claims() if self._starving else None
        if not (self._writes or starving):
            return False
        ops = commands.decode(call.command)[1]
        prepare = txn_commands.transaction_of(ops[0]) if ops else None
        if not isinstance(prepare, txn_commands.Prepare):
            return False
        needs = needs_of(ops)
        if not (claimed := self._claims.forbid(needs) or (starving and starving.forbid(needs))):
            return False
        if prepare.waits:
            self.hold_write(call)
        else:
            call.fail(naming(TxnConflict("others wait for a key of this transaction"), min(claimed)))
        return True

    def is_due(self, intents: Intents) -> bool:
        """Whether calls are blocked and locks have been released since the last `take_free`."""
        return bool(self._writes or self._reads) and intents.releases != self._releases_seen

    def take_free(self, intents: Intents) -> tuple[list[WriteCall], list[ReadCall[Any]]]:
        """Remove and return the writes and the reads that are no longer blocked."""
        self._releases_seen = intents.releases
        writes, kept, claims, starving = [], [], _Claims(), self._starving_claims()
        for held in self._writes:
            yields = held.is_prepare and starving.forbid(held.needs)
            if yields or claims.forbid(held.needs) or intents.holds_up(held.ops, held.needs):
                kept.append(held)
            else:
                writes.append(held.call)
            claims.add(held)
        self._keep_writes(kept)
        self._freed = {call for call in (*self._freed, *writes) if call.done is not None}
        reads = [held.call for held in self._reads if not any(map(intents.is_prepared, held.writers))]
        if reads:
            self._reads = [held for held in self._reads if any(map(intents.is_prepared, held.writers))]
        return writes, reads

    def take_freed(self) -> bool:
        """Return `has_freed`, and clear it."""
        has_freed, self.has_freed = self.has_freed, False
        return has_freed

    def take_writes(self) -> list[WriteCall]:
        calls = [held.call for held in self._writes]
        self._keep_writes([])
        return calls

    def take_reads(self) -> list[ReadCall[Any]]:
        calls = [held.call for held in self._reads]
        self._reads = []
        return calls

    def expire(self, now: float, intents: Intents) -> None:
        """Fail the calls that have reached their deadline, and drop all answered calls."""
        self._shed(now)
        for call in self:
            if call.done is not None and now >= call.deadline - (EARLY_S if call.is_forwarded else 0.0):
                conflict = TxnConflict("a transaction held a key of this request until its deadline")
                call.fail(naming(conflict, _locked_key(call, intents)))
        self._reads = [held for held in self._reads if held.call.done is not None]
        self._keep_writes([held for held in self._writes if held.call.done is not None])

    def _starving_claims(self) -> _Claims:
        self._starving = [held for held in self._starving if held.call.done is not None]
        claims = _Claims()
        for held in self._starving:
            claims.add(held)
        return claims

    def _shed(self, now: float) -> None:
        known, self._leaves_at = self._leaves_at, {}
        ahead = _Claims()
        for place, held in enumerate(self._writes):
            call = held.call
            if call.done is None:
                continue
            if held.is_expiry:
                self._leaves_at[call] = known.get(call, now + EXPIRY_WAIT_S)
                if now >= self._leaves_at[call]:
                    self._writes[place] = held._replace(needs=Needs(set(), set(), []))
                    continue
            elif held.is_prepare:
                leaves_at = self._leaves_at[call] = known.get(call, (now + call.deadline) / 2)
                if now >= leaves_at and (claimed := ahead.forbid(held.needs)):
                    conflict = TxnConflict("too many transactions wait for a key of this one")
                    call.fail(naming(conflict, min(claimed)))
                    continue
            ahead.add(held)

    def _keep_writes(self, kept: list[_HeldWrite]) -> None:
        if len(kept) == len(self._writes):
            return
        self._writes = kept
        self._claims = _Claims()
        for held in kept:
            self._claims.add(held)
        self._byte_count = sum(len(held.call.command) for held in kept)


def _locked_key(call: Call, intents: Intents) -> bytes | None:
    """A key of the call that a transaction holds. Keys in a range are left out, since some may be hidden from
    the caller."""
    if type(call) is WriteCall:
        read, written, _ = needs_of(commands.decode(call.command)[1])
    else:
        read, written = {*call.query.conflicting_keys(())} if type(call) is ReadCall else set(), set()
    return min((key for key in read | written if intents.is_blocked({key}, {key} & written)), default=None)
