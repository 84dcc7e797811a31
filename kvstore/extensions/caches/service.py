"""Caches served by the nodes: entries in the memory of the shard's leader, without log.

Entries belong to one term of their shard's leader, and are gone with it. The leader answers only while its
lease runs, or once a quorum has confirmed it (`Shortcut`). So a get shows the last put that was
acknowledged, or nothing. A late copy of an earlier put changes nothing (`kvstore.cache.dedup`).

Each cache has one pool on a node, for all shards that the node leads.
"""

from __future__ import annotations

import logging
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.cache.dedup import PutStatus, RecentPuts
from kvstore.cache.entries import Entries
from kvstore.errors import InvalidArgument, KvError, NotFound
from kvstore.node.replication.calls import Call, Done, Shortcut
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.router import Router
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.node.watch import Watches
from kvstore.runtime.promises import Promise, sleep, spawn
from kvstore.runtime.protocols import Runtime
from kvstore.service.documents import Document, Documents
from kvstore.store.answer_size import SHARD_ANSWER_BYTES_MAX
from kvstore.store.results import OK, PRECONDITION_FAILED, READS_TOO_LARGE, SESSION_UNKNOWN
from kvstore.types import ShardId, node_of
from kvstore.wire import peer
from kvstore.wire.cache_bodies import Definition, parse_definition
from kvstore.wire.cache_messages import CacheCounts, CachedDelete, CachedGet, CachedPut, CacheRequest

log = logging.getLogger(__name__)

PREFIX: Final = b"_caches/"
ENTRY_BYTES: Final = 900
"""Upper bound of the memory that an entry takes beside its key and value. A test measures it."""
REMEMBERED_PUTS: Final = 65_536
"""For all shards together, so that late copies are known for what they are."""
SWEEP_S: Final = 1.0
SWEPT_AT_ONCE: Final = 1000
"""Entries looked at before others get their turn."""
NEWS_S: Final = 1.0
"""How long a request waits for a document that its sender knows already."""
LOOK_S: Final = 0.01

Result = list[Any]
"""`[OK, value, content type]` of a get that hits, None of a miss; `[OK, whether it is kept]` of a put;
`[OK, whether it was there]` of a delete; `[PRECONDITION_FAILED]` of a put that wanted no entry to be there;
`[SESSION_UNKNOWN]`: nothing was changed, it may be too old; `[READS_TOO_LARGE]` of a get for which the answer
has no room.
`[node, *Counts]` if it was asked for them."""


class Counts(NamedTuple):
    """Of a cache on one node."""

    entries: int
    bytes: int
    hits: int
    misses: int
    evictions: int


class Pool(NamedTuple):
    """What a node keeps of one cache."""

    definition: Definition
    revision: int
    entries: Entries

    def counts(self) -> Counts:
        kept = self.entries
        return Counts(len(kept), kept.weight, kept.hits, kept.misses, kept.evictions)


class Caches:
    def __init__(self, router: Router, watches: Watches, runtime: Runtime, bytes_max: int) -> None:
        self.documents = Documents(PREFIX, router, watches, runtime, self._changed)
        self.pools: dict[str, Pool] = {}
        self.bytes_max = bytes_max
        self._router = router
        self._runtime = runtime
        self._puts_max = REMEMBERED_PUTS // len(router.shards()) + 1
        self._terms: dict[ShardId, RecentPuts] = {}
        """Of the shards led here, those with entries."""
        self._over: set[bytes] = set()
        """How the keys of entries begin whose term is over."""
        self._is_sweeping = False
        self._shortcut = Shortcut(self._carry_out, peer.ForwardCached, results_of=lambda value: value[2])
        router.on_unlogged(peer.ForwardCached, self._forwarded)

    # ---- documents -------------------------------------------------------------------------------

    def _changed(self, name: bytes, document: Document | None) -> None:
        """A cache begins empty whenever its document is written."""
        text = name.decode("utf-8", "replace")
        self.pools.pop(text, None)
        if document is None:
            return
        try:
            definition = parse_definition(msgspec.json.decode(document.value))
        except (InvalidArgument, msgspec.DecodeError) as error:
            # Of a later release, or written before the prefix was reserved.
            log.error("the cache %s is not served here: %s", text, error)
            return
        room = self.room()
        if definition.capacity > room:
            # The setting was lowered, or two caches were made at the same moment.
            log.error("the cache %s gets only %d bytes here: limits.cache_bytes_max is reached", text, room)
        entries = Entries(max(1, min(definition.capacity, room)), definition.policy, self._runtime.now)
        self.pools[text] = Pool(definition, document.revision, entries)

    async def look_up(self, name: str, deadline: float) -> Pool | None:
        """A cache that was made a moment ago, by another node, is not known here yet."""
        key = PREFIX + name.encode("utf-8", "surrogateescape")
        answer = await self._router.read(self._router.shard_of(key), ("get", key), "linearizable", deadline)
        if answer.value is not None:
            value, revision = answer.value[:2]
            self.documents.put(key[len(PREFIX) :], Document(value, revision))
        return self.pools.get(name)

    def room(self, beside: str = "") -> int:
        """Bytes that no cache but `beside` has."""
        taken = sum(pool.entries.capacity for name, pool in self.pools.items() if name != beside)
        return self.bytes_max - taken

    def show(self, metrics: NodeMetrics) -> None:
        """Export how each cache does here."""
        families = (
            metrics.cache_entries,
            metrics.cache_bytes,
            metrics.cache_hits,
            metrics.cache_misses,
            metrics.cache_evictions,
        )
        for family in families:
            family.cells.clear()
        for name, pool in self.pools.items():
            for family, count in zip(families, pool.counts(), strict=True):
                family.of(name).value = count

    # ---- asking ----------------------------------------------------------------------------------

    def ask(self, shard: ShardId, request: CacheRequest, deadline: float, done: Done) -> None:
        """Have the shard's leader carry it out. The value of the answer is `[date, is_repeated, results]`."""
        self._router.dispatch(self._call(shard, request, deadline, done, is_forwarded=False))

    def _call(
        self, shard: ShardId, request: CacheRequest, deadline: float, done: Done, *, is_forwarded: bool
    ) -> Call:
        return Call(
            shard,
            request,
            deadline,
            done,
            consistency=None if request.changes else "linearizable",
            identified=request.is_repeatable,
            is_forwarded=is_forwarded,
            shortcut=self._shortcut,
        )

    def _forwarded(self, message: peer.ForwardCached, deadline: float, done: Done) -> None:
        request = message.request

        def dispatch() -> None:
            self._router.dispatch(self._call(message.shard, request, deadline, done, is_forwarded=True))

        if self._knows(request) or self._router.led_term(message.shard) is None:
            dispatch()
            return

        async def wait() -> None:
            until = min(deadline, self._runtime.now() + NEWS_S)
            await self.documents.whole(until)
            # The sender may have heard of the cache, or of a change, before this node.
            while not self._knows(request) and self._runtime.now() < until:
                await sleep(self._runtime, LOOK_S)
            dispatch()

        def ended(outcome: Promise[None]) -> None:
            if isinstance(outcome.error, KvError):
                done(None, outcome.error)
            elif outcome.error is not None:
                raise outcome.error

        spawn(wait()).on_done(ended)

    def _knows(self, request: CacheRequest) -> bool:
        pool = self.pools.get(request.cache)
        return pool is not None and pool.revision >= request.revision

    # ---- at the leader ---------------------------------------------------------------------------

    def _carry_out(self, replica: Replica, request: CacheRequest, clock_ms: int) -> list[Any]:
        pool = self.pools.get(request.cache)
        if pool is None:
            raise NotFound(f"there is no cache {request.cache!r:.80}")
        term, whose = self._term_of(replica), request.identity
        found = PutStatus.NEW if whose is None else term.record(whose.session, whose.sequence, whose.since)
        start = start_of(replica.shard, term.term)
        results: list[Result | None] = []
        byte_count = 0
        for op in request.ops:
            if isinstance(op, CacheCounts):
                results.append([node_of(replica.me), *pool.counts()])
            elif type(op) is CachedGet:
                held = pool.entries.peek(start + op.key)
                is_first, byte_count = not byte_count, byte_count + (len(held[0]) if held else 0)
                fits = is_first or byte_count <= SHARD_ANSWER_BYTES_MAX
                results.append(_carry_out(pool, start, op, found) if fits else [READS_TOO_LARGE])
            else:
                results.append(_carry_out(pool, start, op, found))
        return [term.epoch, found is PutStatus.REPEATED, results]

    def _term_of(self, replica: Replica) -> RecentPuts:
        assert replica.led_term is not None, "only a leader has entries"
        term = self._terms.get(replica.shard)
        if term is None or term.term != replica.led_term:
            if term is not None:
                self._over.add(start_of(replica.shard, term.term))
            term = self._terms[replica.shard] = RecentPuts(replica.led_term, self._puts_max)
            if not self._is_sweeping:
                self._is_sweeping = True
                spawn(self._sweep()).on_done(_raise_failure)
        return term

    async def _sweep(self) -> None:
        """Make room of what nobody can reach any more."""
        while self._terms or self._over:
            await sleep(self._runtime, SWEEP_S)
            for shard, term in list(self._terms.items()):
                if self._router.led_term(shard) != term.term:
                    del self._terms[shard]
                    self._over.add(start_of(shard, term.term))
            over, self._over = self._over, set()
            if over:
                for pool in list(self.pools.values()):
                    await self._remove(pool.entries, over)
        self._is_sweeping = False

    async def _remove(self, entries: Entries, over: set[bytes]) -> None:
        for number, key in enumerate(entries.keys()):
            if key[:START_BYTES] in over:
                entries.delete(key)
            if number % SWEPT_AT_ONCE == SWEPT_AT_ONCE - 1:
                await sleep(self._runtime, LOOK_S)


START_BYTES: Final = 12


def start_of(shard: ShardId, term: int) -> bytes:
    """How the keys of entries begin, so that no other term finds them."""
    return shard.to_bytes(4, "big") + term.to_bytes(8, "big")


def weight_of(key: bytes, value: bytes) -> int:
    return len(key) + len(value) + ENTRY_BYTES


def _carry_out(
    pool: Pool, start: bytes, op: CachedGet | CachedPut | CachedDelete, found: PutStatus
) -> Result | None:
    entries, key = pool.entries, start + op.key
    if type(op) is CachedGet:
        held = entries.get(key)
        return None if held is None else [OK, *held]
    if found is PutStatus.TOO_OLD:
        return [SESSION_UNKNOWN]
    if type(op) is not CachedPut:
        return [OK, entries.delete(key)]
    if found is PutStatus.REPEATED:
        return [OK, entries.peek(key) == (op.value, op.content_type)]
    if op.if_absent and entries.peek(key) is not None:
        return [PRECONDITION_FAILED]
    ttl_ms = op.ttl_ms or pool.definition.ttl_ms
    weight = weight_of(op.key, op.value)
    entries.put(key, (op.value, op.content_type), weight, None if ttl_ms is None else ttl_ms / 1000)
    return [OK, weight <= entries.capacity]


def _raise_failure(outcome: Promise[None]) -> None:
    if outcome.error is not None:
        raise outcome.error
