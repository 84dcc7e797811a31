"""Range, Put, DeleteRange, Txn and Compact."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvstore.errors import KvError, OutcomeUnknown, RevisionInFuture
from kvstore.ports.etcd.service import checks
from kvstore.ports.etcd.service.checks import require_read, require_write
from kvstore.ports.etcd.service.range_cursor import RangeCursor
from kvstore.ports.etcd.service.ranges import Found, Ranges
from kvstore.ports.etcd.service.reading import Line, MustWait, Reading
from kvstore.ports.etcd.service.space import Space
from kvstore.rules.access.caller import UNRESTRICTED, Caller
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdCompact, EtcdLargeShrink, EtcdLargeTxn, EtcdShrink, EtcdTxn, TreeResult
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.etcd.space import PREFIX, TO_THE_END, lease_id
from kvstore.store.etcd.tree import (
    Delete,
    DeleteResponse,
    Put,
    PutResponse,
    Range,
    RangeResponse,
    Tree,
    Txn,
    TxnResponse,
)
from kvstore.store.ops import Packed

SMALL_VALUE_BYTES: Final = 4096
STEP_OPS: Final = 16
"""A Txn may yield to the event loop after each this many operations. A smaller one never yields."""
RANGE_DELETE_S_MAX: Final = 30.0
"""A request that deletes a range waits this long for the shard, because a large one takes seconds."""

Response = Found | PutResponse | DeleteResponse | TxnResponse


class Ran(NamedTuple):
    revision: int
    """The revision of the key space after the request."""
    response: Any
    """The `Response` type that matches the request. A Txn's response nests further ones."""


class Keys:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._backend = backend
        self._guard = backend.guard
        self._space = space
        self._ranges = Ranges(backend, space)
        self.line = Line(backend)
        self._txn_ops_max = backend.config.etcd.txn_ops_max

    async def run(
        self, context: Context, root: Tree, *, is_serializable: bool = False, reading: Reading | None = None
    ) -> Ran:
        """Runs a tree of structs. With `is_serializable`, any replica may answer one that only reads. A
        caller that goes on to build a large answer passes its own `reading`."""
        if reading is None and not _is_small_put(root):
            with Reading(self.line, context) as own:
                return await self.run(context, root, is_serializable=is_serializable, reading=own)
        checks.check(root, self._txn_ops_max)
        kinds = await self._check_requests(context, root, reading)
        space, deadline = self._space, context.deadline
        if not space.is_open:
            await space.open(deadline)
        if context.caller is not UNRESTRICTED and Put in kinds:
            await self._authorize_attachments(context, root)
        if reading is None:
            result = EtcdTxn.result_of(await space.write_with_others(EtcdTxn(root), deadline))
            return Ran(result.revision, PutResponse(result.revision, None))
        if Put in kinds or Delete in kinds:
            reading.may_wait = False
            if Delete in kinds and _deletes_a_range(root):
                wait_s = min(context.timeout_s or RANGE_DELETE_S_MAX, RANGE_DELETE_S_MAX)
                deadline = max(deadline, context.started_s + wait_s)
            result = await self._write(self._op_of(root, has_put=Put in kinds), deadline)
            return await self._answer(root, result, reading)
        query = EtcdRead(tree.packed(root))
        with suppress(MustWait):
            return await self._answer(root, await self._read(query, deadline, is_serializable), reading)
        await reading.wait()
        self._guard.authenticate_again(context)
        await self._check_requests(context, root, reading)
        return await self._answer(root, await self._read(query, reading.deadline, is_serializable), reading)

    async def cursor(self, context: Context, request: Range, *, is_serializable: bool) -> RangeCursor:
        """Begins to read a range whose rows are wanted in the order of their keys."""
        checks.check(request, self._txn_ops_max)
        await self._check_requests(context, request, None)
        deadline = self._backend.runtime.now() + self._backend.config.timeouts.request_s
        await self._space.open(deadline)
        # This learns the newest revision, and checks the wanted one.
        query = EtcdRead(tree.packed(Range(request.key, revision=request.revision, count_only=True)))
        newest = (await self._read(query, deadline, is_serializable)).revision

        def authorize() -> None:
            self._guard.authenticate_again(context)
            self._authorize(context.caller, request)

        return RangeCursor(self._ranges, request, newest, authorize)

    async def compact(self, context: Context, revision: int) -> int:
        """Returns the newest revision. The caller must be allowed to write all keys, as all lose history."""
        require_write(context.caller, b"\x00", TO_THE_END)
        await self._space.open(context.deadline)
        op = EtcdCompact(revision)
        return op.result_of(await self._space.write(op, context.deadline)).revision

    async def _check_requests(self, context: Context, root: Tree, reading: Reading | None) -> set[type]:
        """Checks keys and grants, and returns the kinds of the tree's requests."""
        kinds: set[type] = set()
        for count, request in enumerate(tree.walk(root) if isinstance(root, Txn) else (root,), 1):
            if reading is not None and count % STEP_OPS == 0:
                await reading.pause()
            kinds.add(type(request))
            if isinstance(request, Put):
                self._guard.check_key(request.key)
            if context.caller is not UNRESTRICTED:
                self._authorize(context.caller, request)
            if not isinstance(request, Txn):
                self._backend.activity.note(PREFIX + request.key, not isinstance(request, Range))
        return kinds

    def _op_of(self, root: Tree, *, has_put: bool) -> EtcdTxn:
        if self._backend.view.feature_level() >= EtcdLargeTxn.SPEC.level:
            return EtcdLargeTxn(root) if has_put else EtcdLargeShrink(root)
        return EtcdTxn(root) if has_put else EtcdShrink(root)

    def _authorize(self, caller: Caller, request: Tree) -> None:
        if isinstance(request, Txn):
            for compare in request.compares:
                require_read(caller, compare.key, compare.range_end)
            return
        range_end = b"" if isinstance(request, Put) else request.range_end
        if not isinstance(request, Range):
            require_write(caller, request.key, range_end)
        if isinstance(request, Range) or request.prev_kv:
            require_read(caller, request.key, range_end)

    async def _authorize_attachments(self, context: Context, root: Tree) -> None:
        puts = (each for each in tree.walk(root) if isinstance(each, Put) and each.lease)
        if attachments := [(PREFIX + put.key, lease_id(put.lease)) for put in puts]:
            await self._backend.lease_grants.authorize_attachments(context, attachments)

    async def _read(self, query: EtcdRead, deadline: float, is_serializable: bool) -> TreeResult:
        """Reads at the leader if a serializable read finds the local replica behind. Go's STM learns a
        revision at one node and reads it at another, and fails if that is called a future revision."""
        if is_serializable:
            with suppress(RevisionInFuture):
                return EtcdTxn.result_of(await self._space.read(query, deadline, "stale"))
        return EtcdTxn.result_of(await self._space.read(query, deadline))

    async def _write(self, op: EtcdTxn, deadline: float) -> TreeResult:
        """Writes an op. A resent op gets its first result, which the shard may have stored only in part. In
        that case the op runs again, provided that it wrote nothing."""
        while True:
            result = op.result_of(await self._space.write(op, deadline))
            if result.boxed[0] is not None:
                return result
            if result.has_written:
                raise OutcomeUnknown("the request was applied, but its answer was lost with a leader")

    async def _answer(self, root: Tree, result: TreeResult, reading: Reading) -> Ran:
        [response] = result.boxed
        assert response is not None, "only a replayed result lacks its response"
        try:
            return Ran(result.revision, await self._complete(root, response, reading))
        except KvError as error:
            if result.has_written:
                raise OutcomeUnknown(f"the txn was applied, but its ranges were not read: {error}") from error
            raise

    async def _complete(self, request: Tree, response: Packed, reading: Reading) -> Response:
        if isinstance(request, Put):
            return PutResponse(*response)
        if isinstance(request, Range):
            return await self._ranges.complete(request, RangeResponse(*response), reading)
        if isinstance(request, Delete):
            return DeleteResponse(*response)
        ran = TxnResponse(*response)
        pairs = zip(request.success if ran.succeeded else request.failure, ran.responses, strict=True)
        if len(ran.responses) >= STEP_OPS:
            await reading.pause()
        return TxnResponse(ran.succeeded, [await self._complete(*pair, reading) for pair in pairs])


def _deletes_a_range(root: Tree) -> bool:
    return any(isinstance(each, Delete) and each.range_end for each in tree.walk(root))


def _is_small_put(root: Tree) -> bool:
    """Whether the request is a put that neither carries a large value nor copies a stored one."""
    return (
        isinstance(root, Put)
        and not (root.prev_kv or root.ignore_value)
        and len(root.value) <= SMALL_VALUE_BYTES
    )
