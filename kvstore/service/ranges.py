"""Operations on a range of keys over all shards: scan, count and delete."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from kvstore.errors import ConfirmRequired, KvError, OutcomeUnknown
from kvstore.runtime.promises import settled, spawn
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.scans import Count, Cursor, Freshness, KeyRange, Scan
from kvstore.store import commands
from kvstore.store.kv.ops import DeleteRangeResult
from kvstore.store.results import require_ok
from kvstore.types import ShardId

COUNT_SLICE_S: Final = 1.0
"""The time after which a count with `is_sliced` returns its partial result and a cursor to continue from."""
_DELETE_PASSES_MAX: Final = 100_000


class Counted(NamedTuple):
    total: int
    cursor: Cursor | None
    position: str


class RangeDeleted(NamedTuple):
    deleted: int
    replayed: bool


class Ranges:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def scan(self, context: Context, start: KeyRange | Cursor, freshness: Freshness, keys_only: bool) -> Scan:
        return Scan(self._backend, context, start, freshness, _authorize(context, start), keys_only=keys_only)

    async def count(
        self, context: Context, start: KeyRange | Cursor, freshness: Freshness, *, is_sliced: bool = False
    ) -> Counted:
        count = Count(self._backend, context, start, freshness, _authorize(context, start))
        if is_sliced:
            now = self._backend.runtime.now()
            cursor = await count.run_until(now + min(COUNT_SLICE_S, (context.deadline - now) / 2))
        else:
            cursor = await count.run_until()
        return Counted(count.total(), cursor, count.position())

    async def delete(
        self, context: Context, keys: KeyRange, confirm: int | Literal["*"] | None
    ) -> RangeDeleted:
        """Delete the range, except for reserved keys. `confirm` must be the number of keys, or "*" for
        any."""
        backend, identity, deadline = self._backend, context.identity, context.deadline
        ranges = backend.guard.writable_ranges(context.caller, keys.start, keys.end)
        if confirm != "*":
            total = 0
            for start, end in ranges:
                count = Count(backend, context, KeyRange(start, end), Freshness(), ())
                await count.run_until()
                total += count.total()
            if confirm != total:
                detail = f"this would delete {total} keys: repeat it with confirm={total} or confirm=*"
                raise ConfirmRequired(detail, count=total)
        ops = [commands.delete_range(start, end) for start, end in ranges]
        shards = backend.router.shards()
        parts = await settled([spawn(self._delete_in(shard, ops, identity, deadline)) for shard in shards])
        done = [part for part in parts if isinstance(part, RangeDeleted)]
        errors = [part for part in parts if isinstance(part, BaseException)]
        deleted = sum(part.deleted for part in done)
        if not errors:
            return RangeDeleted(deleted, all(part.replayed for part in done))
        for error in errors:
            if not isinstance(error, KvError):
                raise error
        if not done and not any(isinstance(error, OutcomeUnknown) for error in errors):
            raise errors[0]
        detail = f"{len(errors)} shards did not confirm; {deleted} keys are known to be deleted: {errors[0]}"
        raise OutcomeUnknown(detail, deleted=deleted)

    async def _delete_in(
        self,
        shard: ShardId,
        ops: list[commands.Op],
        identity: commands.RequestIdentity | None,
        deadline: float,
    ) -> RangeDeleted:
        """Delete the ranges in one shard. Each op deletes a limited number of keys, so `ops` are sent again
        until the ranges are empty, at most `_DELETE_PASSES_MAX` times."""
        deleted, replayed = 0, True
        for number in range(_DELETE_PASSES_MAX):
            if identity is not None:
                identity = msgspec.structs.replace(identity, indexes=number * len(ops))
            command = commands.encode(identity, ops)
            try:
                answer = await self._backend.router.write(shard, command, identity is not None, deadline)
            except KvError as error:
                if deleted and not isinstance(error, OutcomeUnknown):
                    raise OutcomeUnknown(
                        f"shard {shard} was done in part: {error}", deleted=deleted
                    ) from error
                raise
            replayed = replayed and answer.result.replayed
            results = [DeleteRangeResult(*require_ok(result)) for result in answer.result.results]
            deleted += sum(result.deleted for result in results)
            if not any(result.has_more for result in results):
                return RangeDeleted(deleted, replayed)
        raise OutcomeUnknown(f"shard {shard} holds more keys than one request deletes", deleted=deleted)


def _authorize(context: Context, start: KeyRange | Cursor) -> tuple[bytes, ...]:
    keys = start.keys if isinstance(start, Cursor) else start
    return context.caller.read_range(keys.start, keys.end)
