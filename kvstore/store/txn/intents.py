"""The transaction records of a tablet, and the key locks that follow from them.

A tablet is the database of one replica. The shard clock is the replicated time that log entries carry.
`not_after` is the deadline in that clock for preparing a transaction.

| record | content |
|---|---|
| `p` txid | the transaction's state in this shard: `Prepared`, `Committed` or `Refused` |
| `f` first txid | the ids of a group of transactions that all participants have committed |
| `mp` | the latest `PauseRecord` |

A prepared transaction has a shared lock on each key that it only compares or reads, and an exclusive lock on
each key that it writes. A range that it has counted has a shared lock too, on all keys that are or may come
there. A command that conflicts with a lock applies as LOCKED, before any of its ops runs.
"""

import copy
from collections.abc import Collection, Iterable, Sequence, Sized
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from kvstore.spans import Span, Spans, first_within
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.ops import KEY_CODES, Packed, unpack
from kvstore.store.queries import Query
from kvstore.store.request_identity import TxnIdentity
from kvstore.store.results import LOCKED, CommandResult
from kvstore.store.slices import BYTES_PER_WORK
from kvstore.store.txn.ops import TxnResult, Vote

if TYPE_CHECKING:
    from kvstore.store.write_batch import WriteBatch


class Prepared(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The shard has voted yes and holds the locks until the decision."""

    not_after_ms: int
    since_ms: int
    """The shard clock of the vote."""
    participants: list[tuple[int, int]]
    """All shards, including this one, each with the `not_after` in its own clock."""
    then: list[Any]
    otherwise: list[Any]
    vote: list[Any]
    """A packed `Vote`."""
    shared: list[bytes]
    exclusive: list[bytes]
    identity: TxnIdentity | None

    @property
    def spans(self) -> list[Span]:
        return [span for tally in Vote(*self.vote).tallies for span in tally.operand.spans]


class Committed(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The shard has applied the transaction. The record stays until all participants have applied it too."""

    not_after_ms: int
    since_ms: int
    """The shard clock of the decision."""
    participants: list[tuple[int, int]]
    result: list[Any]


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The shard has voted no. The record outlives the `not_after`, after which any prepare is refused."""

    until_ms: int


Record = Prepared | Committed | Refused


class PauseRecord(msgspec.Struct, frozen=True, array_like=True):
    """No transaction is prepared before the shard clock reaches `until_ms`."""

    id: bytes = b""
    until_ms: int = 0


KEPT_BYTES_MAX: Final = 4096
"""Records of unfinished transactions up to this size are cached in memory."""

decode_record = msgspec.msgpack.Decoder(Record).decode
_decode_pause = msgspec.msgpack.Decoder(PauseRecord).decode
_encode = msgspec.msgpack.Encoder().encode
_decode_group = msgspec.msgpack.Decoder(list[bytes]).decode


class KeyLock(NamedTuple):
    is_exclusive: bool
    holders: tuple[bytes, ...]


class Pending(NamedTuple):
    """A transaction that is prepared, or committed here but not known to be committed everywhere."""

    since_ms: int
    """The shard clock of the vote, or of the decision once there is one."""
    participants: list[tuple[int, int]]
    vote: list[Any] | None
    """None once the transaction is committed."""
    branch: bool
    """Whether the then-branch ran. Meaningful only once the transaction is committed."""

    @property
    def is_committed(self) -> bool:
        return self.vote is None


class Intents:
    """Caches a tablet's locks and unfinished transactions. While there are none, the lock check of a command
    is only a test of `prepared_count`. All changes to the records go through this class."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.releases = 0
        """Increases whenever locks are released. Waiting calls are checked again when it changes."""
        self.met = 0
        """Counts the commands that applied as LOCKED."""
        self.passed_over: dict[int, bytes] = {}
        """By the code of an op that expires keys: a key that it has left because its range was locked. Only
        the leader looks at this, to let the next such op wait for that key."""
        self.reset()

    def reset(self) -> None:
        """Rebuilds the cache from the tablet."""
        self.releases += 1
        self._before: Intents | None = None
        self.locks: dict[bytes, KeyLock] = {}
        self._spans_by_holder: dict[bytes, list[Span]] = {}
        self.spans = Spans()
        """The locked ranges. Readers pass them, so `applied` needs no copy."""
        self._written: list[bytes] | None = None
        """Caches the keys with an exclusive lock, sorted."""
        self.exclusive_count = 0
        self.prepared_count = 0
        self.pending: dict[bytes, Pending] = {}
        self._identities: dict[tuple[bytes, int], bytes] = {}
        """The ids of prepared transactions, by session and sequence."""
        self._known: dict[bytes, Record | None] = {}
        """Has a key for every transaction with a record. The value is None if the record is not cached."""
        for key, packed in self._engine.scan(keys.TXN, keys.TXN_END):
            txid, record = key[1:], decode_record(packed)
            self._cache(txid, record, len(packed))
            if isinstance(record, Prepared):
                self._lock(txid, record)
        for _, packed in self._engine.scan(keys.FINISHED, keys.FINISHED_END):
            self._settle(_decode_group(packed))
        if self._engine.get(keys.SEAL) is not None:
            self.pending.clear()
        paused = self._engine.get(keys.PAUSE)
        self.pause = PauseRecord() if paused is None else _decode_pause(paused)

    @property
    def applied(self) -> Intents:
        """The locks and pending transactions without the changes of the current write batch. A reader between
        two slices must still wait for a transaction whose writes it cannot see yet."""
        return self._before or self

    def settle(self) -> None:
        """Shows the batch's changes to readers. Call it after the write batch is written."""
        self._before = None

    def _remember(self) -> None:
        """Saves a copy of the state for readers (`applied`). Call it before any change."""
        if self._before is None:
            before = copy.copy(self)
            before.locks, before.pending = self.locks.copy(), self.pending.copy()
            self._before = before

    def record(self, batch: WriteBatch, txid: bytes) -> Record | None:
        record = self._known.get(txid)
        if record is None and txid in self._known:
            packed = batch.get(keys.TXN + txid)
            assert packed is not None, "a cached transaction has no record"
            record = decode_record(packed)
            batch.spend(len(packed) // BYTES_PER_WORK)
        return record

    def write(self, batch: WriteBatch, txid: bytes, record: Record | None) -> None:
        self._remember()
        packed = batch.writes[keys.TXN + txid] = None if record is None else _encode(record)
        self._cache(txid, record, 0 if packed is None else len(packed))

    def _cache(self, txid: bytes, record: Record | None, byte_count: int) -> None:
        old = self.pending.pop(txid, None)
        self.prepared_count -= old is not None and not old.is_committed
        if record is None:
            self._known.pop(txid, None)
            return
        self._known[txid] = None
        if isinstance(record, Prepared):
            self.prepared_count += 1
            self.pending[txid] = Pending(record.since_ms, record.participants, record.vote, False)
            if record.identity is not None:
                self._identities[record.identity.session, record.identity.sequence] = txid
        elif isinstance(record, Committed):
            branch = TxnResult(*record.result).succeeded
            self.pending[txid] = Pending(record.since_ms, record.participants, None, branch)
        else:
            return
        if byte_count <= KEPT_BYTES_MAX:
            self._known[txid] = record

    def finish(self, batch: WriteBatch, txids: list[bytes]) -> None:
        """Records that all participants have committed these transactions, so they are no longer pending."""
        self._remember()
        batch.writes[keys.FINISHED + txids[0]] = _encode(txids)
        self._settle(txids)

    def _settle(self, txids: list[bytes]) -> None:
        for txid in txids:
            del self.pending[txid]
            self._known[txid] = None

    def forget_group(self, batch: WriteBatch, first: bytes) -> None:
        """Deletes the records of a group that was passed to `finish`."""
        packed = batch.get(keys.FINISHED + first)
        assert packed is not None, "a group of transactions has no record"
        batch.writes[keys.FINISHED + first] = None
        for txid in _decode_group(packed):
            self.write(batch, txid, None)

    def is_committed(self, txid: bytes) -> bool:
        """Whether the transaction is committed here and still pending."""
        pending = self.pending.get(txid)
        return pending is not None and pending.is_committed

    def is_in_progress(self, identity: TxnIdentity) -> bool:
        """Whether the same request is already prepared, under any transaction id."""
        return (identity.session, identity.sequence) in self._identities

    def is_paused(self, clock_ms: int) -> bool:
        return clock_ms < self.pause.until_ms

    def set_pause(self, batch: WriteBatch, pause_id: bytes, until_ms: int) -> None:
        self._remember()
        self.pause = PauseRecord(pause_id, until_ms)
        batch.writes[keys.PAUSE] = _encode(self.pause)

    def hand_over(self, batch: WriteBatch) -> None:
        """Call when the shard is sealed. Ends its pause, and leaves its committed transactions for the child
        that inherits their records to finish."""
        self.set_pause(batch, self.pause.id, 0)
        self.pending.clear()

    def hold(self, batch: WriteBatch, txid: bytes, record: Prepared) -> None:
        """Locks the transaction's keys and stores its record. The caller must have checked `is_blocked`."""
        self._remember()
        self._lock(txid, record)
        self.write(batch, txid, record)

    def _lock(self, txid: bytes, record: Prepared) -> None:
        for key in record.shared:
            others = self.locks[key].holders if key in self.locks else ()
            self.locks[key] = KeyLock(False, (*others, txid))
        self.locks |= dict.fromkeys(record.exclusive, KeyLock(True, (txid,)))
        self.exclusive_count += len(record.exclusive)
        self._written = None
        if spans := record.spans:
            self._lock_spans(txid, spans)

    def _lock_spans(self, txid: bytes, spans: list[Span]) -> None:
        self._spans_by_holder[txid] = spans
        for start, end in spans:
            self.spans.add(start, end)

    def unlock(self, txid: bytes, record: Prepared) -> None:
        """Releases the transaction's locks. The caller must replace its record."""
        self._remember()
        for key in record.shared:
            if left := tuple(holder for holder in self.locks.pop(key).holders if holder != txid):
                self.locks[key] = KeyLock(False, left)
        for key in record.exclusive:
            del self.locks[key]
        self.exclusive_count -= len(record.exclusive)
        self._written = None
        if self._spans_by_holder.pop(txid, None):
            self.spans = Spans(chain.from_iterable(self._spans_by_holder.values()))
        if record.identity is not None:
            self._identities.pop((record.identity.session, record.identity.sequence), None)
        self.releases += 1

    def holds(self, key: bytes) -> bool:
        """Whether a lock forbids to write the key."""
        return key in self.locks or key in self.spans

    def is_written_within(self, spans: Collection[Span]) -> bool:
        """Whether a key of these spans has an exclusive lock."""
        if not (spans and self.exclusive_count):
            return False
        if self._written is None:
            self._written = sorted(key for key, lock in self.locks.items() if lock.is_exclusive)
        return first_within(self._written, spans) is not None

    def spares(self, key: bytes, code: int) -> bool:
        """Like `holds`, for an op that leaves a locked key to its next run, and does not apply as LOCKED."""
        if key in self.spans:
            self.passed_over[code] = key
        return self.holds(key)

    def is_blocked(self, shared: Iterable[bytes], exclusive: Iterable[bytes]) -> bool:
        """Whether an existing lock conflicts with taking these shared and exclusive locks."""
        locks = self.locks
        if any(map(self.holds, exclusive)):
            return True
        return bool(self.exclusive_count) and any(key in locks and locks[key].is_exclusive for key in shared)

    def written_under(self, prefix: bytes) -> list[bytes]:
        """The keys with this prefix that have an exclusive lock."""
        return [key for key, lock in self.locks.items() if lock.is_exclusive and key.startswith(prefix)]

    def meets(self, ops: Iterable[Packed]) -> bool:
        """Whether any of the ops conflicts with a lock."""
        return any(self.holds(op[1]) if op[0] in KEY_CODES else unpack(op).is_blocked(self) for op in ops)

    def holds_up(self, ops: Sequence[Packed], needs: Needs) -> bool:
        """Whether the leader must delay proposing the command, because a key that it needs is locked. Unlike
        `meets`, this also considers the keys of `Prepare` ops."""
        shared, exclusive, spans = needs
        return self.meets(ops) or self.is_blocked(shared, exclusive) or self.is_written_within(spans)

    def locked(self, ops: Sized) -> CommandResult:
        """Counts a command that conflicts with a lock, and returns its result."""
        self.met += 1
        return CommandResult(False, [[LOCKED]] * len(ops))

    def writers_met(self, query: Query[Any]) -> frozenset[bytes]:
        """The prepared transactions whose decisions the query must wait for."""
        if not self.exclusive_count:
            return frozenset()
        held = (self.locks.get(key) for key in query.conflicting_keys(self.locks))
        return frozenset(lock.holders[0] for lock in held if lock is not None and lock.is_exclusive)

    def oldest_s(self, clock_ms: int) -> float:
        """The age in seconds of the oldest prepared transaction; 0 if there is none."""
        since = [each.since_ms for each in self.pending.values() if not each.is_committed]
        return max(0, clock_ms - min(since)) / 1000 if since else 0.0

    def is_prepared(self, txid: bytes) -> bool:
        pending = self.pending.get(txid)
        return pending is not None and not pending.is_committed


class Needs(NamedTuple):
    """The locks that some ops must find free."""

    shared: set[bytes]
    exclusive: set[bytes]
    spans: list[Span]


def needs_of(ops: Iterable[Packed]) -> Needs:
    """The single keys that the ops read and write, and the ranges that they count."""
    needs = Needs(set(), set(), [])
    for op in map(unpack, ops):
        read, written = op.lock_sets()
        needs.shared.update(read)
        needs.exclusive.update(written)
        needs.spans.extend(op.read_spans())
    return needs
