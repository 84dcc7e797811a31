"""Leases on their home shard, and the tie of a key to a lease.

A lease lives on one shard, its home, which alone decides when it ends. Each grant of an id has a generation
of its own, so that what is said about one grant never touches another of the same id (pitfall 43).

| record | content |
|---|---|
| `l` 0, id | a living lease (`Lease`) |
| `l` 1, generation, shard | empty; keys of the grant may lie on that shard |
| `l` 2 | the last generation given out here |
| `l` 3, generation | `[id, kind, count]`: the grant has ended, so many shards may still hold keys of it |
| `l` 5, id | whose the lease is; none: nobody's |
| `k` length of id, id, generation, key | on its keys' shard: empty, or `RESERVED` by a transaction |
| `n` length of id, id, generation | empty, on a key's shard: the grant has ended, attach nothing to it |

A key on another shard is attached in two steps: first that shard is registered at home, then the put names
the grant and, in the clock of its own shard, a not-after. It is refused past that, and when the grant has
left an end mark, which outlives every not-after that may be on its way. So whatever is attached is found by
the end (`lease_ends`), however late messages are.

A transaction over shards ties its keys when it is decided, but what it ties them to is settled by its vote:
the vote reserves the key under the grant. An end that comes between finds the reservation, is not finished
while the key is held, and deletes what the decision has put.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.store import deadlines
from kvstore.store.format import keys
from kvstore.store.leases.ops import Attach, Grant, GrantTo, Own, Renew, Revoke, ShardDone
from kvstore.store.ops import Kind, by_code
from kvstore.store.results import LEASE_NOT_FOUND, OK, PRECONDITION_FAILED, REFUSED, Result
from kvstore.store.write_batch import WriteBatch

REVOKED: Final = 1
EXPIRED: Final = 2
"""Kinds of end."""

AHEAD_MS_MAX: Final = 60_000
"""A not-after further ahead comes from a node whose idea of the clock is wrong."""
RESERVED: Final = b"\x01"
ATTACHED: Final = "tied"
"""Option of a put in a prepared transaction: what `claim` has said. Never in an entry."""
RENEWAL_SHARE: Final = 4
"""A renewal that moves the deadline by less than one part in so many of the TTL is not worth a write."""

_LEASE: Final = struct.Struct(">QQQBI")
_pack = msgspec.msgpack.Encoder().encode
unpack_ended = msgspec.msgpack.Decoder(tuple[bytes, int, int]).decode
"""Id, kind and count of shards of a grant that has ended."""


class Lease(NamedTuple):
    generation: int
    ttl_ms: int
    deadline_ms: int
    is_home_used: bool
    """Keys may be attached on the home shard itself."""
    shard_count: int
    """Other shards that are registered."""

    def pack(self) -> bytes:
        return _LEASE.pack(*self)

    @classmethod
    def unpack(cls, record: bytes) -> Lease:
        return cls(*_LEASE.unpack(record))

    def is_worth_renewing(self, clock_ms: int) -> bool:
        return (clock_ms + self.ttl_ms - self.deadline_ms) * RENEWAL_SHARE >= self.ttl_ms


def find(batch: WriteBatch, lease_id: bytes) -> Lease | None:
    record = batch.get(keys.lease(lease_id))
    return None if record is None else Lease.unpack(record)


def _write(batch: WriteBatch, lease_id: bytes, lease: Lease) -> None:
    batch.writes[keys.lease(lease_id)] = lease.pack()


def _apply_grant(batch: WriteBatch, op: Grant) -> Result:
    """-> `[OK, generation]`; PRECONDITION_FAILED while a lease of this id lives."""
    if find(batch, op.lease_id) is not None:
        return [PRECONDITION_FAILED, 0]
    last = batch.get(keys.LEASE_GENERATION)
    generation = 1 + (0 if last is None else int.from_bytes(last, "big"))
    batch.writes[keys.LEASE_GENERATION] = keys.number(generation)
    due_ms = batch.clock_ms + op.ttl_ms
    _write(batch, op.lease_id, Lease(generation, op.ttl_ms, due_ms, False, 0))
    batch.set_deadline(due_ms, deadlines.LEASE, op.lease_id)
    return [OK, generation]


def _apply_grant_to(batch: WriteBatch, op: GrantTo) -> Result:
    """As `_apply_grant`."""
    result = _apply_grant(batch, Grant(op.lease_id, op.ttl_ms))
    if result[0] == OK:
        batch.writes[keys.LEASE_OWNER + op.lease_id] = op.owner
    return result


def _apply_own(batch: WriteBatch, op: Own) -> Result:
    """-> `[OK, [owner or None: no such lease, ...]]`."""
    owners: list[bytes | None] = []
    for lease_id in op.lease_ids:
        owner = None
        if find(batch, lease_id) is not None:
            owner = batch.get(keys.LEASE_OWNER + lease_id)
            if owner is None:
                owner = batch.writes[keys.LEASE_OWNER + lease_id] = op.owner
        owners.append(owner)
    return [OK, owners]


def _apply_renew(batch: WriteBatch, op: Renew) -> Result:
    """-> `[OK, [[ttl_ms, ms left] or None: no such lease, ...]]`."""
    clock_ms = batch.clock_ms
    answers: list[list[int] | None] = []
    for lease_id in op.lease_ids:
        lease = find(batch, lease_id)
        if lease is None:
            answers.append(None)
            continue
        due_ms = lease.deadline_ms
        if lease.is_worth_renewing(clock_ms):
            batch.remove_deadline(due_ms, deadlines.LEASE, lease_id)
            due_ms = clock_ms + lease.ttl_ms
            _write(batch, lease_id, lease._replace(deadline_ms=due_ms))
            batch.set_deadline(due_ms, deadlines.LEASE, lease_id)
        answers.append([lease.ttl_ms, max(0, due_ms - clock_ms)])
    return [OK, answers]


def _apply_revoke(batch: WriteBatch, op: Revoke) -> Result:
    """-> `[OK, generation]`: that grant has ended, now or before. LEASE_NOT_FOUND if there was none."""
    if not op.generation:
        return [LEASE_NOT_FOUND]
    lease = find(batch, op.lease_id)
    if lease is not None and lease.generation == op.generation:
        end(batch, op.lease_id, lease, REVOKED)
    return [OK, op.generation]


def expire(batch: WriteBatch, due_ms: int, lease_id: bytes) -> bool:
    """The handler of a lease's deadline."""
    lease = find(batch, lease_id)
    assert lease is not None, "a deadline of no lease"
    assert lease.deadline_ms == due_ms, "a lease has one deadline"
    end(batch, lease_id, lease, EXPIRED)
    return True


def end(batch: WriteBatch, lease_id: bytes, lease: Lease, kind: int) -> None:
    """From here on the lease is not found. Its keys go shard by shard, see `lease_ends`."""
    batch.writes[keys.lease(lease_id)] = None
    if batch.get(keys.LEASE_OWNER + lease_id) is not None:
        batch.writes[keys.LEASE_OWNER + lease_id] = None
    batch.remove_deadline(lease.deadline_ms, deadlines.LEASE, lease_id)
    if lease.is_home_used or lease.shard_count:
        count = lease.shard_count + lease.is_home_used
        batch.writes[keys.ended_grant(lease.generation)] = _pack([lease_id, kind, count])
        batch.ends.open_count += 1


def _apply_attach(batch: WriteBatch, op: Attach) -> Result:
    """-> `[OK, generation]`: the shard is registered for that grant."""
    lease = find(batch, op.lease_id)
    if lease is None or lease.generation != op.generation:
        return [LEASE_NOT_FOUND]
    registered = keys.lease_shard(op.generation, op.shard)
    if batch.get(registered) is None:
        batch.writes[registered] = b""
        _write(batch, op.lease_id, lease._replace(shard_count=lease.shard_count + 1))
    return [OK, op.generation]


def _apply_shard_done(batch: WriteBatch, op: ShardDone) -> Result:
    """-> `[OK]`."""
    for generation, shard in op.done:
        ended, registered = keys.ended_grant(generation), keys.lease_shard(generation, shard)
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
    return [OK]


def refusal_of(batch: WriteBatch, options: Mapping[str, Any]) -> Result | None:
    """Why a put with these options can not be tied to the lease that they name, else None."""
    generation = options.get("lease_generation")
    if generation is None:
        return [LEASE_NOT_FOUND] if find(batch, options["lease"]) is None else None
    if not generation:
        return [LEASE_NOT_FOUND]
    not_after_ms = options["lease_until_ms"]
    is_in_time = batch.clock_ms <= not_after_ms <= batch.clock_ms + AHEAD_MS_MAX
    if not is_in_time or batch.get(keys.lease_mark(options["lease"], generation)) is not None:
        batch.has_refused = True
        return [REFUSED]
    return None


def claim(batch: WriteBatch, options: Mapping[str, Any]) -> tuple[bytes | None, Result | None]:
    """What ties a put to the lease that its options name, as kept in the key's head; or why it can't be."""
    refusal = refusal_of(batch, options)
    return (None, refusal) if refusal is not None else (_attach(batch, options), None)


def _attach(batch: WriteBatch, options: Mapping[str, Any]) -> bytes:
    lease_id: bytes = options["lease"]
    generation = options.get("lease_generation")
    if generation is None:
        lease = find(batch, lease_id)
        assert lease is not None, "a tie to no lease"
        generation = lease.generation
        if not lease.is_home_used:
            batch.writes[keys.lease_shard(generation, keys.HOME_SHARD)] = b""
            _write(batch, lease_id, lease._replace(is_home_used=True))
    return keys.number(generation) + lease_id


def reserve(batch: WriteBatch, key: bytes, options: Mapping[str, Any]) -> dict[str, Any]:
    """Have the end of a put's lease wait for the transaction that will, or will not, put the key. The options
    with which the put is carried out, whatever has become of the lease by then."""
    packed = _attach(batch, options)
    record_key = keys.leased_key(packed[8:], packed[:8], key)
    if batch.get(record_key) is None:
        batch.writes[record_key] = RESERVED
    kept = {name: value for name, value in options.items() if not name.startswith("lease")}
    return kept | {ATTACHED: packed}


def let_go(batch: WriteBatch, key: bytes, packed: bytes) -> None:
    """The transaction is decided: a key that is tied only if its put is carried out is not tied now."""
    record_key = keys.leased_key(packed[8:], packed[:8], key)
    if batch.get(record_key) == RESERVED:
        batch.writes[record_key] = None


def attach(batch: WriteBatch, packed: bytes, key: bytes) -> None:
    batch.writes[keys.leased_key(packed[8:], packed[:8], key)] = b""


def detach(batch: WriteBatch, packed: bytes, key: bytes) -> None:
    batch.writes[keys.leased_key(packed[8:], packed[:8], key)] = None


APPLY: Final[dict[int, Kind]] = by_code(
    {
        Grant: _apply_grant,
        GrantTo: _apply_grant_to,
        Own: _apply_own,
        Renew: _apply_renew,
        Revoke: _apply_revoke,
        Attach: _apply_attach,
        ShardDone: _apply_shard_done,
    }
)
