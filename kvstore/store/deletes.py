"""Estimates how much disk space an op needs to delete keys. Deleting takes space at first, because the last
version of each key is copied into the history.

A leader asks this before it proposes the op (see `DiskGuard`). The estimate reads the applied state, and
counts both branches of a transaction. No result of an op depends on it.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from kvstore.store import deadlines
from kvstore.store.etcd import leases as etcd_leases
from kvstore.store.etcd import space, tree
from kvstore.store.etcd.evaluation import LARGE_DELETED_KEYS_MAX
from kvstore.store.etcd.ops import EtcdRevoke, EtcdTxn
from kvstore.store.format import keys, records
from kvstore.store.kv.attachments import LeaseRecord
from kvstore.store.kv.mvcc import RANGE_BYTES_MAX, RANGE_KEYS_MAX
from kvstore.store.kv.ops import DELETE, Delete, DeleteRange, Expire, Touch
from kvstore.store.leases.ops import Ended
from kvstore.store.machine import Machine
from kvstore.store.ops import OPS, BaseOp, Packed
from kvstore.store.queues.apply import PURGED_MAX
from kvstore.store.queues.layout import Layout, id_in
from kvstore.store.queues.ops import COMPLETE, Acknowledge, Cancel, ClearDead, Purge
from kvstore.store.redis import staging
from kvstore.store.redis.ops import CommitStaged, StageAnswer, StageWrites, Write
from kvstore.store.results import Ok
from kvstore.store.standby import apply as standby
from kvstore.store.standby.ops import CutFacts, Drain, DrainGrouped, KeyRow, Row, Stage
from kvstore.store.txn.ops import Prepare, Txn, branch_op

DELETING: Final = (
    *(Delete, Touch, DeleteRange, Txn, Prepare, Expire, Ended),
    *(EtcdTxn, EtcdRevoke, Write, Acknowledge, Cancel, Purge, ClearDead, Drain),
    *(StageWrites, StageAnswer, CommitStaged),
)
_CODES: Final = frozenset(code for code, op in OPS.items() if issubclass(op.shape, DELETING))
_PAGE_RECORDS: Final = 256
_PAGE_BYTES: Final = 1 << 20

_decode_row = msgspec.msgpack.Decoder(Row).decode


def may_delete(ops: Iterable[Packed]) -> bool:
    for op in ops:  # noqa: SIM110 - puts pass here, and a generator costs more
        if op[0] in _CODES:
            return True
    return False


def copied_bytes(machine: Machine, op: BaseOp[Ok], clock_ms: int) -> Iterator[int]:
    """Yields the bytes of each key that the op would delete; for `Expire`, those of each due deadline. A
    staged part counts with its own size.

    The caller may pause between two items, for as long as the tablet is open. Raises: Fatal."""
    match op:
        case Delete() | Touch():  # A touch copies the old version into the history too.
            yield _of_key(machine, op.key)
        case DeleteRange():
            end = keys.HEAD_END if op.end is None else keys.HEAD + op.end
            limit = min((op.options or {}).get("limit", RANGE_KEYS_MAX), RANGE_KEYS_MAX)
            yield from _first(_of_heads(machine, keys.HEAD + op.start, end), limit, RANGE_BYTES_MAX)
        case Txn() | Prepare():
            for each in (*op.then, *op.otherwise):
                if each[0] in (DELETE, COMPLETE):
                    yield from copied_bytes(machine, branch_op(each), clock_ms)
        case Expire():
            yield from islice(_of_deadlines(machine, clock_ms), op.limit)
        case Ended():
            leases = (_of_lease(machine, lease_id, number) for lease_id, number, _ in op.generations)
            yield from islice((size for lease in leases for size in lease), op.limit)
        case EtcdTxn():
            yield from islice(_of_tree(machine, op.root), LARGE_DELETED_KEYS_MAX)
        case EtcdRevoke():
            yield from _of_etcd_lease(machine, space.lease_id(op.lease))
        case Write():
            yield from (_of_key(machine, key) for key, record in op.writes.items() if record is None)
        case StageWrites() | StageAnswer():
            yield len(msgspec.msgpack.encode(op))
        case CommitStaged():
            for part in staging.parts(machine.engine.get, op.term):
                yield from copied_bytes(machine, part, clock_ms)
        case Acknowledge() | Cancel():
            yield _of_key(machine, Layout(op.name).item(op.item_id))
        case Purge():
            items = keys.HEAD + Layout(op.name).items
            yield from _first(_of_heads(machine, items, items + b"\xff"), PURGED_MAX, RANGE_BYTES_MAX)
        case ClearDead() if not op.puts_back:
            queue = Layout(op.name)
            dead = _records(
                machine, *(keys.HEAD + queue.death(each) for each in (op.first_id, op.last_id + 1))
            )
            sizes = (_of_key(machine, queue.item(id_in(key))) for key, _ in dead)
            yield from _first(sizes, PURGED_MAX, RANGE_BYTES_MAX)
        case Drain() if op.facts is not None:
            yield from _of_drain(machine, op, CutFacts(*op.facts))


def staged_bytes(machine: Machine, op: Stage) -> tuple[int, int]:
    """Returns how many bytes the rows that a mirror sends in `op` will add to a standby, and how many they
    will delete. Deletions are counted only up to the amount that a single `Drain` op can apply."""
    rows = msgspec.convert([row for _, row in op.rows], list[Row], builtin_types=(bytes,))
    changes = [(row.key, row.value) for row in rows if isinstance(row, KeyRow)]
    added = sum(len(key) + len(value) for key, value in changes if value is not None)
    heads = ((key, machine.engine.get(keys.HEAD + key)) for key, value in changes if value is None)
    deleted = (0 if head is None else len(key) + records.whole_bytes(head) for key, head in heads)
    return added, sum(_first(deleted, standby.RECORDS_MAX, standby.BYTES_MAX))


def _of_key(machine: Machine, key: bytes) -> int:
    head = machine.engine.get(keys.HEAD + key)
    return 0 if head is None else len(key) + len(head)


def _of_heads(machine: Machine, start: bytes, end: bytes) -> Iterator[int]:
    return (len(key) + len(head) for key, head in _records(machine, start, end))


def _of_tree(machine: Machine, root: Packed) -> Iterator[int]:
    for request in tree.walk(root):
        if isinstance(request, tree.Delete):
            start, end = space.stored_range(request.key, request.range_end)
            yield from _of_heads(machine, keys.HEAD + start, keys.HEAD + end)


def _of_deadlines(machine: Machine, clock_ms: int) -> Iterator[int]:
    start, end = (keys.DEADLINE + keys.number(ms) for ms in (machine.next_deadline_ms or 0, clock_ms + 1))
    for record_key, _ in _records(machine, start, end):
        _, kind, subject = deadlines.parts(record_key)
        if kind == deadlines.LEASE and subject.startswith(space.TAG):
            yield sum(_of_etcd_lease(machine, subject))
        else:
            yield _of_key(machine, subject) if kind == deadlines.KEY else 0


def _of_lease(machine: Machine, lease_id: bytes, generation: int) -> Iterator[int]:
    start, end = (keys.leased_keys_of(lease_id, each) for each in (generation, generation + 1))
    return (_of_key(machine, key[len(start) :]) for key, _ in _records(machine, start, end))


def _of_etcd_lease(machine: Machine, lease_id: bytes) -> Iterator[int]:
    if (record := machine.engine.get(keys.lease(lease_id))) is not None:
        sizes = _of_lease(machine, lease_id, LeaseRecord.unpack(record).generation)
        yield from _first(sizes, etcd_leases.KEYS_MAX, etcd_leases.BYTES_MAX)


def _of_drain(machine: Machine, op: Drain, facts: CutFacts) -> Iterator[int]:
    """Yields the bytes that a standby's `Drain` copies: the staged values and, for a full copy, the old keys
    that it deletes first."""
    own = machine.standby
    start = keys.HEAD if facts.is_full and op.mark > own.mark else own.sweep_from
    if start is not None and start < keys.HEAD_END and machine.key_count:
        yield from _first(_of_heads(machine, start, keys.HEAD_END), standby.RECORDS_MAX, standby.BYTES_MAX)
        return
    staged = _records(machine, own.staged_from or keys.STAGED, keys.staged_end(op.mark))
    read_bytes = replaced_bytes = 0
    for _, record in islice(staged, standby.RECORDS_MAX):
        row = _decode_row(record)
        replaced = _of_key(machine, row.key) if isinstance(row, KeyRow) else 0
        yield len(record) + replaced
        read_bytes += len(record)
        replaced_bytes += replaced if isinstance(op, DrainGrouped) else 0
        if max(read_bytes, replaced_bytes) >= standby.BYTES_MAX:
            return


def _first(sizes: Iterable[int], count_max: int, bytes_max: int) -> Iterator[int]:
    """Yields sizes until their number reaches `count_max` or their sum reaches `bytes_max`."""
    for size in islice(sizes, count_max):
        yield size
        bytes_max -= size
        if bytes_max <= 0:
            return


def _records(machine: Machine, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Scans in pages, so that no cursor is open while the caller pauses."""
    while True:
        page, byte_count = [], 0
        for key, record in machine.engine.scan(start, end):
            page.append((key, record))
            byte_count += len(record)
            if len(page) == _PAGE_RECORDS or byte_count >= _PAGE_BYTES:
                break
        else:
            yield from page
            return
        yield from page
        start = key + b"\x00"
