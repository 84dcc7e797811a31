"""This node's in-memory copy of all documents of one kind: the JSON values that configure an extension.

The node lists the documents of each shard once, and then follows the shard's stream of changes, its *feed*
(`node/watch`). Following every shard is costly, so the copy is started only by the first request that needs
it. The copy never goes back to an older revision of a document.

*Loading* parses a stored document into the form that the extension uses. That can be slow, so documents are
loaded one at a time, and large ones in a thread. The previous version stays active until the new one is
loaded.
"""

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.protocols import Runtime
from kvstore.base.runtime.turns import Slices, Turns, detach, run_job
from kvstore.errors import InvalidArgument, KvError, NotReady, ShardSealed
from kvstore.node.replication.routing.parts import ask_shards
from kvstore.node.replication.routing.router import Router
from kvstore.node.scans import scan_all
from kvstore.node.watch import Interest, Watches
from kvstore.node.watch.events import Event
from kvstore.node.watch.watcher import Subscription
from kvstore.reserved import prefix_end
from kvstore.service.documents.kind import DocumentKind
from kvstore.service.guard import is_document_name
from kvstore.store.kv.queries import Row
from kvstore.types import ShardId

log = logging.getLogger("kvstore.service.document_copy")

READ_S: Final = 5.0
RETRY_S: Final = 0.2
POLL_S: Final = 0.02
FRESH_FOR_S: Final = 1.0
"""The time for which the feeds are not checked again after all were found up to date."""
SMALL_BYTES: Final = 1024
"""A document up to this size is parsed on the event loop, and a larger one in a thread."""


class Document(NamedTuple):
    value: bytes
    revision: int


class DocumentCopy[T]:
    """Implements `node.watch.watcher.Listener`. A document's name is its key without the prefix."""

    wants_prev = False

    def __init__(self, kind: DocumentKind[T], router: Router, watches: Watches, runtime: Runtime) -> None:
        self.kind = kind
        self.stored: dict[bytes, Document] = {}
        self.active: dict[str, T] = {}
        """The documents that have been loaded. Rely on them only if `is_complete`."""
        self.on_change: list[Callable[[str], None]] = []
        """Called with the name of a document after its entry in `active` was set or removed."""
        self.turns = Turns(runtime)
        """Makes long-running work on these documents take turns, so that it does not block the event loop."""
        self.interest = Interest(None, kind.prefix)
        self.not_live_count = 0
        self._router = router
        self._watches = watches
        self._runtime = runtime
        self._unloaded: dict[bytes, None] = {}
        """The names of the stored documents that wait to be loaded, in order."""
        self._is_loading = False
        self._is_started = False
        self._was_listed = False
        self._incomplete: set[ShardId] = set()
        """The shards whose documents are not all listed and loaded yet."""
        self._unlisted: set[ShardId] = set()
        self._deleted: dict[bytes, int] = {}
        """The revision of each delete made through this node, kept until the feed reports that delete. It
        stops an older put, arriving late, from bringing the document back."""
        self._fresh_until = 0.0
        self._sleepers: dict[Promise[None], None] = {}

    # ---- waiting ---------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        """Whether the documents of all shards are loaded, and all feeds have recently been up to date."""
        if self._incomplete or not self._is_started:
            return False
        now, feeds = self._runtime.now(), self._watches.feeds
        if now >= self._fresh_until and all(feed.is_fresh for feed in feeds.values()):
            self._fresh_until = now + FRESH_FOR_S
        return now < self._fresh_until

    @property
    def lacks_only_leaders(self) -> bool:
        """Whether all documents are loaded, and only shards without a leader may have newer ones. False on a
        node that hears no leader at all, because it may be cut off."""
        router, feeds = self._router, self._watches.feeds
        if self._incomplete or not self._is_started or not any(map(router.hears_leader, router.shards())):
            return False
        return all(feed.is_fresh or not router.hears_leader(shard) for shard, feed in feeds.items())

    async def until_complete(self, deadline: float) -> None:
        """Start the copy if necessary, and wait until `is_complete`. Raises: NotReady, at the deadline."""
        await self._start_and_wait(lambda: self.is_complete, deadline)

    async def until_listed(self, deadline: float, or_has: bytes | None = None) -> None:
        """Wait until every shard was listed once, or the document `or_has` is stored. Unlike
        `until_complete`, this does not wait for a shard that has failed since. Raises: NotReady."""
        await self._start_and_wait(lambda: self._was_listed or or_has in self.stored, deadline)

    async def until_loaded(self, name: bytes, deadline: float) -> None:
        """Wait until the document `name` is loaded. At the deadline this returns without an error."""
        await self._wait(lambda: name not in self._unloaded, deadline)

    async def _start_and_wait(self, is_done: Callable[[], bool], deadline: float) -> None:
        if not self._is_started:
            self._is_started = True
            self._start_listing(self._router.shard_map.shards)
        if not await self._wait(is_done, deadline):
            raise NotReady("this node does not have all documents yet: try again", retry_after=1)

    async def _wait(self, is_done: Callable[[], bool], deadline: float) -> bool:
        while not is_done():
            left_s = deadline - self._runtime.now()
            if left_s <= 0:
                return False
            woken = sleep(self._runtime, min(POLL_S, left_s))
            self._sleepers[woken] = None
            await woken
            self._sleepers.pop(woken, None)
        return True

    def _wake(self) -> None:
        for woken in list(self._sleepers):
            woken.resolve(None)

    # ---- following the shards --------------------------------------------------------------------

    def _start_listing(self, shards: Sequence[ShardId]) -> None:
        self._incomplete.update(shards)
        self._unlisted.update(shards)
        for shard in shards:
            detach(self._list_and_follow(shard))

    async def _list_and_follow(self, shard: ShardId) -> None:
        prefix = self.kind.prefix
        while True:
            try:
                found, revision = await self._read_shard(shard, lambda: self._runtime.now() + READ_S)
                break
            except ShardSealed:
                self._incomplete.discard(shard)
                self._unlisted.discard(shard)
                self._start_listing(self._router.shard_map.descendants_of(shard))
                return
            except KvError as error:
                log.info("documents below %s in shard %d: %s", prefix.decode(), shard, error)
                await sleep(self._runtime, RETRY_S)
        # The shard may have been split since it answered.
        living = self._router.shard_map.descendants_of(shard)
        for name in [name for name in self.stored if name not in found]:
            if self._router.shard_of(prefix + name) in living:
                self._remove(name, revision)
        for name, document in found.items():
            self.put(name, document)
        self._watches.follow(self, shard, revision)
        self._unlisted.discard(shard)
        self._was_listed = self._was_listed or not self._unlisted
        await self._wait(lambda: self._unloaded.keys().isdisjoint(found), math.inf)
        if shard not in self._unlisted:
            self._incomplete.discard(shard)
        if not self._incomplete:
            self._wake()

    async def read_all(self, deadline: float) -> dict[bytes, Document]:
        """Read the documents of all shards. Raises: KvError."""
        router = self._router
        listed = await ask_shards(
            router, router.shard_map.shards, lambda shard, _: self._read_shard(shard, lambda: deadline)
        )
        return {name: document for found, _ in listed.values() for name, document in found.items()}

    async def _read_shard(
        self, shard: ShardId, deadline: Callable[[], float]
    ) -> tuple[dict[bytes, Document], int]:
        """Read all documents of a shard as of one revision, and return that revision too. Raises: KvError."""
        prefix, found = self.kind.prefix, {}

        async def on_page(rows: list[Row]) -> None:
            for row in rows:
                if not is_document_name(name := row.key.removeprefix(prefix)):
                    continue
                # Reuse the object in `stored`, so that concurrent listings do not each hold the values.
                known = self.stored.get(name)
                is_known = known is not None and known.revision == row.revision
                found[name] = self.stored[name] if is_known else Document(row.value or b"", row.revision)
            if rows:
                rows.clear()
                await self.turns.next()

        await self.turns.next()
        _, revision = await scan_all(self._router, shard, prefix, prefix_end(prefix), deadline, on_page)
        return found, revision

    def on_due(self, subscription: Subscription) -> None:
        for event in subscription.feed.take(subscription):
            self.take(event)

    def take(self, event: Event) -> None:
        if not is_document_name(name := event.key.removeprefix(self.kind.prefix)):
            return
        if event.item is not None:
            self.put(name, Document(event.item.value or b"", event.revision))
            return
        self._remove(name, event.revision)
        if self._deleted.get(name, math.inf) <= event.revision:
            del self._deleted[name]

    def compacted(self, subscription: Subscription, oldest: int) -> None:
        """List a shard's documents again, because the changes that this node missed have been compacted."""
        self._watches.unfollow(subscription)
        self._start_listing([subscription.feed.shard])

    # ---- changing the copy -----------------------------------------------------------------------

    def put(self, name: bytes, document: Document) -> None:
        """Store a version of a document, unless the copy already knows this revision or a later one."""
        known = self.stored.get(name)
        if document.revision <= (self._deleted.get(name, 0) if known is None else known.revision):
            return
        self.stored[name] = document
        if self.kind.loads_at_once:
            self._activate(name, self._load(name, document))
            return
        self._unloaded[name] = None
        if not self._is_loading:
            self._is_loading = True
            run_job(self._runtime, self._load_all)

    def delete(self, name: bytes, revision: int) -> None:
        """Apply this node's own delete without waiting for the feed."""
        if self._remove(name, revision):
            self._deleted[name] = revision

    def _remove(self, name: bytes, revision: int) -> bool:
        if name not in self.stored or self.stored[name].revision > revision:
            return False
        del self.stored[name]
        self._unloaded.pop(name, None)
        self._activate(name, None)
        return True

    async def _load_all(self) -> None:
        await self.turns.next()
        slices = Slices(self.turns)
        while self._unloaded:
            name = next(iter(self._unloaded))
            document = self.stored[name]
            loaded = await run_parser(partial(self._load, name, document), len(document.value), slices)
            if self.stored.get(name) is document:
                del self._unloaded[name]
                self._activate(name, loaded)
            elif name in self._unloaded:
                # The document was replaced meanwhile. Its new version goes to the end of the queue.
                self._unloaded[name] = self._unloaded.pop(name)
        self._is_loading = False
        self._wake()

    def _load(self, name: bytes, document: Document) -> T | None:
        """Parse a stored document. Return None if it is unreadable: it may come from a later release, or be a
        user's key from before the prefix was reserved."""
        kind, text = self.kind, name.decode("utf-8", "replace")
        try:
            return kind.load(text, msgspec.json.decode(document.value), document.revision)
        except (InvalidArgument, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            effect = "stays as it was" if kind.keeps_last_readable else "is not in force"
            log.error("the %s %s %s here: %s", kind.singular, text, effect, error)
            return None

    def _activate(self, name: bytes, loaded: T | None) -> None:
        text = name.decode("utf-8", "replace")
        if loaded is not None:
            self.active[text] = loaded
        elif name in self.stored and self.kind.keeps_last_readable:
            return
        else:
            self.active.pop(text, None)
        for notify in self.on_change:
            notify(text)


async def run_parser[R](parse: Callable[[], R], size: int, slices: Slices) -> R:
    """Run `parse` for a document of `size` bytes without blocking the event loop for long."""
    if size > SMALL_BYTES:
        return await slices.in_thread(parse, "documents")
    await slices.pause()
    return parse()
