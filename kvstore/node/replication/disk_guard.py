"""Decides whether the disks of a shard have room for a proposal. `Host.propose` asks it about every one.

It refuses writes that add data while the shard is full, and paces deletes. A delete first takes space,
because it copies the value into the history. So each node that is short of space gives every leader an
allowance of bytes per second (`disk/allowances.py`), and a delete waits until all voters have some left.

Ops that delete no key never wait: compaction, keepalives and the expiry of locks, for instance. The deletes
of a transaction count when it prepares, so its decision does not wait either.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from kvstore.errors import DiskFull, Fatal, Overloaded, ReadOnly
from kvstore.node.replication.calls import WriteCall
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.store import commands, deletes
from kvstore.store.kv.ops import Expire, SetLimits
from kvstore.store.leases.ops import Ended
from kvstore.store.ops import BaseOp, Runs, unpack
from kvstore.store.results import STANDBY_REFUSAL, Ok
from kvstore.store.standby.ops import Stage
from kvstore.types import META_SHARD, NodeId, ShardId, Term, node_of
from kvstore.wire.peer import DeleteAllowance

if TYPE_CHECKING:
    from kvstore.node.replication.routing.router import Router

HELD_ANSWER_S: Final = 0.5
"""A delete that still waits for disk space is refused this long before its deadline, so that its caller
learns why."""
HELD_MAX: Final = 10_000
HELD_BYTES_MAX: Final = 32 << 20
ALLOWANCE_S: Final = 5.0
"""Another node's allowance is forgotten if no new one has come for this long."""
SLICE_BYTES: Final = 4 << 20
"""Expiry and the end of a lease are cut into ops that delete about this much at most."""
READ_BYTES: Final = 32 << 20
KEY_BYTES: Final = 4096
"""Estimating the size of deletes may read `READ_BYTES` per tick. Each key counts `KEY_BYTES` extra, for the
time of its lookup."""
KEPT_SHARE: Final = 4
"""Moves on a full disk leave this fraction (one in so many) of its remaining room to deletes."""
KEPT_BYTES_MIN: Final = 1024


class _Credit(msgspec.Struct):
    allowance: DeleteAllowance
    heard_at: float
    left_bytes: int
    kept_bytes: int = KEPT_BYTES_MIN
    """The room that moves must leave. It does not fall while the disk is full."""
    moved_bytes: int = 0
    """What moves have written since the disk was measured."""

    def covers(self, byte_count: int) -> bool:
        """Whether a delete of this size may run. It may use more than `left_bytes`, since a delete that is
        larger than a whole allowance would otherwise wait for ever."""
        return byte_count <= self.left_bytes or (self.left_bytes > 0 and not self.allowance.is_busy)


class _Delete(msgspec.Struct):
    replica: Replica
    term: Term | None
    call: WriteCall
    sizes: Iterator[int]
    """Yields the sizes of the deleted keys that have not been added to `byte_count` yet."""
    byte_count: int = 0


class _Staged(msgspec.Struct):
    """Sums up the rows that a mirror has sent through this leader while this standby's disk was full. The
    sums start again when the mirror's epoch changes."""

    epoch: bytes = b""
    added_bytes: int = 0
    deleted_bytes: int = 0
    marks: dict[ShardId, bytes] = {}
    """The latest batch of each shard, so that a repeated one does not count twice."""


class DiskGuard:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        self._credits: dict[NodeId, _Credit] = {}
        self._held: list[_Delete] = []
        self._held_bytes = 0
        self._read_bytes = 0
        self._staged = _Staged()
        host.register({DeleteAllowance: self.on_allowance})

    def update(self) -> None:
        """Call this when a disk has become full. While all have room, proposals bypass the guard."""
        self._host.disk_guard = self if self.is_needed() else None

    def is_needed(self) -> bool:
        return bool(self._credits or self._host.full_nodes or self._router.is_read_only)

    def on_allowance(self, node: NodeId, allowance: DeleteAllowance) -> None:
        # If deletes have used more than the previous allowance, subtract the excess from the new one, because
        # the node may have measured its disk before it applied those deletes.
        overdraft = min(0, self._credits[node].left_bytes) if node in self._credits else 0
        left_bytes = max(0, allowance.byte_count + overdraft)
        kept_bytes = KEPT_BYTES_MIN
        if node in self._host.full_nodes:
            earlier = self._credits[node].kept_bytes if node in self._credits else kept_bytes
            kept_bytes = max(earlier, allowance.delete_bytes_max // KEPT_SHARE)
        self._credits[node] = _Credit(allowance, self._host.runtime.now(), left_bytes, kept_bytes)
        self.update()

    def has_room_to_copy(self, byte_count: int) -> bool:
        """Whether this leader's share of the free space has this many bytes, on every node."""
        return all(each.allowance.delete_bytes_max >= byte_count for each in self._credits.values())

    def forget(self, node: NodeId) -> None:
        self._credits.pop(node, None)

    def admits(self, replica: Replica, call: WriteCall) -> bool:
        """Whether the call may be proposed now. If not, the guard has failed it, or will queue or fail it
        later."""
        is_full = self._router.refuses_growth(replica)
        if not is_full and not (call.may_delete and self._credits_of(replica)):
            return True
        ops = [unpack(op) for op in commands.decode(call.command)[1]]
        if is_full and any(op.adds_data() and not self._frees(replica, op) for op in ops):
            if replica.machine.is_standby and any(Runs.ON_STANDBY not in op.SPEC.runs for op in ops):
                call.fail(ReadOnly(STANDBY_REFUSAL))
                return False
            nodes = {node_of(voter) for voter in replica.core.configuration.voters}
            full = ", ".join(sorted(nodes & self._host.full_nodes)) or self._host.me
            call.fail(DiskFull(f"the disk of {full} is nearly full: only deletes are accepted"))
            return False
        return self._lets_pass(_Delete(replica, replica.led_term, call, self._sizes(replica, call, ops)))

    def sweep(self) -> None:
        """Called on each tick. Queues the deletes that have room now, oldest first."""
        host = self._host
        if host.disk_guard is None and not self._held:
            return
        now = host.runtime.now()
        for node, credit in list(self._credits.items()):
            if node != host.me and credit.heard_at + ALLOWANCE_S < now:
                self.forget(node)
        self.update()
        held, self._held, self._held_bytes, self._read_bytes = self._held, [], 0, 0
        for each in held:
            replica, call = each.replica, each.call
            if call.done is None:
                continue
            if call.deadline <= now:
                call.expire()
            elif replica.led_term != each.term or not self._router.hosts(replica):
                replica.reroute(call)
            elif self._lets_pass(each):
                replica.writes.enqueue(call)
                host.mark_dirty(replica)

    # ---- writes that add data --------------------------------------------------------------------

    def admits_move(self, replica: Replica, byte_count: int) -> bool:
        """Whether a full shard has room for a write that hands stored items to a worker, and if so counts it.
        Without such writes, some queues could not be drained."""
        byte_count *= 2  # in the log, and in the tablet
        charged = self._credits_of(replica).values()
        rooms = (each.allowance.delete_bytes_max - each.kept_bytes - each.moved_bytes for each in charged)
        if byte_count > min(rooms, default=0):
            return False
        for each in charged:
            each.moved_bytes += byte_count
        return True

    def _frees(self, replica: Replica, op: BaseOp[Ok]) -> bool:
        if isinstance(op, Stage):
            return self._frees_standby(replica, op)
        # Let a change of the limits pass, because shortening the history is one way to free a disk.
        return isinstance(op, SetLimits)

    def _frees_standby(self, replica: Replica, op: Stage) -> bool:
        """Whether a standby with a full disk accepts these mirrored rows. A standby applies all of the
        source's changes up to a consistent point together, so it cannot take only the deletes. The other
        writes are therefore accepted if they add at most half of what the deletes free."""
        if self._staged.epoch != op.mark[:8]:
            self._staged = _Staged(op.mark[:8])
        staged = self._staged
        if staged.marks.get(replica.shard) == op.mark:
            return True
        try:
            added, deleted = deletes.staged_bytes(replica.machine, op)
        except Fatal as error:
            replica.read_failed(error)
            return True
        room = (each.allowance.delete_bytes_max for each in self._credits_of(replica).values())
        if added and 2 * (staged.added_bytes + added) > min([staged.deleted_bytes + deleted, *room]):
            return False
        staged.added_bytes += added
        staged.deleted_bytes += deleted
        staged.marks[replica.shard] = op.mark
        return True

    # ---- deletes ---------------------------------------------------------------------------------

    def _credits_of(self, replica: Replica) -> dict[NodeId, _Credit]:
        """The remaining allowances, by node, from which this shard's deletes are subtracted."""
        if replica.shard == META_SHARD:
            return {}
        router, me = self._router, self._host.me
        return {
            node: credit
            for node in map(node_of, replica.core.configuration.voters)
            if (credit := self._credits.get(node)) is not None
            and router.is_connected(node)
            and (node == me or not credit.allowance.is_optional or router.refuses_growth(replica))
        }

    def _sizes(self, replica: Replica, call: WriteCall, ops: list[BaseOp[Ok]]) -> Iterator[int]:
        """Yields the sizes of what the ops would delete. If an op that expires keys or ends a lease would
        delete too much, its limit on keys is lowered. Its sender deletes the rest with later ops."""
        machine, clock_ms = replica.machine, replica.stamp_ms(self._host.runtime.now())
        sizes = (size for op in ops for size in deletes.copied_bytes(machine, op, clock_ms))
        if len(ops) != 1 or not isinstance(op := ops[0], Expire | Ended):
            yield from sizes
            return
        room = min([SLICE_BYTES, *(each.allowance.byte_count for each in self._credits_of(replica).values())])
        count = 0
        for size in sizes:
            room -= size
            if count and room < 0:
                break
            count += 1
            yield size
        call.command = commands.encode(None, [replace(op, limit=max(1, count))])

    def _lets_pass(self, delete: _Delete) -> bool:
        """Subtracts the delete's size from the allowances and returns True. If the delete cannot run now,
        holds or fails it and returns False."""
        charged = self._credits_of(delete.replica)
        if not charged:
            return True
        is_estimated = self._estimate(delete)
        for node, credit in charged.items():
            if delete.byte_count > credit.allowance.delete_bytes_max:
                delete.call.fail(_too_large(node, credit.allowance))
                return False
        if is_estimated and not delete.byte_count:
            return True
        short = [node for node, credit in charged.items() if not credit.covers(delete.byte_count)]
        if short or not is_estimated:
            self._hold(delete, short or list(charged))
            return False
        for credit in charged.values():
            credit.left_bytes -= delete.byte_count
        return True

    def _estimate(self, delete: _Delete) -> bool:
        """Adds up the size of the delete. Returns False if this tick's budget for reading is used up
        first."""
        try:
            for size in delete.sizes:
                delete.byte_count += size
                self._read_bytes += size + KEY_BYTES
                if self._read_bytes > READ_BYTES:
                    return False
        except Fatal as error:
            delete.replica.read_failed(error)
        return True

    def _hold(self, delete: _Delete, nodes: list[NodeId]) -> None:
        call = delete.call
        has_time = call.deadline - self._host.runtime.now() > HELD_ANSWER_S
        if has_time and len(self._held) < HELD_MAX and self._held_bytes < HELD_BYTES_MAX:
            self._held.append(delete)
            self._held_bytes += len(call.command)
        else:
            detail = (
                f"the disk of {', '.join(nodes)} is nearly full, and is being made ready for more deletes"
            )
            call.fail(Overloaded(detail, retry_after=1))


def _too_large(node: NodeId, allowance: DeleteAllowance) -> DiskFull:
    return DiskFull(
        f"deleted values are first copied into the history, and the disk of {node} has room for only "
        f"{allowance.delete_bytes_max} bytes of them at once: delete fewer keys, run "
        "`kvctl cluster reclaim`, or enlarge the disk",
        max=allowance.delete_bytes_max,
    )
