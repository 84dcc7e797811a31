"""Decides which writes wait in a queue, and when a waiting write is refused."""

import math
from collections.abc import Sequence
from contextlib import suppress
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
from kvstore.store.queues.ops import Enqueue, Purge
from kvstore.store.txn.ops import PREPARE, Prepare, Txn
from kvstore.types import META_SHARD

if TYPE_CHECKING:
    from kvstore.node.replication.calls import WriteCall
    from kvstore.store.machine import Machine

RESERVE_S: Final = 0.4
"""A waiting write is refused when less than this is left of its timeout. If the timeout is shorter than twice
this, it is refused when half is left."""
PREPARE_WAIT_S_MAX: Final = 1.0
"""The longest that a prepare waits in a queue, because its transaction may hold locks in other shards."""

_KEY_WRITES: Final = (Put, Incr, Delete, DeleteRange, Txn, Prepare, EtcdTxn)
_CODES: Final = frozenset(
    code for code, op in OPS.items() if issubclass(op.shape, (*_KEY_WRITES, Enqueue, Purge, Grant, GrantTo))
)


class Queueing(Enum):
    PASSES = auto()
    WAITS = auto()
    PREPARE = auto()


def is_exempt(call: WriteCall, machine: Machine | None = None) -> bool:
    """Whether the write passes every queue, and enters the log even if its caller has left.

    That holds for renewals, releases, acknowledgements, decisions of transactions, Redis' ops and the node's
    own ops. The leader passes its `machine`, to look up whether a delete of etcd's releases a lock. Without
    it, every delete of a single etcd key counts as a release."""
    if call.queueing is not None:
        return call.queueing is Queueing.PASSES
    ops = commands.decode(call.command)[1]
    # The large commands of restores and mirrors wait too.
    waits = any(op[0] in _CODES for op in ops) or (
        len(call.command) > LARGE_BYTES and commands.grows(call.command)
    )
    if not waits or call.shard == META_SHARD or call.deadline == math.inf or _may_release(ops, machine):
        return True
    call.queueing = Queueing.PREPARE if ops[0][0] == PREPARE else Queueing.WAITS
    return False


def is_too_late(arrived_at: float, deadline: float, now: float, run_s: float = 0.0) -> bool:
    """Whether a waiting request can no longer finish in time.

    `run_s` is how long a recent request took after its wait. The request needs twice that or `RESERVE_S`,
    whichever is more, but never more than half of its timeout."""
    return deadline - now < min((deadline - arrived_at) / 2, max(RESERVE_S, 2 * run_s))


def has_waited_too_long(call: WriteCall, now: float, run_s: float) -> bool:
    if call.queueing is Queueing.PREPARE and now - call.queued_at >= PREPARE_WAIT_S_MAX:
        return True
    return is_too_late(call.queued_at, call.deadline, now, run_s)


def is_unwanted(call: WriteCall, now: float, machine: Machine | None = None) -> bool:
    """Whether the write must stay out of the log, because its caller has left or timed out. Applied late, it
    could overwrite what that caller has written since."""
    return (call.deadline <= now or call.is_abandoned) and not is_exempt(call, machine)


def drop(call: WriteCall) -> None:
    if call.is_abandoned:
        call.fail(Overloaded("the caller left while its write waited", retry_after=1))
    elif call.queueing is Queueing.PREPARE:
        call.expire()  # Its coordinator sends it again if the transaction has time left.
    else:
        call.fail(Overloaded("the timeout ended before the write could enter the log", retry_after=1))


def overloaded(shard: int) -> Overloaded:
    return Overloaded(f"shard {shard} gets more writes than it can finish in time", retry_after=1)


def _may_release(ops: Sequence[Packed], machine: Machine | None) -> bool:
    """Whether the ops may be the release of one of etcd's locks, which its clients do not retry.

    A release is the delete of a single key. That key has a lease, or is still absent because the put that
    created it has not been applied yet."""
    if len(ops) > 1 or not isinstance(op := unpack(ops[0]), EtcdShrink):
        return False
    deletes = [each for each in tree.walk(op.root) if isinstance(each, tree.Delete)]
    if len(deletes) != 1 or deletes[0].range_end:
        return False
    if machine is not None:
        with suppress(KvError, Fatal):  # Applying the op will report these.
            _, _, _, [[_, rows, *_]] = machine.query(EtcdRead([tree.RANGE, deletes[0].key]))
            return all(KeyValue(*row).lease for row in rows)
    return True
