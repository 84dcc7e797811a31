"""Applies the ops of leases on their home shard, which alone decides when a lease ends.

Each time an id is granted it gets a new generation, so that a late message about one generation never affects
another (pitfall 43 in docs/pitfalls.md).

| record | content |
|---|---|
| `l` 0, id | a live lease (`LeaseRecord`) |
| `l` 1, generation, shard | empty; the shard is registered, so it may have keys of the generation |
| `l` 2 | the last generation that this shard issued |
| `l` 3, generation | `[id, kind, count]`: the generation has ended, and `count` shards may still have keys |
| `l` 5, id | the lease's owner, if it has one |
| `k` length of id, id, generation, key | on the key's shard: empty, or `RESERVED` by a transaction |
| `n` length of id, id, generation | on a key's shard: empty; the tombstone of an ended generation |

Before a key on another shard is attached, that shard is registered at the home shard. The put then carries
the generation and a `not_after`, a deadline in the clock of the key's shard. The put is refused after that
deadline, or if the generation has a tombstone. A tombstone outlives every `not_after` that may be in flight,
so `ends.py` finds every attached key, however late messages arrive.

A transaction across shards reserves the key when it votes, and attaches it when it commits. If the lease ends
in between, the deletion of its keys finds the reservation, waits for the decision, and then deletes the key.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from kvstore.backup_format.rows import LeaseRow
from kvstore.reserved import ETCD_TAG
from kvstore.store import deadlines, outages
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.journal import LeaseChanged
from kvstore.store.kv.attachments import LeaseRecord, find_lease, set_lease_deadline, write_lease
from kvstore.store.leases.ops import (
    Attach,
    AttachCurrent,
    GenerationResult,
    Grant,
    GrantTo,
    Own,
    OwnResult,
    Renew,
    RenewGenerations,
    RenewResult,
    Revoke,
    RevokedResult,
    RevokeLiving,
    ShardDone,
)
from kvstore.store.ops import applies
from kvstore.store.results import LEASE_NOT_FOUND, OK, PRECONDITION_FAILED, Ok, Refusal
from kvstore.store.write_batch import WriteBatch

REVOKED: Final = 1
EXPIRED: Final = 2
"""The two ways in which a lease ends."""

_pack = msgspec.msgpack.Encoder().encode
unpack_ended = msgspec.msgpack.Decoder(tuple[bytes, int, int]).decode
"""Decodes the record of an ended generation into lease id, kind and number of shards."""


class EndedCount:
    """Caches the number of ended generations that may still have keys. If it is 0, a leader need not scan for
    them."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        self.open_count = sum(1 for _ in self._engine.scan(keys.ENDED_GENERATION, keys.ENDED_GENERATION_END))


@applies(GrantTo)
@applies(Grant)
def _apply_grant(batch: WriteBatch, op: Grant | GrantTo) -> GenerationResult | Refusal:
    if (lease := find_lease(batch, op.lease_id)) is not None:
        if not _gives_way(batch, op.lease_id, lease):
            return Refusal([PRECONDITION_FAILED, 0])
        end(batch, op.lease_id, lease, EXPIRED)
    last = batch.get(keys.LEASE_GENERATION)
    generation = 1 + (0 if last is None else int.from_bytes(last, "big"))
    batch.writes[keys.LEASE_GENERATION] = keys.number(generation)
    due_ms = batch.clock_ms + op.ttl_ms
    set_lease_deadline(batch, op.lease_id, LeaseRecord(generation, op.ttl_ms, 0, False, 0), due_ms)
    batch.events.append(LeaseChanged(batch.index, op.lease_id, None))
    if isinstance(op, GrantTo):
        batch.writes[keys.LEASE_OWNER + op.lease_id] = op.owner
    return GenerationResult(OK, generation)


def _gives_way(batch: WriteBatch, lease_id: bytes, lease: LeaseRecord) -> bool:
    """Whether a new grant of the same id may replace this lease.

    It may if only an outage keeps the lease alive, because its client may take it for expired and grant it
    again. There are two exceptions: etcd's programs expect etcd's refusal, and a restore repeats its
    grants."""
    if lease_id.startswith(ETCD_TAG) or batch.restoring.refuses_some:
        return False
    is_due = lease.is_extended or lease.deadline_ms <= batch.clock_ms
    return is_due and lease.has_seen_outage(outages.total_ms(batch))


@applies(Own)
def _apply_own(batch: WriteBatch, op: Own) -> OwnResult:
    owners: list[bytes | None] = []
    for lease_id in op.lease_ids:
        owner = None
        if (lease := find_lease(batch, lease_id)) is not None:
            owner = batch.get(keys.LEASE_OWNER + lease_id)
            if owner is None:
                owner = batch.writes[keys.LEASE_OWNER + lease_id] = op.owner
                batch.events.append(LeaseChanged(batch.index, lease_id, LeaseRow(lease_id, lease.ttl_ms)))
        owners.append(owner)
    return OwnResult(OK, owners)


@applies(Renew)
def _apply_renew(batch: WriteBatch, op: Renew) -> RenewResult:
    renewals = [_renew(batch, each, find_lease(batch, each)) for each in op.lease_ids]
    return RenewResult(OK, renewals)


@applies(RenewGenerations)
def _apply_renew_generations(batch: WriteBatch, op: RenewGenerations) -> RenewResult:
    renewals = [_renew(batch, each, find_generation(batch, each, number)) for each, number in op.generations]
    return RenewResult(OK, renewals)


def _renew(batch: WriteBatch, lease_id: bytes, lease: LeaseRecord | None) -> list[int] | None:
    if lease is None:
        return None
    clock_ms, due_ms = batch.clock_ms, lease.deadline_ms
    if lease.has_seen_outage(outages.total_ms(batch)) or is_worth_renewing(lease.ttl_ms, due_ms, clock_ms):
        batch.remove_deadline(lease.deadline_ms, deadlines.LEASE, lease_id)
        due_ms = clock_ms + lease.ttl_ms
        set_lease_deadline(batch, lease_id, lease._replace(is_extended=False), due_ms)
    return [lease.ttl_ms, max(0, due_ms - clock_ms)]


def find_generation(batch: WriteBatch, lease_id: bytes, generation: int) -> LeaseRecord | None:
    """Returns the lease if it exists and has this generation."""
    lease = find_lease(batch, lease_id)
    return lease if lease is not None and lease.generation == generation else None


def is_worth_renewing(ttl_ms: int, deadline_ms: int, clock_ms: int) -> bool:
    """A renewal is written only if it moves the deadline by at least a quarter of the TTL."""
    return (clock_ms + ttl_ms - deadline_ms) * 4 >= ttl_ms


@applies(Revoke)
def _apply_revoke(batch: WriteBatch, op: Revoke) -> GenerationResult | Refusal:
    """Succeeds also if the generation has already ended."""
    if not op.generation:
        return Refusal([LEASE_NOT_FOUND])
    if lease := find_generation(batch, op.lease_id, op.generation):
        end(batch, op.lease_id, lease, REVOKED)
    return GenerationResult(OK, op.generation)


@applies(RevokeLiving)
def _apply_revoke_living(batch: WriteBatch, op: RevokeLiving) -> RevokedResult | Refusal:
    if (lease := find_generation(batch, op.lease_id, op.generation)) is None:
        return Refusal([LEASE_NOT_FOUND])
    shards = registered_shards(batch.scan, op.generation)
    end(batch, op.lease_id, lease, REVOKED)
    return RevokedResult(OK, op.generation, shards)


def registered_shards(
    scan: Callable[[bytes, bytes], Iterable[tuple[bytes, bytes]]], generation: int
) -> list[int]:
    found = scan(keys.lease_shards_of(generation), keys.lease_shards_of(generation + 1))
    return [int.from_bytes(key[-4:], "big") for key, _ in found]


def expire_lease(batch: WriteBatch, due_ms: int, lease_id: bytes) -> bool:
    lease = find_lease(batch, lease_id)
    assert lease is not None, "deadline of a lease that does not exist"
    assert lease.deadline_ms == due_ms, "a lease has one deadline"
    end(batch, lease_id, lease, EXPIRED)
    return True


def end(batch: WriteBatch, lease_id: bytes, lease: LeaseRecord, kind: int) -> None:
    """Deletes the lease, and records that its keys must be deleted shard by shard (see `ends.py`)."""
    batch.writes[keys.lease(lease_id)] = None
    owner = batch.get(keys.LEASE_OWNER + lease_id)
    batch.events.append(LeaseChanged(batch.index, lease_id, LeaseRow(lease_id, lease.ttl_ms, owner)))
    if owner is not None:
        batch.writes[keys.LEASE_OWNER + lease_id] = None
    batch.remove_deadline(lease.deadline_ms, deadlines.LEASE, lease_id)
    if lease.is_home_used or lease.shard_count:
        count = lease.shard_count + lease.is_home_used
        batch.writes[keys.ended_generation(lease.generation)] = _pack([lease_id, kind, count])
        batch.ends.open_count += 1


@applies(AttachCurrent)
@applies(Attach)
def _apply_attach(batch: WriteBatch, op: Attach | AttachCurrent) -> GenerationResult | Refusal:
    lease = find_lease(batch, op.lease_id)
    if lease is None or (isinstance(op, Attach) and lease.generation != op.generation):
        return Refusal([LEASE_NOT_FOUND])
    registered = keys.lease_shard(lease.generation, op.shard)
    if batch.get(registered) is None:
        batch.writes[registered] = b""
        write_lease(batch, op.lease_id, lease._replace(shard_count=lease.shard_count + 1))
    return GenerationResult(OK, lease.generation)


@applies(ShardDone)
def _apply_shard_done(batch: WriteBatch, op: ShardDone) -> Ok:
    for generation, shard in op.done:
        ended, registered = keys.ended_generation(generation), keys.lease_shard(generation, shard)
        record = batch.get(ended)
        if record is None or batch.get(registered) is None:
            continue
        batch.writes[registered] = None
        lease_id, kind, count = unpack_ended(record)
        if count > 1:
            batch.writes[ended] = _pack([lease_id, kind, count - 1])
        else:
            batch.writes[ended] = None
            batch.ends.open_count -= 1
    return Ok(OK)
