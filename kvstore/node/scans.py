"""Reads all keys of a range in one shard, page by page."""

from collections.abc import Callable
from typing import Any, Final

from kvstore.node.replication.routing.router import Router
from kvstore.store.kv.queries import Row, Scan, ScanOptions
from kvstore.types import ShardId

PAGE_BYTES: Final = 256 << 10
"""Pages are small because reading one blocks the event loop, and because a page must fit into one frame
between nodes even if its last value is large."""
PAGE_KEYS: Final = 1000


async def scan_all(
    router: Router,
    shard: ShardId,
    start: bytes,
    end: bytes | None,
    deadline: Callable[[], float],
    on_page: Callable[[list[Row]], Any] | None = None,
) -> tuple[list[Row], int]:
    """Returns the rows as of one revision, and that revision. `deadline` is called for each page.
    `on_page` is awaited with the rows of each page and may modify them.

    Raises: KvError; ShardSealed if the shard is split before the last page."""
    rows: list[Row] = []
    options: ScanOptions = {"bytes": PAGE_BYTES, "limit": PAGE_KEYS}
    while True:
        page = (await router.read(shard, Scan(start, end, options), "linearizable", deadline())).value
        if on_page is not None:
            await on_page(page.rows)
        rows += page.rows
        if not page.has_more:
            return rows, page.revision
        options = options | {"revision": page.revision, "after": page.last_key}
