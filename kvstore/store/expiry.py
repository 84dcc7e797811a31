"""Applies the EXPIRE op, which handles a limited number of due deadlines.

An EXPIRE op names the term of the leader that proposed it, and does nothing in an entry of another term
(pitfall 3 in docs/pitfalls.md). What is due depends only on the entry's clock and on the replica's data. So a
lease that was renewed after the proposal survives.

The handler of a deadline must remove it or replace it with a later one. If a transaction has locked the key
that would expire, the handler returns False and the deadline stays.
"""

from collections.abc import Callable
from typing import Final

from kvstore.reserved import REDIS
from kvstore.store import deadlines, outages
from kvstore.store.counters.apply import expire_counter
from kvstore.store.etcd import leases as etcd_leases
from kvstore.store.etcd.space import TAG as ETCD_TAG
from kvstore.store.format import keys
from kvstore.store.format.records import CHANGE_EXPIRE
from kvstore.store.kv import mvcc
from kvstore.store.kv.attachments import find_lease, set_lease_deadline
from kvstore.store.kv.ops import EXPIRE_UNTIL, Expire, ExpireResult, ExpireUntil
from kvstore.store.leases.apply import expire_lease
from kvstore.store.leases.ends import expire_tombstone
from kvstore.store.locks.queue import expire_claim, expire_entry
from kvstore.store.ops import applies
from kvstore.store.redis.apply import note_dropped, publish_expired
from kvstore.store.redis.ops import ExpireAndNotify
from kvstore.store.results import OK
from kvstore.store.slices import Steps, steps_of
from kvstore.store.txn.apply import expire_group, expire_refusal
from kvstore.store.write_batch import WriteBatch

EXPIRED_MAX: Final = 1000
"""Caps the `limit` of an EXPIRE op."""

type Handler = Callable[[WriteBatch, int, bytes], bool | Steps[bool]]


@applies(ExpireUntil)
@applies(ExpireAndNotify)
@applies(Expire)
def apply_expire(batch: WriteBatch, op: Expire) -> Steps[ExpireResult]:
    if op.term != batch.term:
        return ExpireResult(OK, batch.revision, 0, False)
    limit = min(op.limit, EXPIRED_MAX)
    until_ms = min(op.until_ms, batch.clock_ms) if isinstance(op, ExpireUntil) else batch.clock_ms
    due: list[bytes] = []
    following: int | None = None
    # No deadline is stored before the cached key `batch.deadlines.start`, so scan from there. An earlier
    # start would make the engine step over the tombstones of deleted deadlines.
    for record_key, _ in batch.scan(batch.deadlines.start, keys.DEADLINE_END):
        due_ms = deadlines.parts(record_key)[0]
        if due_ms > until_ms or len(due) == limit:
            following = due_ms
            break
        due.append(record_key)
    # Update the bound before the handlers run, because they may set new deadlines.
    batch.deadlines.next_ms = following
    done = 0
    expired_keys: list[bytes] = []
    for record_key in due:
        due_ms, kind, subject = deadlines.parts(record_key)
        is_extended = kind == deadlines.LEASE and _extend_lease(batch, due_ms, subject, until_ms)
        if is_extended or (yield from steps_of(_HANDLERS[kind](batch, due_ms, subject))):
            done += 1
            if kind == deadlines.KEY:
                expired_keys.append(subject)
        else:
            batch.deadlines.note(due_ms)
        if batch.spend():
            yield
    if isinstance(op, ExpireAndNotify | ExpireUntil):
        publish_expired(batch, expired_keys)
    return ExpireResult(OK, batch.revision, done, following is not None and following <= until_ms)


def _expire_key(batch: WriteBatch, due_ms: int, key: bytes) -> bool:
    if batch.intents.spares(key, EXPIRE_UNTIL):
        return False
    head = batch.head(keys.HEAD + key)
    mvcc.remove(batch, key, CHANGE_EXPIRE, head)
    if head is not None and key.startswith(REDIS):
        note_dropped(batch, key, head)
    return True


def _extend_lease(batch: WriteBatch, due_ms: int, lease_id: bytes, until_ms: int) -> bool:
    """Moves the deadline of a lease that outages keep alive beyond `until_ms`."""
    lease = find_lease(batch, lease_id)
    if lease is None or (ends_ms := lease.ends_ms(outages.total_ms(batch))) <= until_ms:
        return False
    batch.remove_deadline(due_ms, deadlines.LEASE, lease_id)
    set_lease_deadline(batch, lease_id, lease._replace(is_extended=True), ends_ms)
    return True


def _expire_lease(batch: WriteBatch, due_ms: int, lease_id: bytes) -> bool | Steps[bool]:
    if lease_id.startswith(ETCD_TAG):
        return etcd_leases.expire(batch, lease_id)
    return expire_lease(batch, due_ms, lease_id)


_HANDLERS: Final[dict[int, Handler]] = {
    deadlines.KEY: _expire_key,
    deadlines.COUNTER: expire_counter,
    deadlines.LEASE: _expire_lease,
    deadlines.LEASE_TOMBSTONE: expire_tombstone,
    deadlines.LOCK_ENTRY: expire_entry,
    deadlines.LOCK_CLAIM: expire_claim,
    deadlines.TXN_REFUSAL: expire_refusal,
    deadlines.TXN_GROUP: expire_group,
}
