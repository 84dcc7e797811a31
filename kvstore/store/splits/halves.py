"""Decides what each record of a tablet becomes in the two children of its shard.

A tablet is the database of one replica; `format/keys.py` lists its records. Each child gets one half of the
shard's hash tokens. The low child also gets the records of transactions, which have no key.

The rules are disk format. Replicas that run different releases must make the same children, so a rule never
changes, and a record without a rule is fatal.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import msgspec

from kvstore.errors import Fatal
from kvstore.placement.hashing import TOKEN_BITS, ShardMap, token_of
from kvstore.reserved import LEASE_HOMES
from kvstore.store import deadlines
from kvstore.store.counters.apply import home_of_counter
from kvstore.store.engine.interface import Engine
from kvstore.store.etcd.space import PREFIX as ETCD_PREFIX
from kvstore.store.format import keys, records
from kvstore.store.format.records import CHANGE_FIELDS, SAME_REVISION
from kvstore.store.kv.attachments import LeaseRecord
from kvstore.store.leases.apply import unpack_ended
from kvstore.store.standby.state import HOME_KEY
from kvstore.types import ShardId

LOW: Final = 0
HIGH: Final = 1
BOTH: Final = (LOW, HIGH)
ONLY_LOW: Final = (LOW,)
NEITHER: Final = ()

type Writes = dict[bytes, bytes | None]
type Rule = tuple[int, ...] | Callable[[bytes], bytes]
"""Says which children get a record: either their numbers, or a function that takes the record's key without
its kind prefix and returns the user key whose hash decides."""


def _key(key: bytes) -> bytes:
    return key


def _lock_name(subject: bytes) -> bytes:
    return keys.queue_subject_parts(subject)[0]


def _lease_home(lease_id: bytes) -> bytes:
    return LEASE_HOMES + lease_id


RULES: Final[dict[bytes, Rule]] = {
    keys.HEAD: _key,
    keys.MARKER: lambda rest: keys.unescaped(rest[:-8]),
    keys.OLD: lambda rest: rest[8:],
    keys.VALUE: lambda rest: rest[8:],
    keys.SEPARATION: BOTH,
    keys.HISTORY_SIZE: BOTH,
    keys.LEASED_KEY: lambda rest: rest[1 + rest[0] + 8 :],
    keys.QUEUE: _lock_name,
    keys.CLAIM: _lock_name,
    keys.LEASE_OWNER: _lease_home,
    keys.COUNTER: home_of_counter,
    keys.ETCD: lambda _: ETCD_PREFIX,
    keys.STAGED: lambda rest: rest[16 + 4 :],
    keys.LEDGER: lambda _: HOME_KEY,
    keys.SWITCHOVER: lambda _: HOME_KEY,
    keys.STANDBY: BOTH,
    keys.BARRIER: BOTH,
    keys.CLOSED_UNTIL: BOTH,
    keys.OUTAGES: BOTH,
    keys.LONG_OUTAGES: BOTH,
    keys.HOLD_INDEX: _key,  # It begins with the hash tag of its queue.
    keys.HOLD_INDEX_CURSOR: BOTH,
    # Either child may get the retry of a request, or a late put with an ended lease.
    **dict.fromkeys((keys.SESSION, keys.RESULT, keys.EXPIRY, keys.LEASE_TOMBSTONE), BOTH),
    **dict.fromkeys((keys.LEASE_GENERATION, keys.LIMITS, keys.RESTORE), BOTH),
    **dict.fromkeys((keys.PIECE_LISTS, keys.ANSWER_PIECE), BOTH),
    **dict.fromkeys((keys.STAGING, keys.STAGED_WRITES), NEITHER),
    keys.CHANGE_READER_PINS: BOTH,
    keys.TIMELINES: BOTH,
    **dict.fromkeys((keys.TXN, keys.FINISHED), ONLY_LOW),
    # The children do not inherit these records. Each child writes its own.
    **dict.fromkeys((keys.META, keys.CONFIGURATION, keys.COUNTER_ROOM, keys.KEY_INDEX), NEITHER),
    **dict.fromkeys((keys.SEAL, keys.PINS, keys.NAMED_PINS, keys.PAUSE), NEITHER),
    # For these the rule applies only to deletions. `Halves` rewrites their values.
    keys.LEASE: _lease_home,
    **dict.fromkeys((keys.CHANGE, keys.LEASE_SHARD, keys.ENDED_GENERATION), BOTH),
}
DEADLINE_RULES: Final[dict[int, Rule]] = {
    deadlines.KEY: _key,
    deadlines.LEASE: _lease_home,
    deadlines.LEASE_TOMBSTONE: BOTH,
    deadlines.TXN_REFUSAL: ONLY_LOW,
    deadlines.TXN_GROUP: ONLY_LOW,
    deadlines.LOCK_ENTRY: _lock_name,
    deadlines.LOCK_CLAIM: _lock_name,
    deadlines.COUNTER: home_of_counter,
}
"""A deadline goes to the same child as the key, lease or lock that it expires."""


def registration_count(key: bytes, record: bytes) -> int:
    """Returns how many lease registrations are copied together with this record."""
    if key.startswith(keys.LEASE):
        lease = LeaseRecord.unpack(record)
        return lease.shard_count + lease.is_home_used
    return unpack_ended(record)[2] if key.startswith(keys.ENDED_GENERATION) else 0


class Halves:
    """Divides the records of the tablet `parent`, which belongs to `shard`."""

    def __init__(self, parent: Engine, shard_map: ShardMap, shard: ShardId) -> None:
        self._parent = parent
        self._shard = shard
        self._shift = TOKEN_BITS - 1 - shard_map.bits_of(shard)

    def divide(self, pairs: Iterable[tuple[bytes, bytes | None]]) -> tuple[Writes, Writes]:
        """Returns the writes to the low and the high child. `pairs` are records as the parent has them now,
        in key order, with None for a deleted one. A deletion may go to a child that never had the record.

        Raises: Fatal for a record of an unknown kind."""
        writes: tuple[Writes, Writes] = ({}, {})
        half_of = self.half_of
        for key, value in pairs:
            kind = key[:1]
            if kind == keys.HEAD:
                # Fast path: most records of a large tablet are heads.
                writes[half_of(key[1:])][key] = value
            elif kind == keys.CHANGE and value is not None:
                writes[LOW][key], writes[HIGH][key] = self._change_records(value)
            elif key.startswith(keys.LEASE_SHARD):
                # A registration does not name its lease, so it is copied with the lease's record. Every
                # change of a registration also writes that record.
                if value is None:
                    renamed = self._renamed(key)
                    writes[LOW][renamed] = writes[HIGH][renamed] = None
            elif key.startswith((keys.LEASE, keys.ENDED_GENERATION)) and value is not None:
                lease_id, lease_records = self._lease_records(key, value)
                writes[half_of(_lease_home(lease_id))].update(lease_records)
            else:
                for half in self._halves_of(key):
                    writes[half][key] = value
        return writes

    def half_of(self, key: bytes) -> int:
        return token_of(key) >> self._shift & 1

    def _halves_of(self, record_key: bytes) -> tuple[int, ...]:
        kind = keys.kind_of(record_key)
        if kind == keys.DEADLINE:
            _, deadline_kind, rest = deadlines.parts(record_key)
            rule = DEADLINE_RULES.get(deadline_kind)
        else:
            rule, rest = RULES.get(kind), record_key[len(kind) :]
        if rule is None:
            raise Fatal(f"cannot split {self._parent.directory}: unknown kind of record {record_key[:10]!r}")
        return rule if isinstance(rule, tuple) else (self.half_of(rule(rest)),)

    def _change_records(self, record: bytes) -> tuple[bytes, bytes]:
        """Returns a change record for the low and the high child. Changes of the other half are blanked, not
        removed, because revisions and watch positions are derived by counting changes."""
        head, low = records.unpack_change_head(record), records.unpack_flat_changes(record)
        flats = (low, low.copy())
        for at in range(0, len(low), CHANGE_FIELDS):
            blank = (records.BLANK_KEY, 0, low[at + 2] & SAME_REVISION, None)
            flats[1 - self.half_of(low[at])][at : at + CHANGE_FIELDS] = blank
        others: tuple[list[bytes], list[bytes]] = ([], [])
        for other in head.others:
            others[self._halves_of(other)[0]].append(other)
        pack = partial(records.pack_change, head.clock_ms, head.last_revision, offset=head.offset)
        return pack(others[LOW], flats[LOW]), pack(others[HIGH], flats[HIGH])

    def _lease_records(self, key: bytes, record: bytes) -> tuple[bytes, Writes]:
        """Returns a live or ended lease's id, and its record and registrations as a child stores them."""
        if key.startswith(keys.LEASE):
            lease_id, lease = key[len(keys.LEASE) :], LeaseRecord.unpack(record)
            registrations = self._registrations(lease.generation)
            record = lease._replace(is_home_used=False, shard_count=len(registrations)).pack()
        else:
            lease_id, kind, _ = unpack_ended(record)
            registrations = self._registrations(int.from_bytes(key[-8:], "big"))
            record = msgspec.msgpack.encode([lease_id, kind, len(registrations)])
        return lease_id, {key: record, **registrations}

    def _registrations(self, generation: int) -> Writes:
        found = self._parent.scan(keys.lease_shards_of(generation), keys.lease_shards_of(generation + 1))
        return {self._renamed(key): value for key, value in found}

    def _renamed(self, registration: bytes) -> bytes:
        """Adapts a registration, which records that a shard has keys attached to a lease. If it says
        `HOME_SHARD` (the shard that stores the lease), it gets the parent's id instead, because those keys
        may end up in either child. The id of a split shard stands for all its descendants."""
        is_own = int.from_bytes(registration[-4:], "big") == keys.HOME_SHARD
        return registration[:-4] + self._shard.to_bytes(4, "big") if is_own else registration
