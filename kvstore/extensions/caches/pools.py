"""The entries of the caches, which each shard's leader keeps in memory and serves without the log.

Entries belong to one term of their shard's leader, and are lost when that term ends or the shard splits. The
leader answers only under its lease with all committed entries applied, or after a quorum has confirmed its
leadership (`Handler`). So a get returns the last acknowledged put or nothing. A late duplicate of an earlier
put has no effect (`kvstore.rules.caches.dedup`).

A miss has a *fill token*: the shard, its term, the revision of the cache's settings, and the node's count
of deletes. The leader refuses the fill if one of the first three has changed, or if the key has a later
delete.
"""

import logging
import struct
from typing import Any, Final, NamedTuple

from kvstore.base.runtime.promises import sleep
from kvstore.base.runtime.protocols import Runtime
from kvstore.base.runtime.turns import detach, run_job
from kvstore.errors import Conflict, KvError, NotFound, OutcomeUnknown
from kvstore.node.replication.calls import Done, Handler, UnloggedCall
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.rules.caches.dedup import PutStatus, RecentPuts
from kvstore.rules.caches.definition import CacheDefinition
from kvstore.rules.caches.deletes import RecentDeletes
from kvstore.rules.caches.entries import Entries
from kvstore.service.documents.copy import DocumentCopy
from kvstore.store.answer_size import SHARD_ANSWER_BYTES_MAX, too_large
from kvstore.store.results import (
    OK,
    PRECONDITION_FAILED,
    READS_TOO_LARGE,
    SESSION_UNKNOWN,
    Fields,
    Ok,
    Result,
    code_of,
)
from kvstore.types import ShardId, node_of
from kvstore.wire import peer
from kvstore.wire.cache_messages import (
    CacheCounts,
    CachedFill,
    CachedGet,
    CachedLookup,
    CachedPut,
    CacheRequest,
    EntryOp,
)

log = logging.getLogger(__name__)

ENTRY_BYTES: Final = 900
"""An upper bound of the memory that an entry needs besides its key and value. A test measures it."""
REMEMBERED_PUTS: Final = 65_536
"""How many puts a node remembers per epoch (see `kvstore.rules.caches.dedup`), to detect duplicates. Each
shard gets a share by the width of its range."""
DELETES_MAX: Final = 65_536
"""How many deleted keys a node remembers. A load during which more are deleted stores nothing."""
SWEEP_S: Final = 1.0
SWEPT_AT_ONCE: Final = 1000
"""The sweep pauses after visiting this many entries, so that it does not block the event loop."""
CATCH_UP_S: Final = 1.0
"""How long a forwarded request waits if this node has not yet received the cache's latest definition."""
POLL_S: Final = 0.01
TERM_PREFIX_BYTES: Final = 12
FILL_TOKEN: Final = struct.Struct(f">{TERM_PREFIX_BYTES}sQQ")
"""The state at a miss: the `term_prefix`, the revision of the definition, and the count of deletes."""


class LeaderAnswer(Fields):
    epoch: int
    is_repeated: bool
    results: list[Any]
    """One for each op:

    - get: `[OK, value, content type]`, None for a miss, or `[READS_TOO_LARGE]` if the answer is full
    - put: `[OK, whether the value is in the cache]`, or `[PRECONDITION_FAILED]` with `if_absent`
    - fill: like a put, or `[PRECONDITION_FAILED, True]` if its token is outdated
    - delete: `[OK, whether the entry existed]`
    - put or delete: `[SESSION_UNKNOWN]` if the request is too old to detect duplicates; nothing was changed
    - counts: `[node, *Counts]`
    """
    fill_token: bytes | None = None
    """For the misses, if the request has a `CachedLookup`."""


class Hit(Ok):
    value: bytes
    content_type: str | None


type Outcome = Hit | bytes | bool | BaseException | None
"""A get gives a `Hit`, or for a miss its fill token or None. A put gives whether the value is now in the
cache, and a delete whether the entry existed."""


class Counts(NamedTuple):
    entries: int
    bytes: int
    hits: int
    misses: int
    evictions: int


class Pool(NamedTuple):
    """The entries of one cache on this node, for all shards that the node leads."""

    definition: CacheDefinition
    revision: int
    entries: Entries

    def counts(self) -> Counts:
        entries = self.entries
        return Counts(len(entries), entries.weight, entries.hits, entries.misses, entries.evictions)


class Pools:
    def __init__(
        self,
        copy: DocumentCopy[tuple[CacheDefinition, int]],
        router: Router,
        runtime: Runtime,
        bytes_max: int,
    ) -> None:
        self.by_name: dict[str, Pool] = {}
        self.copy = copy
        self._router = router
        self._runtime = runtime
        self._bytes_max = bytes_max
        self._recent_puts: dict[ShardId, RecentPuts] = {}
        """The recent puts of each shard that this node leads or led. The sweep drops those of ended terms."""
        self._deletes = RecentDeletes(DELETES_MAX)
        self._ended_terms: set[bytes] = set()
        """The key prefixes of the entries that the next sweep removes."""
        self._is_sweeping = False
        self._handler = Handler(self._serve, peer.ForwardCached, lambda value: LeaderAnswer(*value).results)
        copy.on_change.append(self._on_change)

    def free_bytes(self, beside: str = "") -> int:
        """The memory that is not reserved by any cache other than `beside`."""
        taken = sum(pool.entries.capacity for name, pool in self.by_name.items() if name != beside)
        return self._bytes_max - taken

    def _on_change(self, name: str) -> None:
        """Called when a cache's definition is written or deleted. Drops all entries of that cache."""
        self.by_name.pop(name, None)
        if name not in self.copy.active:
            return
        (definition, revision), free = self.copy.active[name], self.free_bytes()
        if definition.capacity > free:
            # The setting was lowered, or two caches were created at the same moment.
            log.error("the cache %s gets only %d bytes here: limits.cache_bytes_max is reached", name, free)
        entries = Entries(max(1, min(definition.capacity, free)), definition.policy, self._runtime.now)
        self.by_name[name] = Pool(definition, revision, entries)

    # ---- the way to the leader -------------------------------------------------------------------

    def send(
        self,
        shard: ShardId,
        request: CacheRequest,
        deadline: float,
        done: Done,
        key: bytes | None = None,
        *,
        is_doubtful: bool = False,
        is_forwarded: bool = False,
    ) -> None:
        """Run a request at the shard's leader. `done` gets a `ReadAnswer`, whose value is the list of the
        fields of a `LeaderAnswer`. `BaseCall` explains the other arguments."""
        call = UnloggedCall(
            shard,
            deadline,
            done,
            key,
            request=request,
            is_write=request.changes,
            identified=request.is_repeatable,
            is_doubtful=is_doubtful and request.changes,
            is_forwarded=is_forwarded,
            handler=self._handler,
        )
        self._router.dispatch(call)

    def on_forwarded(self, message: peer.ForwardCached, deadline: float, done: Done) -> None:
        if self._knows(message.request) or self._router.led_term(message.shard) is None:
            self.send(message.shard, message.request, deadline, done, is_forwarded=True)
        else:
            detach(self._catch_up(message, deadline, done))

    async def _catch_up(self, message: peer.ForwardCached, deadline: float, done: Done) -> None:
        until = min(deadline, self._runtime.now() + CATCH_UP_S)
        try:
            await self.copy.until_complete(until)
        except KvError as error:
            done(None, error)
            return
        while not self._knows(message.request) and self._runtime.now() < until:
            await sleep(self._runtime, POLL_S)
        self.send(message.shard, message.request, deadline, done, is_forwarded=True)

    def _knows(self, request: CacheRequest) -> bool:
        pool = self.by_name.get(request.cache)
        return pool is not None and pool.revision >= request.revision

    # ---- at the leader ---------------------------------------------------------------------------

    def _serve(self, replica: Replica, call: UnloggedCall[CacheRequest]) -> list[Any]:
        request = call.request
        pool = self.by_name.get(request.cache)
        if pool is None:
            raise NotFound(f"there is no cache {request.cache!r:.80}")
        recent, identity, status = self._recent_puts_of(replica), request.identity, PutStatus.NEW
        if identity is not None:
            status = recent.record(identity.session, identity.sequence, identity.since)
        prefix = term_prefix(replica.shard, recent.term)
        results: list[Result | None] = []
        byte_count, delete_count = 0, self._deletes.count
        for op in request.ops:
            if isinstance(op, CacheCounts):
                results.append([node_of(replica.me), *pool.counts()])
            elif isinstance(op, CachedGet):
                found = pool.entries.peek(prefix + op.key)
                is_first, byte_count = not byte_count, byte_count + (len(found[0]) if found else 0)
                fits = is_first or byte_count <= SHARD_ANSWER_BYTES_MAX
                results.append(_get(pool, prefix + op.key) if fits else [READS_TOO_LARGE])
            else:
                results.append(self._change(request.cache, prefix, op, status))
        answer: list[Any] = [recent.epoch, status is PutStatus.REPEATED, results]
        if None in results and CachedLookup in map(type, request.ops):
            answer.append(FILL_TOKEN.pack(prefix, pool.revision, delete_count))
        return answer

    def _change(self, cache: str, prefix: bytes, op: EntryOp, status: PutStatus) -> Result:
        pool = self.by_name[cache]
        entries, key = pool.entries, prefix + op.key
        if status is PutStatus.TOO_OLD:
            return [SESSION_UNKNOWN]
        if not isinstance(op, CachedPut):
            self._deletes.record(cache, op.key)
            return [OK, entries.delete(key)]
        if status is PutStatus.REPEATED:
            return [OK, entries.peek(key) == (op.value, op.content_type)]
        if op.if_absent and entries.peek(key) is not None:
            return [PRECONDITION_FAILED]
        if type(op) is CachedFill and not self._is_current(cache, prefix, op.key, op.token):
            return [PRECONDITION_FAILED, True]
        ttl_ms = op.ttl_ms or pool.definition.ttl_ms
        weight = weight_of(op.key, op.value)
        entries.put(key, (op.value, op.content_type), weight, None if ttl_ms is None else ttl_ms / 1000)
        return [OK, weight <= entries.capacity]

    def _is_current(self, cache: str, prefix: bytes, key: bytes, token: bytes) -> bool:
        """A token of another term is not, because another leader may have served a delete."""
        if len(token) != FILL_TOKEN.size:
            return False
        missed_under, revision, delete_count = FILL_TOKEN.unpack(token)
        is_same_pool = missed_under == prefix and revision == self.by_name[cache].revision
        return is_same_pool and self._deletes.has_spared(cache, key, delete_count)

    def _recent_puts_of(self, replica: Replica) -> RecentPuts:
        assert replica.led_term is not None, "only a leader has entries"
        recent = self._recent_puts.get(replica.shard)
        if recent is None or recent.term != replica.led_term:
            if recent is not None:
                self._ended_terms.add(term_prefix(replica.shard, recent.term))
            puts_max = (REMEMBERED_PUTS >> self._router.shard_map.bits_of(replica.shard)) + 1
            recent = self._recent_puts[replica.shard] = RecentPuts(replica.led_term, puts_max)
            if not self._is_sweeping:
                self._is_sweeping = True
                run_job(self._runtime, self._sweep)
        return recent

    async def _sweep(self) -> None:
        """Free the memory of entries whose term has ended. No request can reach them any more."""
        while self._recent_puts or self._ended_terms:
            await sleep(self._runtime, SWEEP_S)
            for shard, recent in list(self._recent_puts.items()):
                if self._router.led_term(shard) != recent.term or self._router.shard_map.is_sealed(shard):
                    del self._recent_puts[shard]
                    self._ended_terms.add(term_prefix(shard, recent.term))
            ended, self._ended_terms = self._ended_terms, set()
            if ended:
                for pool in list(self.by_name.values()):
                    await self._remove(pool.entries, ended)
        self._is_sweeping = False

    async def _remove(self, entries: Entries, prefixes: set[bytes]) -> None:
        for number, key in enumerate(entries.keys(), 1):
            if key[:TERM_PREFIX_BYTES] in prefixes:
                entries.delete(key)
            if number % SWEPT_AT_ONCE == 0:
                await sleep(self._runtime, POLL_S)


def outcome_of(result: Result | None, fill_token: bytes | None = None) -> Outcome:
    """Convert one of `LeaderAnswer.results`."""
    if result is None:
        return fill_token
    code = code_of(result)
    if code == OK:
        return Hit(*result) if len(result) > 2 else bool(result[1])
    if code == PRECONDITION_FAILED and len(result) > 1:
        return Conflict("the entry may have been deleted since the miss that gave this fill_token")
    if code == PRECONDITION_FAILED:
        return Conflict("the cache has this key already")
    if code == READS_TOO_LARGE:
        return too_large(fits=0)
    return OutcomeUnknown(
        "an earlier attempt may have been applied by another leader; if there was no earlier attempt, send "
        "the request again with the KV-Clock of this answer as KV-Since",
        reason="session-unknown",
    )


def term_prefix(shard: ShardId, term: int) -> bytes:
    """The prefix of every entry's key. It contains the term, so entries of earlier terms are never found."""
    return shard.to_bytes(4, "big") + term.to_bytes(8, "big")


def weight_of(key: bytes, value: bytes) -> int:
    return len(key) + len(value) + ENTRY_BYTES


def _get(pool: Pool, key: bytes) -> Result | None:
    found = pool.entries.get(key)
    return None if found is None else [OK, *found]
