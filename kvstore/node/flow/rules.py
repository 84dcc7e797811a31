"""Which writes may be queued, and when a queued write is refused."""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from kvstore.base.budget import LARGE_BYTES
from kvstore.errors import Fatal, KvError, Overloaded
from kvstore.store import commands
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdShrink, EtcdTxn
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.etcd.space import KeyValue
from kvstore.store.kv.ops import Delete, DeleteRange, Incr, Put
from kvstore.store.leases.ops import Grant, GrantTo
from kvstore.store.ops import OPS, Packed, unpack
from kvstore.store.queues.ops import COMPLETE, Enqueue, Purge
from kvstore.store.txn.ops import PREPARE, transaction_of
from kvstore.types import META_SHARD

if TYPE_CHECKING:
    from kvstore.node.replication.calls import WriteCall
    from kvstore.store.machine import Machine

RESERVE_S: Final = 0.4
"""A write needs at least this much of its timeout after its wait, or half of a shorter timeout."""
PREPARE_WAIT_S_MAX: Final = 1.0
"""A transaction may hold locks in other shards while its prepare waits."""

_QUEUED_CODES: Final = frozenset(
    code
    for code, op in OPS.items()
    if issubclass(op.shape, Put | Incr | Delete | DeleteRange | EtcdTxn | Enqueue | Purge | Grant | GrantTo)
)


class Queueing(Enum):
    PASSES = auto()
    WAITS = auto()
    PREPARE = auto()


def may_queue(call: WriteCall) -> bool:
    """False for renewals, releases, acknowledgements, decisions and the node's own ops. They pass every
    queue, and enter the log even if their answer comes too late. So do Redis' ops, which have no deadline."""
    if call.queueing is None:
        call.queueing = _queueing_of(call)
    return call.queueing is not Queueing.PASSES


def releases_lock(call: WriteCall, machine: Machine) -> bool:
    """Clients of etcd release a lock by deleting its key, which has a lease. They do not retry that."""
    op = unpack((ops := commands.decode(call.command)[1])[0])
    if len(ops) > 1 or not isinstance(op, EtcdShrink):
        return False
    deletes = [each for each in tree.walk(op.root) if isinstance(each, tree.Delete)]
    if len(deletes) != 1 or deletes[0].range_end:
        return False
    try:
        _, _, _, [[_, rows, *_]] = machine.query(EtcdRead([tree.RANGE, deletes[0].key]))
    except (KvError, Fatal):
        return False  # Applying it will report that.
    return any(KeyValue(*row).lease for row in rows)


def is_too_late(arrived_at: float, deadline: float, now: float, run_s: float = 0.0) -> bool:
    """Whether a request that waits can no longer finish in time. `run_s` is what a recent one has needed."""
    return deadline - now < min((deadline - arrived_at) / 2, max(RESERVE_S, 2 * run_s))


def has_waited_too_long(call: WriteCall, now: float, run_s: float) -> bool:
    if call.queueing is Queueing.PREPARE and now - call.queued_at >= PREPARE_WAIT_S_MAX:
        return True
    return is_too_late(call.queued_at, call.deadline, now, run_s)


def is_unwanted(call: WriteCall, now: float) -> bool:
    """Whether the write must stay out of the log, because nobody waits for it. It could undo a later one."""
    return (call.deadline <= now or call.is_abandoned) and may_queue(call)


def unwanted() -> Overloaded:
    return Overloaded("the write's timeout ended, or its caller left, before it was logged", retry_after=1)


def overloaded(shard: int) -> Overloaded:
    return Overloaded(f"shard {shard} gets more writes than it can finish in time", retry_after=1)


def _queueing_of(call: WriteCall) -> Queueing:
    if call.shard == META_SHARD or call.deadline == math.inf:
        return Queueing.PASSES
    ops = commands.decode(call.command)[1]
    # The large commands of restores and mirrors wait too.
    if any(map(_is_queued, ops)) or (len(call.command) > LARGE_BYTES and commands.grows(call.command)):
        return Queueing.PREPARE if ops[0][0] == PREPARE else Queueing.WAITS
    return Queueing.PASSES


def _is_queued(op: Packed) -> bool:
    """A transaction that acknowledges a job passes, or else the job would be done again."""
    if (txn := transaction_of(op)) is not None:
        return all(each[0] != COMPLETE for each in txn.then)
    return op[0] in _QUEUED_CODES
