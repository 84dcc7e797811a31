"""Carries out deadlines that have come, a paced few with each EXPIRE op of the leader.

An EXPIRE op names the term of the leader that proposed it and is void in an entry of any other (pitfall 3).
What is due is judged here, by the entry's clock and the tablet alone, so that nothing dies by a leader's
own opinion: what was renewed in the meantime has another deadline.

Each kind of deadline has a handler `(batch, due_ms, subject) -> bool`. It must remove the deadline or
set a later one; False: its subject cannot go now (a transaction holds it), the deadline stays.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.store import deadlines
from kvstore.store.counters.apply import expire_counter
from kvstore.store.format import keys
from kvstore.store.format.records import CHANGE_EXPIRE
from kvstore.store.kv import mvcc
from kvstore.store.kv.ops import Expire, ExpireResult
from kvstore.store.leases.apply import expire_lease
from kvstore.store.leases.ends import expire_tombstone
from kvstore.store.locks.queue import expire_claim, expire_entry
from kvstore.store.ops import applies
from kvstore.store.results import OK, Result
from kvstore.store.txn.apply import expire_group, expire_refusal
from kvstore.store.write_batch import WriteBatch

EXPIRED_MAX: Final = 1000
"""Most deadlines of one EXPIRE op, whatever it asks for."""

Handler = Callable[[WriteBatch, int, bytes], bool]


@applies(Expire)
def apply_expire(batch: WriteBatch, op: Expire) -> Result:
    """-> `[OK, revision, carried out, more]`."""
    if op.term != batch.term:
        return ExpireResult(OK, batch.revision, 0, False).as_list()
    limit = min(op.limit, EXPIRED_MAX)
    due: list[bytes] = []
    following: int | None = None
    # From the bound on: what was carried out lies before it, and the engine steps over each that is gone.
    for record_key, _ in batch.scan(batch.deadlines.start, keys.DEADLINE_END):
        due_ms = deadlines.parts(record_key)[0]
        if due_ms > batch.clock_ms or len(due) == limit:
            following = due_ms
            break
        due.append(record_key)
    # Before the handlers, which may set deadlines of their own.
    batch.deadlines.looked(following)
    done = 0
    for record_key in due:
        due_ms, kind, subject = deadlines.parts(record_key)
        if _HANDLERS[kind](batch, due_ms, subject):
            done += 1
        else:
            batch.deadlines.note(due_ms)
    return ExpireResult(
        OK, batch.revision, done, following is not None and following <= batch.clock_ms
    ).as_list()


def _expire_key(batch: WriteBatch, due_ms: int, key: bytes) -> bool:
    if key in batch.intents.locks:
        return False
    mvcc.remove(batch, key, CHANGE_EXPIRE)
    return True


_HANDLERS: Final[dict[int, Handler]] = {
    deadlines.KEY: _expire_key,
    deadlines.COUNTER: expire_counter,
    deadlines.LEASE: expire_lease,
    deadlines.LEASE_TOMBSTONE: expire_tombstone,
    deadlines.LOCK_ENTRY: expire_entry,
    deadlines.LOCK_CLAIM: expire_claim,
    deadlines.TXN_REFUSAL: expire_refusal,
    deadlines.TXN_GROUP: expire_group,
}
