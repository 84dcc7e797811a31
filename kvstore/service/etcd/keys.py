"""Range, Put, DeleteRange, Txn and Compact."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvstore.access.caller import UNRESTRICTED, Caller
from kvstore.errors import KvError, OutcomeUnknown, RevisionInFuture
from kvstore.service.answer_budget import AnswerBytes
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.etcd import checks
from kvstore.service.etcd.ranges import Found, Ranges
from kvstore.service.etcd.space import Space
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdCompact, EtcdLargeShrink, EtcdLargeTxn, EtcdShrink, EtcdTxn, TreeResult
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
from kvstore.store.results import RevisionResult, require_ok

SMALL_VALUE_BYTES: Final = 4096

Response = Found | PutResponse | DeleteResponse | TxnResponse


class Ran(NamedTuple):
    revision: int
    """The revision of the key space after the request."""
    response: Any
    """A `Response`, by the kind of the request. The responses in that of a Txn are such too."""


class Keys:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._backend = backend
        self._guard = backend.guard
        self._space = space
        self._ranges = Ranges(backend, space)
        self._txn_ops_max = backend.config.etcd.txn_ops_max

    async def run(self, context: Context, root: Tree, *, is_serializable: bool = False) -> Ran:
        """Runs a tree of structs. With `is_serializable`, any replica may answer one that only reads."""
        checks.check(root, self._txn_ops_max)
        kinds = set()
        for request in tree.walk(root) if isinstance(root, Txn) else (root,):
            kinds.add(type(request))
            if isinstance(request, Put):
                self._guard.check_key(request.key)
            if context.caller is not UNRESTRICTED:
                self._authorize(context.caller, request)
        space, deadline = self._space, context.deadline
        if not space.is_open:
            await space.open(deadline)
        if context.caller is not UNRESTRICTED and Put in kinds:
            await self._authorize_attachments(context, root)
        if isinstance(root, Put) and _is_small(root):
            result = TreeResult(*require_ok(await space.write_with_others(EtcdTxn(root), deadline)))
            return Ran(result.revision, PutResponse(result.revision, None))
        if Put in kinds or Delete in kinds:
            result = await self._write(self._op_of(root, has_put=Put in kinds), deadline)
        else:
            result = await self._read(("etcd", tree.packed(root)), deadline, is_serializable)
        [response] = result.boxed
        assert response is not None, "only a replayed result lacks its response"
        held = AnswerBytes(self._backend.answers)
        try:
            return Ran(result.revision, await self._complete(root, response, held, deadline))
        except KvError as error:
            if result.has_written:
                raise OutcomeUnknown(f"the txn was applied, but its ranges were not read: {error}") from error
            raise
        finally:
            held.hold(0)

    async def compact(self, context: Context, revision: int) -> int:
        """Returns the newest revision. The caller must be allowed to write all keys, whose history goes."""
        self._guard.write_etcd(context.caller, b"\x00", TO_THE_END)
        await self._space.open(context.deadline)
        result = await self._space.write(EtcdCompact(revision), context.deadline)
        return RevisionResult(*require_ok(result)).revision

    def _op_of(self, root: Tree, *, has_put: bool) -> EtcdTxn:
        if self._backend.view.feature_level() >= EtcdLargeTxn.SPEC.level:
            return EtcdLargeTxn(root) if has_put else EtcdLargeShrink(root)
        return EtcdTxn(root) if has_put else EtcdShrink(root)

    def _authorize(self, caller: Caller, request: Tree) -> None:
        if isinstance(request, Txn):
            for compare in request.compares:
                self._guard.read_etcd(caller, compare.key, compare.range_end)
            return
        range_end = b"" if isinstance(request, Put) else request.range_end
        if not isinstance(request, Range):
            self._guard.write_etcd(caller, request.key, range_end)
        if isinstance(request, Range) or request.prev_kv:
            self._guard.read_etcd(caller, request.key, range_end)

    async def _authorize_attachments(self, context: Context, root: Tree) -> None:
        puts = (each for each in tree.walk(root) if isinstance(each, Put) and each.lease)
        if attachments := [(PREFIX + put.key, lease_id(put.lease)) for put in puts]:
            await self._backend.lease_grants.authorize_attachments(context, attachments)

    async def _read(self, query: tuple[str, Packed], deadline: float, is_serializable: bool) -> TreeResult:
        """Go's STM learns a revision at one node and reads it at another, whose replica may be behind. It
        fails if that is called a future revision."""
        if is_serializable:
            with suppress(RevisionInFuture):
                return TreeResult(*require_ok(await self._space.read(query, deadline, "stale")))
        return TreeResult(*require_ok(await self._space.read(query, deadline)))

    async def _write(self, op: EtcdTxn, deadline: float) -> TreeResult:
        """An op that is sent again gets its first result, of which the shard may have kept only a part. If
        it has written nothing, it can run anew."""
        while True:
            result = TreeResult(*require_ok(await self._space.write(op, deadline)))
            if result.boxed[0] is not None:
                return result
            if result.has_written:
                raise OutcomeUnknown("the request was applied, but its answer was lost with a leader")

    async def _complete(
        self, request: Tree, response: Packed, held: AnswerBytes, deadline: float
    ) -> Response:
        if isinstance(request, Put):
            return PutResponse(*response)
        if isinstance(request, Range):
            return await self._ranges.complete(request, RangeResponse(*response), held, deadline)
        if isinstance(request, Delete):
            return DeleteResponse(*response)
        ran = TxnResponse(*response)
        pairs = zip(request.success if ran.succeeded else request.failure, ran.responses, strict=True)
        return TxnResponse(ran.succeeded, [await self._complete(*pair, held, deadline) for pair in pairs])


def _is_small(put: Put) -> bool:
    """Whether the put neither brings a large value nor copies a stored one."""
    return not (put.prev_kv or put.ignore_value) and len(put.value) <= SMALL_VALUE_BYTES
