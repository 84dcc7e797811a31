"""Renews and ends etcd's leases.

They are ordinary leases (`store/leases/apply.py`) whose ids have the key space's hash tag, so a lease and all
its keys are in one shard. That is why its end can delete the keys in the same op, at one revision. The limits
here decide results, so they are part of the log's format.
"""

from typing import Final

from kvstore.store import deadlines
from kvstore.store.etcd.ops import (
    EtcdRenew,
    EtcdRenewGeneration,
    EtcdRevoke,
    EtcdRevokeGeneration,
    RenewedResult,
    RevokedResult,
)
from kvstore.store.etcd.space import lease_id
from kvstore.store.format import keys
from kvstore.store.format.records import CHANGE_DELETE, CHANGE_EXPIRE, CHANGE_FIELDS
from kvstore.store.kv import mvcc
from kvstore.store.kv.attachments import LeaseRecord, find_lease, set_lease_deadline
from kvstore.store.leases.apply import EXPIRED, REVOKED, end, find_generation
from kvstore.store.ops import applies
from kvstore.store.results import LEASE_NOT_FOUND, OK, Refusal
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

KEYS_MAX: Final = 10_000
BYTES_MAX: Final = 8 << 20
"""The end of a lease deletes at most this much at one revision, which must fit into one frame between nodes.
The remaining keys are deleted like those of any other lease."""


@applies(EtcdRenewGeneration)
@applies(EtcdRenew)
def _apply_renew(batch: WriteBatch, op: EtcdRenew) -> RenewedResult:
    stored_id, lease = lease_id(op.lease), _find(batch, op)
    if lease is None:
        return RenewedResult(OK, batch.revision, 0)
    due_ms = batch.clock_ms + lease.ttl_ms
    batch.remove_deadline(lease.deadline_ms, deadlines.LEASE, stored_id)
    set_lease_deadline(batch, stored_id, lease, due_ms)
    return RenewedResult(OK, batch.revision, lease.ttl_ms)


@applies(EtcdRevokeGeneration)
@applies(EtcdRevoke)
def _apply_revoke(batch: WriteBatch, op: EtcdRevoke) -> Steps[RevokedResult | Refusal]:
    stored_id, lease = lease_id(op.lease), _find(batch, op)
    if lease is None:
        return Refusal([LEASE_NOT_FOUND])
    found, has_more = yield from _keys_of(batch, stored_id, lease)
    yield from _end(batch, stored_id, lease, REVOKED, found, has_more)
    return RevokedResult(OK, batch.revision, lease.generation, has_more)


def _find(batch: WriteBatch, op: EtcdRenew | EtcdRevoke) -> LeaseRecord | None:
    if isinstance(op, EtcdRenewGeneration | EtcdRevokeGeneration):
        return find_generation(batch, lease_id(op.lease), op.generation)
    return find_lease(batch, lease_id(op.lease))


def expire(batch: WriteBatch, stored_id: bytes) -> Steps[bool]:
    """Returns False, and leaves the lease for a later entry, if this one has changed many keys already or a
    transaction holds one of the lease's keys."""
    if len(batch.changes) >= KEYS_MAX * CHANGE_FIELDS:
        return False
    lease = find_lease(batch, stored_id)
    assert lease is not None, "deadline of a lease that does not exist"
    found, has_more = yield from _keys_of(batch, stored_id, lease)
    if any(key in batch.intents.locks for key in found):
        return False
    yield from _end(batch, stored_id, lease, EXPIRED, found, has_more)
    return True


def _keys_of(batch: WriteBatch, stored_id: bytes, lease: LeaseRecord) -> Steps[tuple[list[bytes], bool]]:
    """Returns the keys to delete at once, and whether the lease has more."""
    found: list[bytes] = []
    byte_count = 0
    prefix = keys.leased_keys_of(stored_id, lease.generation)
    for record_key, _ in batch.long_scan(prefix, keys.leased_keys_of(stored_id, lease.generation + 1)):
        if len(found) == KEYS_MAX or byte_count >= BYTES_MAX:
            return found, True
        found.append(record_key[len(prefix) :])
        byte_count += len(found[-1]) + len(batch.head(keys.HEAD + found[-1]) or b"")
        if batch.spend():
            yield
    return found, False


def _end(
    batch: WriteBatch, stored_id: bytes, lease: LeaseRecord, kind: int, found: list[bytes], has_more: bool
) -> Steps[None]:
    batch.share_revision(True)
    for key in found:
        mvcc.remove(batch, key, CHANGE_EXPIRE if kind == EXPIRED else CHANGE_DELETE)
        if batch.spend():
            yield
    batch.share_revision(False)
    if not has_more and (lease.is_home_used or lease.shard_count):
        # No shard needs to be told of the end. After a split, the registration names an ancestor.
        start, stop = keys.lease_shards_of(lease.generation), keys.lease_shards_of(lease.generation + 1)
        batch.writes.update({registration: None for registration, _ in batch.scan(start, stop)})
        lease = lease._replace(is_home_used=False, shard_count=0)
    end(batch, stored_id, lease, kind)
