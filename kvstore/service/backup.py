"""The parts of a backup: a consistent cut, which is one revision per shard, and the keys at that cut."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from kvstore.access.grants import ADMIN
from kvstore.errors import Compacted, RevisionInFuture
from kvstore.node.backup.cut import cut
from kvstore.node.meta.cluster_map import IN_BACKUPS
from kvstore.node.replication.calls import Answer
from kvstore.reserved import ELECTIONS, LOCKS
from kvstore.runtime.promises import Promise, gather
from kvstore.service.admin import authorize_shard
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.guard import check_revision
from kvstore.store import commands
from kvstore.store.kv.queries import Row, ScanPage
from kvstore.store.restore.ops import PinHistory, PinResult
from kvstore.store.results import require_ok
from kvstore.types import META_SHARD, ShardId

PAGE_ITEMS: Final = 500
PAGE_BYTES: Final = 1 << 20
SLICE_ITEMS: Final = 125
"""Keys per read. A read blocks the node's event loop, for about a millisecond at this size."""
PIN_MS: Final = 120_000
"""How long a backup's revisions stay readable without a keepalive."""


class CutShard(msgspec.Struct, frozen=True):
    id: ShardId
    revision: int
    clock_ms: int


class Cut(msgspec.Struct, frozen=True):
    """The revision at which to back up each shard. At these revisions every transaction is visible in all of
    its shards or in none."""

    shards: list[CutShard]


class BackupPage(msgspec.Struct, frozen=True):
    """One page of a shard's keys. An item is `[key, value, content_type, lease, deadline_ms]`, or `[key,
    value]` in the meta shard."""

    items: list[tuple[Any, ...]]
    next: bytes | None
    """The `after` of the next page; None on the last page."""


class Backups:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._router = backend.router

    async def begin(self, context: Context) -> Cut:
        context.caller.use(ADMIN)
        deadline = context.deadline
        # Pin the history before the cut, so that compaction cannot remove the cut's revisions in between.
        await gather([self._pin(shard, None, deadline) for shard in self._router.shards()])
        points = await cut(self._router, self._backend.runtime, deadline)
        return Cut(
            [CutShard(shard, point.revision, point.clock_ms) for shard, point in sorted(points.items())]
        )

    async def keep_alive(self, context: Context, shard: ShardId, revision: int) -> None:
        """Keep a revision readable for another `PIN_MS`."""
        authorize_shard(self._backend, context, shard)
        check_revision(revision, "the revision")
        answer = await self._pin(shard, revision, context.deadline)
        readable = PinResult(*require_ok(answer.result.results[0]))
        if revision < readable.oldest:
            raise Compacted(f"revision {revision} is no longer kept: the oldest is {readable.oldest}")
        if revision > readable.newest:
            raise RevisionInFuture(f"revision {revision} is beyond the shard's, {readable.newest}")

    async def keys(self, context: Context, shard: ShardId, revision: int, after: bytes | None) -> BackupPage:
        """Return a shard's keys in order, without the keys that show the holders of locks and elections."""
        authorize_shard(self._backend, context, shard)
        check_revision(revision, "the revision")
        rows: list[Row] = []
        bytes_left, has_more = PAGE_BYTES, True
        while has_more and len(rows) < PAGE_ITEMS and bytes_left > 0:
            limit = min(SLICE_ITEMS, PAGE_ITEMS - len(rows))
            start = {} if after is None else {"after": after}
            page = await self._scan(context, shard, revision=revision, limit=limit, bytes=bytes_left, **start)
            read = [Row(*row) for row in page.rows]
            rows += read
            bytes_left -= sum(len(row.key) + len(row.value or b"") for row in read)
            has_more, after = page.has_more, page.last_key
        items = [
            (row.key, row.value, row.content_type, row.lease, row.deadline_ms)
            for row in rows
            if not row.key.startswith((LOCKS, ELECTIONS))
        ]
        return BackupPage(items, after if has_more else None)

    async def records(self, context: Context, after: bytes) -> BackupPage:
        """Return a page of the meta shard's current records that belong in a backup (`IN_BACKUPS`). Records
        about this cluster's nodes, placement and settings are left out."""
        authorize_shard(self._backend, context, META_SHARD)
        page = await self._scan(context, META_SHARD, after=after, limit=PAGE_ITEMS)
        rows = (Row(*row) for row in page.rows)
        items = [(row.key, row.value) for row in rows if row.key.startswith(IN_BACKUPS)]
        return BackupPage(items, page.last_key if page.has_more else None)

    def _pin(self, shard: ShardId, revision: int | None, deadline: float) -> Promise[Answer]:
        return self._router.write(
            shard, commands.encode(None, [PinHistory(revision, PIN_MS)]), True, deadline
        )

    async def _scan(self, context: Context, shard: ShardId, **options: object) -> ScanPage:
        answer = await self._router.read(
            shard, ("scan", b"", None, options), "linearizable", context.deadline
        )
        return ScanPage(*answer.value)
