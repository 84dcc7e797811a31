"""Sends fast calls to the shard in batches, and answers each from its part of the result.

A batch of gets is one query, and a batch of writes is one command. Routing a query, or storing a command's
identity on each replica, costs several times as much as one get or put.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, groupby
from typing import Final, NamedTuple, Protocol

from kvstore.base.budget import LARGE_BYTES
from kvstore.base.runtime.promises import then
from kvstore.errors import DiskFull, KvError, Overloaded, TxnConflict
from kvstore.node.replication.calls import Answer, ReadAnswer, ReadDone
from kvstore.ports.etcd.api import encoding, large_messages
from kvstore.ports.etcd.api.header import Headers
from kvstore.ports.etcd.api.messages import Message
from kvstore.ports.etcd.call import EtcdCall
from kvstore.ports.etcd.fast_path.calls import OPERATIONS, SMALL_VALUE_BYTES, FastCall, Operation
from kvstore.ports.etcd.fast_path.queue import BatchQueue
from kvstore.ports.etcd.handlers import kv
from kvstore.ports.etcd.service.checks import may_read_range, may_use_key
from kvstore.ports.etcd.service.reading import SMALL_BYTES
from kvstore.ports.etcd.service.service import Etcd
from kvstore.rules.access.caller import UNRESTRICTED
from kvstore.service.lease_grants import is_restricted
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import ETCD_LARGE_SHRINK, TreeResult
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.etcd.space import PREFIX, KeyValue, lease_id
from kvstore.store.ops import Packed
from kvstore.store.results import OK, Result, require_ok

DEADLINE_SPREAD_S: Final = 0.05
"""Writes share a command only if their deadlines are this close. The node checks deadlines no more often."""
COMMAND_BYTES: Final = LARGE_BYTES - 512
"""A command of this size stays below `LARGE_BYTES` even with its identity, so its leader need not reserve
memory for it."""
SHARING_SCANS: Final = 16
"""So many equal scans share a query. They are answered in one step."""


class Port(Protocol):
    """What the fast path needs from `dispatch.EtcdPort`."""

    service: Etcd
    headers: Headers

    def run_handler(self, call: EtcdCall, request: Message) -> None: ...

    def on_answered(self, fast: FastCall, key: bytes, now_s: float) -> None: ...


class _Callers(NamedTuple):
    """The requester of a shared command. If one call is cancelled, the others' writes are sent again."""

    writes: list[Operation]
    started_s: float
    deadline: float

    @property
    def has_left(self) -> bool:
        return _is_any_cancelled(self.writes)


class FastPath:
    def __init__(self, port: Port) -> None:
        self._port = port
        self._backend = backend = port.service.backend
        self._space = port.service.space
        self._runtime = backend.runtime
        self._key_bytes_max = min(SMALL_VALUE_BYTES, backend.limits.key_bytes_max)
        self._row_bytes_max = min(SMALL_BYTES, backend.config.etcd.answer_bytes_max)
        self._scan_bytes_max = min(large_messages.LARGE_BYTES, backend.config.etcd.answer_bytes_max)
        self._scans: dict[tree.Range, list[Operation]] = {}
        self._gets = BatchQueue(backend.runtime, self._send_gets)
        self._writes = BatchQueue(backend.runtime, self._send_writes)

    @property
    def is_open(self) -> bool:
        return self._space.is_open and not self._backend.has_old_data()

    def try_start(self, fast: FastCall) -> bool:
        """Take a call and answer it in a later turn, or do nothing and return False. The path must be open.
        Raises: DecodeError."""
        operation = OPERATIONS[fast.method.name](fast)
        if operation is None or not 0 < len(operation.key) <= self._key_bytes_max:
            return False
        if operation.scan is not None:
            return self._try_scan(operation, operation.scan)
        stored_key, writes = PREFIX + operation.key, bool(operation.op)
        operation.has_quota = writes and self._backend.has_quota(stored_key)
        if operation.has_quota and operation.compared_revision is not None:
            return False  # A quota counts all puts of a command, also those whose compare will fail.
        start: Callable[[Operation], None] = self._writes.add if writes else self._gets.add
        if fast.caller is not UNRESTRICTED:
            reads = not writes or operation.compared_revision is not None
            if not may_use_key(fast.caller, stored_key, reads=reads, writes=writes):
                return False
            if operation.lease and is_restricted(fast.caller):
                if fast.call is None:
                    return False
                start = self._authorize_lease
        self._backend.activity.note(stored_key, writes)
        if operation.reads_on_failure:
            self._backend.activity.note(stored_key, False)
        start(operation)
        return True

    def flush_writes(self) -> None:
        """Call this before a write on the general path, so that it does not overtake those that wait."""
        self._writes.flush()

    def _authorize_lease(self, put: Operation) -> None:
        call, attachment = put.fast.promote(), (PREFIX + put.key, lease_id(put.lease))
        checked = self._backend.lease_grants.authorize_attachments(call, [attachment])
        then(checked, lambda _, error: self._writes.add(put) if error is None else _fail(put, error))

    # ---- gets ------------------------------------------------------------------------------------

    def _send_gets(self, gets: list[Operation]) -> None:
        """The query begins after all its gets have arrived, so each is linearizable."""
        root = [tree.TXN, [], [[tree.RANGE, each.key] for each in gets], []]
        self._read(root, min([each.fast.deadline for each in gets]), partial(_contain, self._on_read, gets))

    def _read(self, root: Packed, deadline: float, done: ReadDone[Result]) -> None:
        if self._backend.old_site.successor:
            done(None, self._backend.old_site.refusal())
        else:
            self._space.read_then(EtcdRead(root), deadline, "linearizable", done)

    def _on_read(
        self, gets: list[Operation], answer: ReadAnswer[Result] | None, error: BaseException | None
    ) -> None:
        self._gets.on_answered(len(gets))
        now_s = self._runtime.now()
        if answer is None:
            self._on_read_failed(gets, error)
            return
        _, revision, _, [[_, responses]] = answer.value
        header = self._port.headers.encoder()(revision)
        for get, response in zip(gets, responses, strict=True):
            _, rows, _, rest = response
            is_large = rows and len(get.key) + len(rows[0][1]) > self._row_bytes_max
            if rest is not None or (get.op and (is_large or compare_holds(get, rows))):
                self._run_alone(get)
            elif is_large:
                result = TreeResult(OK, revision, False, [response])
                kv.answer_get(_promote(get), tree.Range(get.key), False, result)
            elif get.op:
                self._answer(get, header + encoding.failed_txn(revision, rows), now_s)
            else:
                self._answer(get, header + encoding.range_response(rows), now_s)

    def _on_read_failed(self, reads: list[Operation], error: BaseException | None) -> None:
        """The cause may be another call's deadline or key."""
        for read in reads:
            if (read.op or len(reads) > 1) and self._runtime.now() < read.fast.deadline:
                self._run_alone(read)
            else:
                _fail(read, error)

    # ---- scans -----------------------------------------------------------------------------------

    def _try_scan(self, operation: Operation, scan: tree.Range) -> bool:
        fast = operation.fast
        if fast.call is not None or not may_read_range(fast.caller, scan.key, scan.range_end):
            return False
        self._backend.activity.note(PREFIX + scan.key, False)
        if not self._scans:
            self._runtime.call_soon(self._send_scans)
        self._scans.setdefault(scan, []).append(operation)
        return True

    def _send_scans(self) -> None:
        """Only equal scans share a query, so that the replica can pause between the others. The query begins
        after all its scans have arrived, so each is linearizable."""
        scans, self._scans = self._scans, {}
        for scan, equal in scans.items():
            for start in range(0, len(equal), SHARING_SCANS):
                batch = equal[start : start + SHARING_SCANS]
                done = partial(_contain, self._on_scanned, batch, scan)
                self._read(tree.packed(scan), min([each.fast.deadline for each in batch]), done)

    def _on_scanned(
        self,
        batch: list[Operation],
        scan: tree.Range,
        answer: ReadAnswer[Result] | None,
        error: BaseException | None,
    ) -> None:
        """The general path takes over if the answer is long, or must wait for memory."""
        if answer is None:
            self._on_read_failed(batch, error)
            return
        _, revision, _, [page] = answer.value
        _, rows, count, rest = page
        response, now_s = b"", self._runtime.now()
        if rest is None:
            pieces = encoding.scan_response(rows[: scan.limit or None], count)
            response = b"".join([self._port.headers.encoder()(revision), *pieces])
        for operation in batch:
            if 0 < len(response) <= self._scan_bytes_max and operation.fast.has_room:
                self._answer(operation, response, now_s)
            elif (call := _promote(operation)).is_open:
                kv.answer_get(call, scan, False, TreeResult(OK, revision, False, [page]))

    # ---- writes ----------------------------------------------------------------------------------

    def _send_writes(self, batch: list[Operation]) -> None:
        runs: Iterable[Iterable[Operation]] = (batch,)
        if self._backend.is_disk_short():
            # A disk that is nearly full refuses a whole command with a put, and delays one with a delete.
            runs = (run for _, run in groupby(batch, _is_delete))
        for writes, deadline in chain.from_iterable(map(_commands, runs)):
            self._space.write_all(
                [each.op for each in writes],
                deadline,
                partial(_contain, self._on_written, writes),
                _Callers(writes, writes[0].fast.started_s, deadline),
            )

    def _on_written(
        self, writes: list[Operation], answer: Answer | None, error: BaseException | None
    ) -> None:
        self._writes.on_answered(len(writes))
        if answer is not None:
            self._answer_writes(writes, answer.result.results)
        elif _may_succeed_alone(writes, error):
            for write in writes:
                self._run_alone(write)
        else:
            for write in writes:
                _fail(write, error)

    def _answer_writes(self, writes: list[Operation], results: list[Result]) -> None:
        now_s, header_at = self._runtime.now(), self._port.headers.encoder()
        for write, result in zip(writes, results, strict=True):
            try:
                _, revision, has_written, _ = require_ok(result)
            except KvError as error:
                _fail(write, error)
                continue
            if has_written and write.compared_revision is not None:
                response = encoding.succeeded_txn(revision, is_delete=_is_delete(write))
                self._answer(write, header_at(revision) + response, now_s)
            elif write.reads_on_failure:
                self._gets.add(write)
            else:
                self._answer(write, header_at(revision), now_s)

    # ---- answers ---------------------------------------------------------------------------------

    def _answer(self, operation: Operation, response: bytes, now_s: float) -> None:
        fast = operation.fast
        if fast.try_answer(response):
            operation.is_answered = True
            self._port.on_answered(fast, operation.key, now_s)
        else:
            _promote(operation).reply_encoded(response)

    def _run_alone(self, operation: Operation) -> None:
        """Pass a call that has had no effect to the general path."""
        if (call := _promote(operation)).is_open:
            self._port.run_handler(call, operation.fast.message())


def compare_holds(write: Operation, rows: list[Packed]) -> bool:
    """The key of a failed compare is read afterwards, and the Txn counts as having happened at that read. If
    the compare holds there, as after a delete of a key that had to be absent, the Txn must run again."""
    return write.compared_revision == (KeyValue(*rows[0]).mod_revision if rows else 0)


def _may_succeed_alone(writes: list[Operation], error: BaseException | None) -> bool:
    """Whether the command had no effect, for a reason that may concern only some of its writes."""
    if isinstance(error, Overloaded):
        return _is_any_cancelled(writes)
    if isinstance(error, TxnConflict):
        return len(writes) > 1
    return isinstance(error, DiskFull) and any(map(_is_delete, writes))


def _is_any_cancelled(writes: list[Operation]) -> bool:
    return True in [each.fast.call.has_left for each in writes if each.fast.call is not None]


def _is_delete(write: Operation) -> bool:
    return bool(write.op[0] == ETCD_LARGE_SHRINK)


def _commands(writes: Iterable[Operation]) -> Iterator[tuple[list[Operation], float]]:
    """Cut writes, in their order, into commands in which each has the outcome that it would have alone. Each
    command comes with its latest deadline."""
    batch: list[Operation] = []
    latest, byte_count = 0.0, 0
    for write in writes:
        deadline = write.fast.deadline
        if batch and (
            abs(deadline - batch[0].fast.deadline) > DEADLINE_SPREAD_S / 2
            or byte_count + write.byte_count > COMMAND_BYTES
            # A command waits as a whole for a quota to be measured, which counts a key once for each put.
            or write.has_quota != batch[0].has_quota
            or (write.has_quota and any(each.key == write.key for each in batch))
        ):
            yield batch, latest
            batch, latest, byte_count = [], 0.0, 0
        batch.append(write)
        byte_count += write.byte_count
        if deadline > latest:
            latest = deadline
    if batch:
        yield batch, latest


def _contain(step: Callable[..., None], batch: list[Operation], *outcome: object) -> None:
    """Run a callback of the router, which would stop the node if it raised."""
    try:
        step(batch, *outcome)
    except Exception as error:  # noqa: BLE001 - becomes the calls' status
        for operation in batch:
            if not operation.is_answered:
                _fail(operation, error)


def _promote(operation: Operation) -> EtcdCall:
    call = operation.fast.promote()
    call.key = operation.key
    return call


def _fail(operation: Operation, error: BaseException | None) -> None:
    _promote(operation).fail(error)
