"""Copies of documents: keys with a common prefix that every node judges by, like the policies of rate limits.

A node lists them once in each shard and is told each change from there on, by the feeds that watches share
(`watch/`). It begins when somebody first asks, for following all shards has its price. A copy never goes back
to an older document: revisions of one key only grow.

Parsing a large document takes long, so documents are parsed one after the other, large ones in a thread. The
version before stays in force until then.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from kvstore.errors import KvError, NotReady
from kvstore.node.replication.router import Router
from kvstore.node.scans import scan_all
from kvstore.node.watch import Interest, Watches
from kvstore.node.watch.events import Event
from kvstore.node.watch.watcher import Subscription
from kvstore.runtime.promises import Promise, sleep
from kvstore.runtime.protocols import Runtime
from kvstore.runtime.turns import Slices, Turns, detach
from kvstore.types import ShardId

log = logging.getLogger(__name__)

READ_S: Final = 5.0
RETRY_S: Final = 0.2
LOOK_S: Final = 0.02
"""How often somebody who waits for the copy looks whether it is whole."""
FRESH_FOR_S: Final = 1.0
"""So long the feeds are not asked again whether they still hear their shards."""
SMALL_BYTES: Final = 1024
"""A document up to this size is parsed on the loop."""

T = TypeVar("T")


class Document(NamedTuple):
    value: bytes
    revision: int
    parsed: Any = None
    """For `on_change`: what `parse` has made of it."""


def end_of(prefix: bytes) -> bytes:
    """The first key behind all that begin with `prefix`, which ends with a slash."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))


class Documents:
    """`on_change` is told the name, which follows the prefix, and the document or None once it is deleted.
    `parse` is called before that, and may run in a thread."""

    wants_prev = False

    def __init__(
        self,
        prefix: bytes,
        router: Router,
        watches: Watches,
        runtime: Runtime,
        on_change: Callable[[bytes, Document | None], None],
        parse: Callable[[bytes, Document], Any] | None = None,
    ) -> None:
        self.interest = Interest(None, prefix)
        self.not_live_count = 0
        self.held: dict[bytes, Document] = {}
        self.turns = Turns(runtime)
        """For all long work with these documents."""
        self._prefix = prefix
        self._router = router
        self._watches = watches
        self._runtime = runtime
        self._on_change = on_change
        self._parse = parse
        self._unparsed: dict[bytes, None] = {}
        """Names of the held documents that `on_change` has not been told yet, in order."""
        self._is_parsing = False
        self._writing: list[tuple[bytes, int]] = []
        """Name and size of the documents that this node is writing."""
        self._was_listed = False
        self._waiting: dict[Promise[None], None] = {}
        self._missing: set[ShardId] | None = None
        """Shards whose documents are not all in force yet; None: nobody has asked."""
        self._listing: set[ShardId] = set()
        """Those of them that are not listed yet."""
        self._deleted: dict[bytes, int] = {}
        """Revisions at which this node deleted documents itself, until their shard has told so."""
        self._fresh_until = 0.0

    # ---- for those who judge ---------------------------------------------------------------------

    @property
    def is_whole(self) -> bool:
        """Whether all documents are here, and hardly older than their shards."""
        if self._missing is None or self._missing:
            return False
        now = self._runtime.now()
        if now < self._fresh_until:
            return True
        feeds = self._watches.feeds
        if all(feeds[shard].is_fresh for shard in self._router.shards()):
            self._fresh_until = now + FRESH_FOR_S
            return True
        return False

    async def whole(self, deadline: float) -> None:
        """Wait until the copy is whole. Raises: NotReady."""
        await self._wait_for_copy(lambda: self.is_whole, deadline)

    async def _wait_for_copy(self, is_enough: Callable[[], bool], deadline: float) -> None:
        self._begin()
        if not await self._wait(is_enough, deadline):
            raise NotReady("this node does not have all documents yet: ask again", retry_after=1)

    async def _wait(self, is_done: Callable[[], bool], deadline: float) -> bool:
        while not is_done():
            left_s = deadline - self._runtime.now()
            if left_s <= 0:
                return False
            woken = sleep(self._runtime, min(LOOK_S, left_s))
            self._waiting[woken] = None
            await woken
            self._waiting.pop(woken, None)
        return True

    def _wake(self) -> None:
        """Let those who wait look now, instead of at their next time."""
        for woken in list(self._waiting):
            woken.resolve(None)

    # ---- for those who write ---------------------------------------------------------------------

    async def listed(self, deadline: float, or_has: bytes | None = None) -> None:
        """Wait until all shards were listed once, or the copy has a certain document. Unlike `whole`, this
        does not wait for a shard that has failed since then. Raises: NotReady."""
        await self._wait_for_copy(lambda: self._was_listed or or_has in self.held, deadline)

    def sizes(self) -> dict[bytes, int]:
        """The bytes of each document, including those that are being written."""
        return {name: len(each.value) for name, each in self.held.items()} | dict(self._writing)

    @contextmanager
    def writing(self, name: bytes, size: int) -> Iterator[None]:
        """Reserve room for a document, so that writes at the same time cannot all take the last of it."""
        self._writing.append((name, size))
        try:
            yield
        finally:
            self._writing.remove((name, size))

    async def in_force(self, name: bytes, deadline: float) -> None:
        """Wait until a document that was `put` has been parsed, or until the deadline."""
        await self._wait(lambda: name not in self._unparsed, deadline)

    def put(self, name: bytes, document: Document) -> None:
        """This node has written a document: it need not wait for the shard to tell it."""
        self._set(name, document)

    def delete(self, name: bytes, revision: int) -> None:
        """This node has deleted a document, at `revision`."""
        held = self.held.get(name)
        if held is not None and held.revision <= revision:
            self._deleted[name] = revision
            self._remove(name)

    # ---- following -------------------------------------------------------------------------------

    def _begin(self) -> None:
        if self._missing is None:
            self._missing = set(self._router.shards())
            self._listing |= self._missing
            for shard in self._router.shards():
                detach(self._list_and_follow(shard))

    async def _list_and_follow(self, shard: ShardId) -> None:
        while True:
            try:
                found, revision = await self.read_all(shard, lambda: self._runtime.now() + READ_S)
                break
            except KvError as error:
                log.info("documents below %s in shard %d: %s", self._prefix.decode(), shard, error)
                await sleep(self._runtime, RETRY_S)
        for name in [name for name in self.held if name not in found and self._shard_of(name) == shard]:
            if self.held[name].revision <= revision:
                self._remove(name)
        for name, document in found.items():
            self._set(name, document)
        self._watches.follow(self, shard, revision)
        self._listing.discard(shard)
        self._was_listed = self._was_listed or not self._listing
        await self._wait(lambda: self._unparsed.keys().isdisjoint(found), math.inf)
        assert self._missing is not None, "somebody has asked"
        if shard not in self._listing:
            self._missing.discard(shard)
        if not self._missing:
            self._wake()

    async def read_all(
        self, shard: ShardId, deadline: Callable[[], float]
    ) -> tuple[dict[bytes, Document], int]:
        """All documents that a shard has now, and its revision. Raises: KvError."""
        start = len(self._prefix)

        async def on_page(rows: list[Any]) -> None:
            for row in rows:
                # Many lists at once then take no more memory than one.
                held = self.held.get(row[0][start:])
                if held is not None and held.revision == row[2]:
                    row[1] = held.value
            if rows:
                await self.turns.next()

        await self.turns.next()
        end = end_of(self._prefix)
        rows, revision = await scan_all(self._router, shard, self._prefix, end, deadline, on_page)
        return {row[0][start:]: Document(row[1], row[2]) for row in rows}, revision

    def take(self, event: Event) -> None:
        name = event.key[len(self._prefix) :]
        if event.item is not None:
            self._set(name, Document(event.item.value or b"", event.revision))
            return
        held = self.held.get(name)
        if held is not None and held.revision <= event.revision:
            self._remove(name)
        if self._deleted.get(name, event.revision + 1) <= event.revision:
            del self._deleted[name]

    def compacted(self, part: Subscription, oldest: int) -> None:
        """This node was cut off for longer than the log goes back."""
        assert self._missing is not None, "somebody has asked"
        self._watches.unfollow(part)
        shard = part.feed.shard
        self._missing.add(shard)
        self._listing.add(shard)
        detach(self._list_and_follow(shard))

    # ---- the copy --------------------------------------------------------------------------------

    def _set(self, name: bytes, document: Document) -> None:
        held = self.held.get(name)
        known = self._deleted.get(name, 0) if held is None else held.revision
        if document.revision <= known:
            return
        self.held[name] = document
        if self._parse is None:
            self._on_change(name, document)
            return
        self._unparsed[name] = None
        if not self._is_parsing:
            self._is_parsing = True
            detach(self._parse_all(self._parse))

    async def _parse_all(self, parse: Callable[[bytes, Document], Any]) -> None:
        await self.turns.next()
        slices = Slices(self.turns)
        while self._unparsed:
            name = next(iter(self._unparsed))
            document = self.held[name]
            parsed = await self.parsing(partial(parse, name, document), len(document.value), slices)
            # It may have been replaced or deleted meanwhile.
            if self.held.get(name) is document:
                del self._unparsed[name]
                self._on_change(name, document._replace(parsed=parsed))
            elif name in self._unparsed:
                self._unparsed[name] = self._unparsed.pop(name)
        self._is_parsing = False
        self._wake()

    async def parsing(self, parse: Callable[[], T], size: int, slices: Slices) -> T:
        """Run `parse` for a document of `size` bytes without holding up the loop."""
        if size > SMALL_BYTES:
            return await slices.in_thread(parse, "documents")
        await slices.pause()
        return parse()

    def _remove(self, name: bytes) -> None:
        del self.held[name]
        self._unparsed.pop(name, None)
        self._on_change(name, None)

    def _shard_of(self, name: bytes) -> ShardId:
        return self._router.shard_of(self._prefix + name)
