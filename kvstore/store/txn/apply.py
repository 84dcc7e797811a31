"""Applies the ops of transactions.

A transaction within one shard is a single `Txn` op. Across shards, each shard gets a `Prepare`, which locks
its keys and votes, and then a `Decide`. Once every shard has voted yes, the votes alone determine the
decision (`decision_of`), so every node that sees them decides alike. A single no aborts the transaction.

A no must be final. Each prepare has a `not_after`, a deadline in the shard clock. A shard stores its no until
then, and refuses every prepare afterwards (pitfall 33 in docs/pitfalls.md). So a transaction id must never be
used with two values of `not_after`. A retried request is a new transaction, and learns the outcome of earlier
tries from its session.

Apply never waits. A prepare that meets a lock votes no, or returns LOCKED if it has `waits` set.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.store import deadlines
from kvstore.store.format import records
from kvstore.store.journal import Aborted, Applied, Place, Voted
from kvstore.store.kv import attachments, mvcc
from kvstore.store.kv.ops import PUT, Incr, Item, Put
from kvstore.store.ops import Packed, applies, apply_op
from kvstore.store.queues.apply import BranchQueues
from kvstore.store.queues.ops import COMPLETE, Complete
from kvstore.store.queues.stored import StoredQueue
from kvstore.store.request_identity import TxnIdentity
from kvstore.store.results import (
    IDENTITY_MISMATCH,
    ITEM_LOST,
    NOT_A_NUMBER,
    OK,
    READS_TOO_LARGE,
    REFUSED,
    SESSION_UNKNOWN,
    TXN_FAILED,
    Refusal,
    Result,
    RevisionResult,
    is_txn_result,
    packed_result,
)
from kvstore.store.sessions import EarlierResults
from kvstore.store.slices import Steps
from kvstore.store.txn import compares
from kvstore.store.txn.intents import Committed, Prepared, Record, Refused
from kvstore.store.txn.ops import (
    AHEAD_MS_MAX,
    GET,
    QUEUE_OPS,
    Ask,
    BranchFailure,
    Decide,
    Finish,
    Get,
    GetResult,
    Pause,
    PauseResult,
    Prepare,
    Txn,
    TxnResult,
    TxnStatus,
    Vote,
    branch_op,
    meets_locks,
)
from kvstore.store.write_batch import WriteBatch

# The values of `TxnStatus.state`.
UNKNOWN: Final = 0
YES: Final = 1  # prepared, and waiting for the decision
COMMITTED: Final = 2
NO: Final = 3  # will never commit in this shard
EARLIER: Final = 4  # a no, because an earlier try of the same request has committed
IN_PROGRESS: Final = 5  # a no, because an earlier try of the same request is prepared

READ_BYTES_MAX: Final = 4 << 20
"""Bounds the values that one branch reads in one shard."""
RESULT_BYTES_MAX: Final = 1 << 20
"""A committed result with more bytes of values is stored without the values."""
FINISHED_KEPT_MS: Final = 10_000
"""How long a finished transaction's result stays available to a coordinator that missed the answer."""
EXPIRY_GRID_MS: Final = 5_000
"""Deadlines of transaction records are rounded up to a multiple of this, so that one entry expires many."""
GROUP_MAX: Final = 100
"""The most finished transactions that share one deadline."""
PREPARED_MAX: Final = 4096
"""A shard with this many prepared transactions votes no."""


class Decision(NamedTuple):
    commits: bool
    branch: bool
    failure: tuple[int, BranchFailure] | None
    """If the transaction aborts: the position of the first vote that has a failure, and that failure."""


def decision_of(packed_votes: Sequence[Packed]) -> Decision:
    """Computes the decision, once every shard has voted yes."""
    votes = [Vote(*vote) for vote in packed_votes]
    tallies = (tally for vote in votes for tally in vote.tallies)
    branch = all(vote.compares_hold for vote in votes) and not compares.false_counts(tallies)
    for position, vote in enumerate(votes):
        if (failure := vote.failure(True)) is not None and failure.result[0] == ITEM_LOST:
            return Decision(False, True, (position, failure))
    failures = [(at, failure) for at, vote in enumerate(votes) if (failure := vote.failure(branch))]
    # As in one shard, an undefined compare comes before the failure of an op.
    first = min(failures, key=lambda each: each[1].position is not None, default=None)
    return Decision(first is None, branch, first)


@applies(Txn)
def _apply_txn(batch: WriteBatch, op: Txn) -> Steps[TxnResult | Refusal]:
    finding = yield from compares.evaluate(batch, op.compares)
    branch = finding.holds and not compares.false_counts(finding.tallies)
    if not branch and (lost := _lost_item(batch, op.then)):
        return Refusal([TXN_FAILED, *lost, True])
    ops = op.then if branch else op.otherwise
    failure = _failure_of(batch, ops, finding.undefined_key if branch else None)
    if failure is not None:
        return Refusal([REFUSED]) if _is_late(failure) else Refusal([TXN_FAILED, *failure, branch])
    return (yield from _run_branch(batch, ops, branch))


def _failure_of(batch: WriteBatch, ops: Sequence[Packed], undefined_key: bytes | None) -> list[Any] | None:
    """Returns a packed `BranchFailure` if an op would fail, in which case no op of the branch may run. An
    undefined compare fails the then-branch, and so counts only if no other compare is false."""
    if lost := _lost_item(batch, ops):
        return lost
    if undefined_key is not None:
        return [None, [NOT_A_NUMBER, undefined_key]]
    read_bytes, refusal = 0, None
    for index, op in enumerate(map(branch_op, ops)):
        if isinstance(op, Get):
            read_bytes += records.whole_bytes(batch.head(b"h" + op.key))
            if read_bytes > READ_BYTES_MAX:
                refusal = Refusal([READS_TOO_LARGE, READ_BYTES_MAX])
        elif isinstance(op, Incr):
            # No other op of the branch writes this key, so the incr will see the current value.
            refusal = mvcc.incr_refusal(batch, op)
        elif isinstance(op, Put) and op.options and "lease" in op.options:
            refusal = attachments.refusal_of(batch, op.options)
        if refusal is not None:
            return [index, refusal]
    return None


def _lost_item(batch: WriteBatch, ops: Sequence[Packed]) -> list[Any] | None:
    """Looks for an op that acknowledges a queue item which its worker no longer holds. Returns that op's
    index and its ITEM_LOST result, or None.

    Such an op in the then-branch aborts the transaction even if the compares fail. Otherwise the worker would
    see only the failed compares, and try again with an item that it has lost."""
    for index, packed in enumerate(ops):
        if packed[0] == COMPLETE and StoredQueue(batch, packed[1]).hold_of(Complete(*packed[1:])) is None:
            return [index, [ITEM_LOST]]
    return None


def _is_late(failure: list[Any] | None) -> bool:
    """Whether a put was refused because its lease information is out of date. The coordinator must then build
    the transaction again."""
    return failure is not None and BranchFailure(*failure).result[0] == REFUSED


def _run_branch(batch: WriteBatch, ops: Iterable[Packed], branch: bool) -> Steps[TxnResult]:
    """Runs the ops of a branch. All their changes get one revision."""
    results: list[Result] = []
    queues = BranchQueues(batch)
    batch.share_revision(True)
    for packed in ops:
        if packed[0] == GET:
            head = batch.head(b"h" + Get(*packed[1:]).key)
            results.append(packed_result(GetResult(OK, None if head is None else records.item(head, batch))))
        elif packed[0] in QUEUE_OPS:
            results.append(packed_result(queues.run(QUEUE_OPS[packed[0]](*packed[1:]))))
            if batch.spend():
                yield
        else:
            results.append((yield from apply_op(batch, packed)))
    queues.close()
    batch.share_revision(False)
    assert all(result[0] == OK for result in results), "an op of a transaction failed after passing its check"
    return TxnResult(OK, batch.revision, results, branch)


def _state(record: Record | None) -> TxnStatus:
    match record:
        case None:
            return TxnStatus(OK, UNKNOWN)
        case Prepared():
            return TxnStatus(OK, YES, record.vote)
        case Committed():
            return TxnStatus(OK, COMMITTED, record.result)
        case Refused():
            return TxnStatus(OK, NO)


@applies(Prepare)
def _apply_prepare(batch: WriteBatch, op: Prepare) -> Steps[TxnStatus | Refusal]:
    txid, not_after_ms, intents = op.txid, op.not_after_ms, batch.intents
    identity = op.identity and msgspec.convert(op.identity, TxnIdentity, builtin_types=(bytes,))
    known = intents.record(batch, txid)
    if known is not None:
        return _state(known)
    if batch.clock_ms > not_after_ms:
        return Refusal([REFUSED])
    if not_after_ms > batch.clock_ms + AHEAD_MS_MAX:
        _refuse(batch, txid, not_after_ms)
        return Refusal([REFUSED])
    if identity is not None:
        earlier = _earlier(batch, identity)
        if earlier is not None:
            # Store a no, so that a duplicate of this prepare cannot vote yes later.
            _refuse(batch, txid, not_after_ms)
            return TxnStatus(OK, EARLIER, earlier) if earlier[0] == OK else Refusal(earlier)
        if intents.is_in_progress(identity):
            _refuse(batch, txid, not_after_ms)
            return TxnStatus(OK, IN_PROGRESS)
    if batch.restoring.has_barrier:
        # Store the refusal, so that it still holds after the barrier is lifted. This comes after the checks
        # above, so that a repeated prepare gets its earlier answer.
        _refuse(batch, txid, not_after_ms)
        return batch.restoring.barrier.refusal()
    shared, exclusive = op.lock_sets()
    is_paused = intents.is_paused(batch.clock_ms)
    if is_paused or meets_locks(op, intents, shared, exclusive) or intents.prepared_count >= PREPARED_MAX:
        if op.waits and not is_paused:
            return Refusal(intents.locked([op]).results[0])
        _refuse(batch, txid, not_after_ms)
        return TxnStatus(OK, NO)
    finding = yield from compares.evaluate(batch, op.compares)
    failures = [_failure_of(batch, op.then, finding.undefined_key), _failure_of(batch, op.otherwise, None)]
    if any(map(_is_late, failures)):
        _refuse(batch, txid, not_after_ms)
        return Refusal([REFUSED])
    tallies = [[test, [*counted], found] for test, counted, found in finding.tallies]
    vote = Vote(finding.holds, failures[0], failures[1], tallies or None).as_list()
    # A branch with a failure never runs, so it reserves nothing.
    then, otherwise = (
        branch if failure is not None else _with_leases_reserved(batch, branch)
        for branch, failure in zip((op.then, op.otherwise), failures, strict=True)
    )
    record = Prepared(
        not_after_ms, batch.clock_ms, op.participants, then, otherwise, vote, shared, exclusive, identity
    )
    intents.hold(batch, txid, record)
    batch.events.append(Voted(txid, Place(batch.revision, batch.index)))
    return TxnStatus(OK, YES, vote)


def _earlier(batch: WriteBatch, identity: TxnIdentity) -> Result | None:
    """The result of an earlier try of the request, or a failure that forbids a new try; otherwise None."""
    session = batch.sessions.find(identity)
    earlier = batch.sessions.recall(batch, session, identity)
    if isinstance(earlier, EarlierResults):
        result = earlier.results.get(0)
        if result is not None:
            return result if is_txn_result(result) else [IDENTITY_MISMATCH]
        earlier = [SESSION_UNKNOWN] if earlier.is_stale else None
    if earlier is None and not session.exists and not batch.sessions.has_room(batch, session):
        return batch.sessions.refusal(session)
    return earlier


def _with_leases_reserved(batch: WriteBatch, ops: list[Packed]) -> list[Packed]:
    reserved = []
    for packed in ops:
        op = branch_op(packed)
        if isinstance(op, Put) and op.options and "lease" in op.options:
            packed = [PUT, op.key, op.value, attachments.reserve(batch, op.key, op.options)]
        reserved.append(packed)
    return reserved


def _unreserve_leases(batch: WriteBatch, record: Prepared) -> None:
    for op in map(branch_op, (*record.then, *record.otherwise)):
        options: Mapping[str, Any] = (op.options or {}) if isinstance(op, Put) else {}
        if attachments.ATTACHED in options:
            attachments.unreserve(batch, op.key, options[attachments.ATTACHED])


def _refuse(batch: WriteBatch, txid: bytes, not_after_ms: int) -> None:
    """Stores a no vote, so that a late prepare cannot vote yes. After `not_after` no record is needed,
    because every prepare is refused anyway."""
    if batch.clock_ms > not_after_ms:
        batch.intents.write(batch, txid, None)
        return
    until_ms = _on_grid(not_after_ms + 1)
    batch.intents.write(batch, txid, Refused(until_ms))
    batch.set_deadline(until_ms, deadlines.TXN_REFUSAL, txid)


def _on_grid(until_ms: int) -> int:
    return -(-until_ms // EXPIRY_GRID_MS) * EXPIRY_GRID_MS


@applies(Decide)
def _apply_decide(batch: WriteBatch, op: Decide) -> Steps[TxnStatus]:
    txid, branch = op.txid, op.branch
    record = batch.intents.record(batch, txid)
    if not isinstance(record, Prepared):
        return _state(record)
    if op.commit and Vote(*record.vote).failure(branch) is not None:
        # The decision contradicts this shard's vote, so it cannot be genuine.
        return _state(record)
    batch.intents.unlock(txid, record)
    _unreserve_leases(batch, record)
    if not op.commit:
        _refuse(batch, txid, record.not_after_ms)
        batch.events.append(Aborted(txid))
        return TxnStatus(OK, NO)
    before, ops = batch.revision, record.then if branch else record.otherwise
    result = packed_result((yield from _run_branch(batch, ops, branch)))
    has_written = batch.revision > before
    changes_queue = has_written and any(each[0] in QUEUE_OPS for each in ops)
    batch.events.append(Applied(txid, Place(batch.revision, batch.index), has_written, changes_queue))
    if record.identity is not None:
        batch.sessions.keep_decided(batch, record.identity, result)
    kept = Committed(record.not_after_ms, batch.clock_ms, record.participants, _bounded(result))
    batch.intents.write(batch, txid, kept)
    return TxnStatus(OK, COMMITTED, result)


def _bounded(result: Result) -> Result:
    # The last field of a result is an item if the op read a value or returned the previous one.
    last_fields = (each[-1] for each in TxnResult(*result).results)
    byte_count = sum(len(Item(*field).value or b"") for field in last_fields if isinstance(field, list))
    return result if byte_count <= RESULT_BYTES_MAX else records.without_values(result)


@applies(Ask)
def _apply_ask(batch: WriteBatch, op: Ask) -> TxnStatus:
    record = batch.intents.record(batch, op.txid)
    if record is None and batch.clock_ms > op.not_after_ms:
        return TxnStatus(OK, NO)
    if record is None and op.force:
        _refuse(batch, op.txid, op.not_after_ms)
        return TxnStatus(OK, NO)
    return _state(record)


@applies(Finish)
def _apply_finish(batch: WriteBatch, op: Finish) -> Steps[RevisionResult]:
    over = [txid for txid in dict.fromkeys(op.txids) if batch.intents.is_committed(txid)]
    for first in range(0, len(over), GROUP_MAX):
        yield from _finish(batch, over[first : first + GROUP_MAX])
    return RevisionResult(OK, batch.revision)


def _finish(batch: WriteBatch, txids: list[bytes]) -> Steps[None]:
    until_ms = batch.clock_ms + FINISHED_KEPT_MS
    for txid in txids:
        record = batch.intents.record(batch, txid)
        assert isinstance(record, Committed), "a committed transaction has no such record"
        until_ms = max(until_ms, record.not_after_ms + 1)
        if batch.spend():
            yield
    batch.intents.finish(batch, txids)
    batch.set_deadline(_on_grid(until_ms), deadlines.TXN_GROUP, txids[0])


@applies(Pause)
def _apply_pause(batch: WriteBatch, op: Pause) -> PauseResult:
    """Idempotent: repeating the op does not restart a pause that is over."""
    intents = batch.intents
    is_in_force = intents.is_paused(batch.clock_ms)
    if intents.pause.id == op.pause_id:
        if is_in_force and op.length_ms == 0:
            intents.set_pause(batch, op.pause_id, 0)
            is_in_force = False
    elif is_in_force:
        is_in_force = False  # Another backup holds the pause.
    else:
        is_in_force = op.length_ms > 0
        intents.set_pause(batch, op.pause_id, batch.clock_ms + op.length_ms)
    return PauseResult(OK, is_in_force, batch.revision, intents.prepared_count)


def expire_refusal(batch: WriteBatch, due_ms: int, txid: bytes) -> bool:
    """Deletes a stored no after its `not_after`, when no late prepare can succeed any more."""
    batch.remove_deadline(due_ms, deadlines.TXN_REFUSAL, txid)
    if isinstance(batch.intents.record(batch, txid), Refused):
        batch.intents.write(batch, txid, None)
    return True


def expire_group(batch: WriteBatch, due_ms: int, first: bytes) -> bool:
    """Deletes finished transactions: all participants have applied them and no late prepare can succeed."""
    batch.remove_deadline(due_ms, deadlines.TXN_GROUP, first)
    batch.intents.forget_group(batch, first)
    return True
