"""Cache entries in the memory of leaders, over real replicas: a get returns the last put, or a miss."""

import gc
import tracemalloc
from random import Random
from typing import Any

import msgspec
import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.errors import NotFound, OutcomeUnknown
from kvstore.extensions.caches import EXTENSION
from kvstore.extensions.caches import pools as caches_module
from kvstore.extensions.caches.pools import Pools, weight_of
from kvstore.node.features import SUPPORTED
from kvstore.node.replication.calls import UnloggedCall
from kvstore.node.watch import Watches
from kvstore.service.documents.copy import DocumentCopy
from kvstore.store import commands
from kvstore.store.results import OK, SESSION_UNKNOWN
from kvstore.types import NodeId
from kvstore.wire import peer
from kvstore.wire.cache_messages import (
    CacheCounts,
    CachedDelete,
    CachedGet,
    CachedPut,
    CacheIdentity,
    CacheOp,
    CacheRequest,
)
from tests.support.host_group import N1, N2, N3, SHARD, HostGroup, Outcome

N4 = NodeId("n4")
BYTES_MAX = 4 << 20


class CachingGroup(HostGroup):
    """Nodes with a cache `pages`. The last node has no replica of the shard."""

    def __init__(self, **document: Any) -> None:
        super().__init__(nodes=4, holders=3)
        self.lead(N1)
        self.caches = {}
        for name, node in self.nodes.items():
            node.host.features.rise(SUPPORTED)
            watches = Watches(node.router, node.host.on_applied, node.runtime, 1000)  # type: ignore[arg-type]
            copy = DocumentCopy(EXTENSION.documents, node.router, watches, node.runtime)
            self.caches[name] = Pools(copy, node.router, node.runtime, BYTES_MAX)
            node.router.on_unlogged(peer.ForwardCached, self.caches[name].on_forwarded)
        self.make(**document)

    def make(self, **document: Any) -> None:
        """Write the cache's document, and wait until all nodes have it."""
        value = msgspec.json.encode({"capacity": "64KiB"} | document)
        self.revision = self.write(N1, commands.put(b"_caches/pages", value)).wait().result.results[0][1]
        for name in self.nodes:
            self.ask(name, CachedGet(b"none")).wait()

    def ask(
        self, name: NodeId, *ops: CacheOp, identity: CacheIdentity | None = None, timeout_s: float = 5.0
    ) -> Outcome:
        outcome, node, caches = Outcome(self.world), self.nodes[name], self.caches[name]
        # Wait for the copy of the documents, as the API does.
        known = spawn(caches.copy.until_complete(node.now + timeout_s))
        self.run_until(lambda: known.is_done and caches.by_name["pages"].revision >= self.revision)
        caches.send(SHARD, CacheRequest("pages", self.revision, ops, identity), node.now + timeout_s, outcome)
        return outcome

    def get(self, name: NodeId, key: bytes = b"k") -> bytes | None:
        _, _, [found] = self.ask(name, CachedGet(key)).wait().value
        return None if found is None else found[1]

    def put(
        self, name: NodeId, value: bytes, key: bytes = b"k", identity: CacheIdentity | None = None
    ) -> list[Any]:
        """Returns the epoch, whether the put was a duplicate, and the result."""
        epoch, is_repeated, [result] = self.ask(name, CachedPut(key, value), identity=identity).wait().value
        return [epoch, is_repeated, list(result)]


@pytest.fixture
def group() -> CachingGroup:
    return CachingGroup()


def test_any_node_puts_and_gets_by_one_message_to_the_leader(group: CachingGroup) -> None:
    asked, written = group.watch(peer.ForwardCached), len(group[N1].log.batches)
    for number, name in enumerate(group.nodes):
        assert group.put(name, b"%d" % number)[2] == [OK, True]
        assert {group.get(other) for other in group.nodes} == {b"%d" % number}
    assert len(asked) == 3 + 3 * 4
    assert group.ask(N2, CachedDelete(b"k")).wait().value[2] == [[OK, True]]
    assert [group.get(name) for name in group.nodes] == [None] * 4
    # Cache operations write nothing to the log.
    assert len(group[N1].log.batches) == written


def test_a_new_leader_has_nothing_and_the_old_one_serves_no_more(group: CachingGroup) -> None:
    group.put(N1, b"old")
    group.part(N1)
    late = group.ask(N1, CachedGet(b"k"))
    group.run(1.0)
    lost = group.ask(N1, CachedPut(b"k", b"lost"), timeout_s=2.0)
    group.run_until(lambda: any(group[name].replica().led_term for name in (N2, N3)))
    assert group.get(N3) is None
    group.put(N3, b"new")
    group.run(3.0)
    # The get arrived while the leader lease still held. The put of b"lost" was never applied.
    assert late.wait().value[2][0][1] == b"old"
    with pytest.raises(caches_module.KvError):
        lost.wait()
    group.network.cut.clear()
    group.run(1.0)
    assert {group.get(name) for name in group.nodes} == {b"new"}


def test_entries_do_not_come_back_with_a_leader(group: CachingGroup) -> None:
    group.put(N1, b"old")
    group.lead(N2)
    group.put(N2, b"new")
    group.lead(N1)
    assert {group.get(name) for name in group.nodes} == {None}


def test_without_a_lease_a_quorum_is_asked(group: CachingGroup) -> None:
    group.put(N1, b"v")
    group[N1].replica().lease.end()
    rounds = group[N1].replica().core.round
    assert group.get(N1) == b"v"
    assert group[N1].replica().core.round > rounds


class TestRepeatedPuts:
    def test_a_late_copy_brings_no_old_value_back(self, group: CachingGroup) -> None:
        epoch = group.put(N1, b"0")[0]
        first = CacheIdentity(b"ann", 1, epoch)
        assert group.put(N2, b"old", identity=first) == [epoch, False, [OK, True]]
        assert group.put(N3, b"old", identity=first) == [epoch, True, [OK, True]]
        group.put(N2, b"new", identity=CacheIdentity(b"ann", 2, epoch))
        assert group.put(N3, b"old", identity=first) == [epoch, True, [OK, False]]
        assert group.get(N1) == b"new"

    def test_what_began_in_an_earlier_term_is_refused(self, group: CachingGroup) -> None:
        epoch = group.put(N1, b"0")[0]
        group.lead(N2)
        new_epoch = group.put(N2, b"new")[0]
        assert new_epoch > epoch
        assert group.put(N3, b"old", identity=CacheIdentity(b"ann", 1, epoch)) == [
            new_epoch,
            False,
            [SESSION_UNKNOWN],
        ]
        assert group.get(N1) == b"new"
        assert group.put(N3, b"anew", identity=CacheIdentity(b"ann", 2, new_epoch))[2] == [OK, True]

    def test_a_node_repeats_only_what_has_an_identity_and_an_epoch(self, group: CachingGroup) -> None:
        epoch = group.put(N1, b"0")[0]
        with_epoch = group.ask(N4, CachedPut(b"a", b"1"), identity=CacheIdentity(b"ann", 1, epoch))
        undated = group.ask(N4, CachedPut(b"b", b"1"), identity=CacheIdentity(b"ann", 2, None), timeout_s=6)
        alone = group.ask(N4, CachedPut(b"c", b"1"), timeout_s=6.0)
        group[N1].stop()
        group.lead(N2)
        with pytest.raises(OutcomeUnknown, match="former leader"):
            with_epoch.wait()
        for each in (undated, alone):
            with pytest.raises(OutcomeUnknown):
                each.wait()
        assert [group.get(N2, key) for key in (b"a", b"b", b"c")] == [None] * 3


def test_the_document_says_how_much_and_how_long(group: CachingGroup) -> None:
    group.make(capacity="4KiB", policy="fifo", ttl=1)
    for number in range(20):
        group.put(N1, b"x" * 100, key=b"k%d" % number)
    held = [number for number in range(20) if group.get(N2, b"k%d" % number)]
    assert held == list(range(20 - len(held), 20))
    assert len(held) == 4096 // weight_of(b"k1", b"x" * 100)
    [[node, entries, weight, hits, misses, evictions]] = group.ask(N3, CacheCounts()).wait().value[2]
    assert (node, entries, evictions) == (N1, len(held), 20 - len(held))
    assert weight <= 4096
    assert (hits, misses) == (len(held), 20 - len(held) + 4)
    group.run(1.5)
    assert group.get(N2, b"k19") is None


def test_a_change_of_the_document_and_its_end_reach_the_leader(group: CachingGroup) -> None:
    group.put(N1, b"v")
    group.make(policy="sieve")
    assert group.get(N2) is None
    group.write(N1, commands.delete(b"_caches/pages")).wait()
    group.run(0.5)
    assert not group.caches[N1].by_name
    gone = Outcome(group.world)
    group.caches[N1].send(SHARD, CacheRequest("pages", 0, ()), group[N1].now + 1, gone)
    with pytest.raises(NotFound):
        gone.wait()


def test_a_leader_that_has_not_heard_of_the_cache_waits_for_the_news(group: CachingGroup) -> None:
    """The node that receives the request knows the cache, because the cache was created there."""
    request = CacheRequest("fresh", 0, (CachedPut(b"k", b"v"),))
    outcome = Outcome(group.world)
    group.caches[N1].on_forwarded(peer.ForwardCached(1, SHARD, request, 0), group[N1].now + 5, outcome)
    assert not outcome.is_done
    group.write(N1, commands.put(b"_caches/fresh", b'{"capacity":"1KiB"}')).wait()
    assert outcome.wait().value[2] == [[OK, True]]
    unknown = Outcome(group.world)
    request = msgspec.structs.replace(request, cache="none")
    group.caches[N1].on_forwarded(peer.ForwardCached(1, SHARD, request, 0), group[N1].now + 5, unknown)
    with pytest.raises(NotFound, match="there is no cache 'none'"):
        unknown.wait()


def test_all_caches_together_get_no_more_than_the_setting(group: CachingGroup) -> None:
    caches = group.caches[N1]
    for name, capacity in (("a", "2MiB"), ("b", "4MiB"), ("c", "1MiB")):
        value = msgspec.json.encode({"capacity": capacity})
        group.write(N1, commands.put(b"_caches/" + name.encode(), value)).wait()
    group.run(0.5)
    taken = {name: pool.entries.capacity for name, pool in caches.by_name.items()}
    half = BYTES_MAX // 2
    assert taken == {"pages": 65_536, "a": half, "b": half - 65_536, "c": 1}
    assert caches.free_bytes(beside="a") == half - 1


@pytest.mark.slow
def test_what_no_term_can_reach_makes_room(group: CachingGroup) -> None:
    for number in range(50):
        group.put(N1, b"v", key=b"k%d" % number)
    entries = group.caches[N1].by_name["pages"].entries
    assert len(entries) == 50
    group.lead(N2)
    group.run(3.0)
    assert (len(entries), entries.weight) == (0, 0)
    group.lead(N1)
    group.put(N1, b"v")
    group.run(3.0)
    assert len(entries) == 1


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["lru", "lfu", "fifo", "sieve"])
@pytest.mark.parametrize("size", [0, 1000])
def test_memory_stays_below_the_capacity(policy: str, size: int) -> None:
    """Measures all memory that Python allocates while entries are added and evicted, including their TTLs."""
    # At this number of entries Python's hash tables have just grown, and so waste the most memory.
    entries_max, rng = 1400, Random(1)
    capacity = entries_max * weight_of(b"key-%020d" % 0, b"x" * size)
    group = CachingGroup(capacity=capacity, policy=policy, ttl="1h")
    replica, caches = group[N1].replica(), group.caches[N1]

    def put(number: int) -> None:
        key = b"key-%020d" % number
        request = CacheRequest("pages", 0, (CachedPut(key, rng.randbytes(size)), CachedGet(key)))
        caches._serve(replica, UnloggedCall(SHARD, 0.0, None, request=request, is_write=True, handler=None))

    put(0)
    gc.collect()
    tracemalloc.start()
    try:
        for number in range(3 * entries_max):
            put(number)
        gc.collect()
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    counts = caches.by_name["pages"].counts()
    assert (counts.entries, counts.evictions) == (entries_max, 2 * entries_max)
    assert counts.bytes <= capacity
    assert 0.5 * capacity < taken < capacity, f"{taken / entries_max - size:.0f} bytes an entry"
