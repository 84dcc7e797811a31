"""Attaches keys to leases. `leases/apply.py` describes the protocol and the records.

A lease id gets a new generation number each time it is granted. A lease's home shard is the shard that stores
the lease itself. `not_after` is a deadline in the shard clock, after which a shard refuses the op.
"""

import struct
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvstore.store import deadlines, outages
from kvstore.store.format import keys
from kvstore.store.results import LEASE_NOT_FOUND, REFUSED, Refusal
from kvstore.store.write_batch import WriteBatch

AHEAD_MS_MAX: Final = 60_000
"""How far a put's `lease_until_ms` may be ahead of the shard clock. A later value comes from a node with a
wrong estimate of that clock."""
RESERVED: Final = b"\x01"
ATTACHED: Final = "tied"
"""The name of an option that `reserve` adds to a transaction's put. Its value is the packed generation and
lease id. The option is stored with the prepared transaction, but never appears in the Raft log."""

_LEASE: Final = struct.Struct(">QQQBI")
_LEASE_WITH_OUTAGES: Final = struct.Struct(">QQQBIQ?")


class LeaseRecord(NamedTuple):
    generation: int
    ttl_ms: int
    deadline_ms: int
    is_home_used: bool
    """Whether keys of the lease's home shard may be attached to it."""
    shard_count: int
    """The number of other shards that are registered."""
    outages_ms: int = 0
    """The total of the shard's outages when the deadline was set. It is stored only if it is not 0."""
    is_extended: bool = False
    """Outages have moved the deadline, and no renewal has done so since."""

    def ends_ms(self, outages_ms: int) -> int:
        """The deadline, extended by the outages since it was set. `outages_ms` is their present total."""
        return self.deadline_ms + outages_ms - self.outages_ms

    def has_seen_outage(self, outages_ms: int) -> bool:
        """Whether there was an outage since the last renewal that was written. The next renewal must then be
        written too. Otherwise a new grant of the id could replace the lease, although its holder lives."""
        return self.is_extended or self.outages_ms < outages_ms

    def pack(self) -> bytes:
        return _LEASE_WITH_OUTAGES.pack(*self) if self.outages_ms else _LEASE.pack(*self[:-2])

    @classmethod
    def unpack(cls, record: bytes) -> LeaseRecord:
        return cls(*(_LEASE if len(record) == _LEASE.size else _LEASE_WITH_OUTAGES).unpack(record))


def find_lease(batch: WriteBatch, lease_id: bytes) -> LeaseRecord | None:
    record = batch.get(keys.lease(lease_id))
    return None if record is None else LeaseRecord.unpack(record)


def write_lease(batch: WriteBatch, lease_id: bytes, lease: LeaseRecord) -> None:
    batch.writes[keys.lease(lease_id)] = lease.pack()


def set_lease_deadline(batch: WriteBatch, lease_id: bytes, lease: LeaseRecord, due_ms: int) -> None:
    """Writes the lease with a new deadline. The caller must first remove the old one, if there is any."""
    write_lease(batch, lease_id, lease._replace(deadline_ms=due_ms, outages_ms=outages.total_ms(batch)))
    batch.set_deadline(due_ms, deadlines.LEASE, lease_id)


def refusal_of(batch: WriteBatch, options: Mapping[str, Any]) -> Refusal | None:
    """Returns a failed result if the put cannot be attached to the lease in `options`; otherwise None."""
    generation = options.get("lease_generation")
    if generation is None:
        return Refusal([LEASE_NOT_FOUND]) if find_lease(batch, options["lease"]) is None else None
    if not generation:
        return Refusal([LEASE_NOT_FOUND])
    not_after_ms = options["lease_until_ms"]
    is_in_time = batch.clock_ms <= not_after_ms <= batch.clock_ms + AHEAD_MS_MAX
    if not is_in_time or batch.get(keys.lease_tombstone(options["lease"], generation)) is not None:
        batch.has_refused = True
        return Refusal([REFUSED])
    return None


def resolve(batch: WriteBatch, options: Mapping[str, Any]) -> tuple[bytes | None, Refusal | None]:
    """Returns (the put's `Attributes.lease`, None), or (None, a failed result) if it cannot be attached."""
    refusal = refusal_of(batch, options)
    return (None, refusal) if refusal is not None else (_attach(batch, options), None)


def _attach(batch: WriteBatch, options: Mapping[str, Any]) -> bytes:
    lease_id: bytes = options["lease"]
    generation = options.get("lease_generation")
    if generation is None:
        lease = register_at_home(batch, lease_id)
        assert lease is not None, "attachment to a lease that does not exist"
        generation = lease.generation
    return keys.number(generation) + lease_id


def register_at_home(batch: WriteBatch, lease_id: bytes) -> LeaseRecord | None:
    """Notes that the lease's own shard has keys of it. Returns the lease, or None if it has ended."""
    lease = find_lease(batch, lease_id)
    if lease is not None and not lease.is_home_used:
        batch.writes[keys.lease_shard(lease.generation, keys.HOME_SHARD)] = b""
        write_lease(batch, lease_id, lease._replace(is_home_used=True))
    return lease


def reserve(batch: WriteBatch, key: bytes, options: Mapping[str, Any]) -> dict[str, Any]:
    """Reserves the key of a prepared put under its lease. If the lease ends, the deletion of its keys then
    waits for the transaction's decision. Returns new options, with which the put succeeds even if the lease
    has ended by the time of the commit."""
    packed = _attach(batch, options)
    record_key = keys.leased_key(packed[8:], packed[:8], key)
    if batch.get(record_key) is None:
        batch.writes[record_key] = RESERVED
    kept = {name: value for name, value in options.items() if not name.startswith("lease")}
    return kept | {ATTACHED: packed}


def unreserve(batch: WriteBatch, key: bytes, packed: bytes) -> None:
    """Removes the reservation once the transaction is decided. An existing attachment stays."""
    record_key = keys.leased_key(packed[8:], packed[:8], key)
    if batch.get(record_key) == RESERVED:
        batch.writes[record_key] = None


def attach(batch: WriteBatch, packed: bytes, key: bytes) -> None:
    batch.writes[keys.leased_key(packed[8:], packed[:8], key)] = b""


def detach(batch: WriteBatch, packed: bytes, key: bytes) -> None:
    batch.writes[keys.leased_key(packed[8:], packed[:8], key)] = None
