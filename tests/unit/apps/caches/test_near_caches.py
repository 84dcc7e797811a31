"""Near caches: copies of the store's keys in a program's memory."""

import asyncio
import inspect
import os
import time
from contextlib import suppress

import pytest

from kvstore.apps import AsyncNearCache, NearCache
from kvstore.apps.caches import near as near_caches
from kvstore.client import AsyncClient, Client, InvalidArgument, Progress, Unavailable
from tests.support.forks import forks_with_threads
from tests.support.live_cluster import LiveCluster, problem
from tests.support.processes import until


@pytest.fixture
def cluster():
    with LiveCluster() as made:
        yield made


@pytest.fixture
def other(cluster):
    """The client of another program."""
    with Client(*cluster.endpoints) as client:
        yield client


@pytest.fixture
def clock(monkeypatch):
    """Seconds that are added to the near cache's clock."""
    more = [0.0]
    real = near_caches.claim_s
    monkeypatch.setattr(near_caches, "claim_s", lambda: real() + more[0])
    return more


class Driven:
    """A blocking wrapper around a near cache, sync or async."""

    def __init__(self, near, client, run):
        self.near, self.client, self._run = near, client, run

    def __getattr__(self, name):
        return lambda *args, **keywords: self._run(getattr(self.near, name)(*args, **keywords))

    def until(self, is_so):
        deadline = time.monotonic() + 10
        while not is_so():
            assert time.monotonic() < deadline
            self._run(asyncio.sleep(0.005))

    def begin(self):
        self.get("cfg/")
        self.until(lambda: self.near._copies.are_current)


@pytest.fixture(params=["blocking", "asyncio"])
def make(request, cluster):
    opened = []

    async def awaited(made):
        return await made

    def run(made):
        return runner.run(awaited(made)) if inspect.isawaitable(made) else made

    def make(**options):
        kind, near_kind = (
            (Client, NearCache) if request.param == "blocking" else (AsyncClient, AsyncNearCache)
        )
        opened.append(kind(*cluster.endpoints, timeout=1))
        return Driven(near_kind(opened[-1], prefix="cfg/", **options), opened[-1], run)

    with asyncio.Runner() as runner:
        yield make
        for client in opened:
            run(client.close())


def begin_outage(cluster, *nears):
    """Make the store refuse every request, and shorten the timeouts of these near caches' clients."""
    cluster.before = lambda seen: problem(503, "unavailable")
    for each in nears:
        each.client._driver.timeout_s = 0.1


def reads(cluster):
    return len([seen for seen in cluster.seen if seen.target.startswith(("/v1/kv", "/v1/batch"))])


@pytest.mark.slow
def test_what_was_read_comes_from_memory_until_it_changes(make, cluster, other):
    other.put("cfg/a", "1")
    near = make()
    near.begin()
    assert (near.get("cfg/a"), near.get("cfg/b"), near.get(b"cfg/b", "none")) == (b"1", None, "none")
    before = reads(cluster)
    assert [near.get("cfg/a") for _ in range(100)] == [b"1"] * 100
    assert [near.get("cfg/b") for _ in range(100)] == [None] * 100
    assert reads(cluster) == before
    other.put("cfg/a", "2")
    other.put("cfg/b", "2")
    near.until(lambda: (near.get("cfg/a"), near.get("cfg/b")) == (b"2", b"2"))
    other.delete("cfg/a")
    near.until(lambda: near.get("cfg/a") is None)


@pytest.mark.slow
def test_own_writes_are_seen_at_once(make, cluster):
    near = make()
    near.begin()
    for number in range(30):
        near.put("cfg/a", str(number), ttl=60)
        assert near.get("cfg/a") == str(number).encode()
    assert near.delete("cfg/a")
    assert near.get("cfg/a") is None
    assert not near.delete("cfg/a")


@pytest.mark.slow
def test_memory_is_bounded(make, other):
    near = make(capacity=10)
    near.begin()
    for number in range(50):
        assert near.get(f"cfg/{number}") is None
    assert len(near.near._copies.values) == 10


@pytest.mark.slow
def test_a_watch_that_was_cut_goes_on_without_a_loss(make, cluster, other):
    near = make()
    near.begin()
    for number in range(10):
        is_cut = [True]
        cluster.cuts_watch = lambda _, is_cut=is_cut: bool(is_cut and is_cut.pop())
        other.put("cfg/a", str(number))
        near.until(lambda number=number: near.get("cfg/a") == str(number).encode())


@pytest.mark.slow
def test_nothing_is_shown_when_the_watch_has_been_silent_for_long(make, cluster, other, clock):
    other.put("cfg/a", "1")
    near = make()
    near.begin()
    assert near.get("cfg/a") == b"1"
    cluster.cuts_watch = lambda _: True
    other.put("cfg/a", "2")
    assert near.get("cfg/a") == b"1"
    clock[0] += near_caches.SILENCE_S_MAX
    assert near.get("cfg/a") == b"2"


@pytest.mark.slow
def test_what_was_kept_before_a_long_silence_does_not_come_back_after_it(make, other, clock):
    other.put("cfg/a", "1")
    near = make()
    near.begin()
    assert near.get("cfg/a") == b"1"
    clock[0] += near_caches.SILENCE_S_MAX
    near.near._copies.on_change(Progress("p0"))
    assert near.near._copies.are_current
    assert len(near.near._copies.values) == 0


@pytest.mark.slow
def test_in_an_outage_it_shows_what_it_has(make, cluster, other, clock):
    other.put("cfg/a", "1")
    near, strict = make(outage="10m"), make()
    for each in (near, strict):
        each.begin()
        assert each.get("cfg/a") == b"1"
    begin_outage(cluster, near, strict)
    cluster.cuts_watch = lambda _: True
    clock[0] += near_caches.SILENCE_S_MAX
    assert near.get("cfg/a") == b"1"
    asked = reads(cluster)
    assert [near.get("cfg/a") for _ in range(50)] == [b"1"] * 50
    assert reads(cluster) == asked
    for refused in (lambda: near.get("cfg/unknown"), lambda: strict.get("cfg/a")):
        with pytest.raises(Unavailable):
            refused()
    clock[0] += 600
    with pytest.raises(Unavailable):
        near.get("cfg/a")


@pytest.mark.slow
def test_after_an_answer_an_outage_brings_nothing_older_back(make, cluster, other, clock):
    other.put("cfg/a", "1")
    near = make(outage="10m")
    near.begin()
    assert near.get("cfg/a") == b"1"
    cluster.before = lambda seen: problem(503, "unavailable") if "watch" in seen.target else None
    cluster.cuts_watch = lambda _: True
    other.delete("cfg/a")
    clock[0] += near_caches.SILENCE_S_MAX
    assert near.get("cfg/a") is None
    begin_outage(cluster, near)
    with pytest.raises(Unavailable):
        near.get("cfg/a")


@pytest.mark.slow
def test_what_is_absent_is_loaded_once_and_written_to_the_store(make, other):
    near, calls = make(), []
    near.begin()

    def load(key):
        calls.append(key)
        return "loaded"

    async def load_later(key):
        return load(key)

    loader = load if isinstance(near.near, NearCache) else load_later
    assert [near.get_or_load("cfg/a", loader) for _ in range(3)] == [b"loaded"] * 3
    assert calls == ["cfg/a"]
    assert other.get("cfg/a").text == "loaded"


def test_other_keys_are_refused(make):
    near = make()
    for refused in (lambda: near.get("a"), lambda: near.put("a", "1"), lambda: near.delete("a")):
        with pytest.raises(InvalidArgument, match="only keys that begin with b'cfg/'"):
            refused()


async def test_each_client_has_its_class(cluster, other):
    async with AsyncClient(*cluster.endpoints) as kv:
        with pytest.raises(TypeError, match="expected a Client, got AsyncClient: what takes an AsyncClient"):
            NearCache(kv, prefix="")
        with pytest.raises(TypeError, match="expected an AsyncClient, got Client"):
            AsyncNearCache(other, prefix="")


@pytest.mark.slow
@pytest.mark.parametrize("closes_client", [True, False])
def test_its_thread_ends_with_it_or_with_the_client(cluster, closes_client):
    with Client(*cluster.endpoints) as kv:
        near = NearCache(kv, prefix="")
        near.get("a")
        thread = near._following._thread
        if not closes_client:
            near.close()
            thread.join(10)
            assert not thread.is_alive()
    thread.join(10)
    assert not thread.is_alive()


@forks_with_threads
def test_a_forked_child_follows_by_itself(cluster, other):
    other.put("cfg/a", "1")
    with Client(*cluster.endpoints) as kv:
        near = Driven(NearCache(kv, prefix="cfg/"), kv, lambda made: time.sleep(0.005) or made)
        near.get("cfg/a")
        until(lambda: near.near._copies.are_current)
        child = os.fork()
        if not child:
            status = 1
            try:
                assert near.near.get("cfg/a") == b"1"
                deadline = time.monotonic() + 10
                while not near.near._copies.are_current and time.monotonic() < deadline:
                    time.sleep(0.005)
                status = not near.near._copies.are_current
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


@pytest.mark.slow
def test_the_first_key_that_is_read_is_kept_for_an_outage(make, other, cluster):
    other.put("cfg/a", "1")
    near = make(outage="10m")
    assert near.get("cfg/a") == b"1"
    cluster.before = lambda seen: problem(503, "unavailable")
    assert near.get("cfg/a") == b"1"


def test_a_load_does_not_undo_a_delete(cluster, other):
    with Client(*cluster.endpoints) as kv, NearCache(kv, prefix="cfg/") as near:
        assert near.get_or_load("cfg/a", lambda key: (near.delete(key), "old")[1]) == b"old"
    assert other.get("cfg/a") is None


def test_a_second_event_loop_gets_nothing_that_no_watch_keeps_current(cluster):
    near = AsyncNearCache(AsyncClient(*cluster.endpoints), prefix="cfg/")

    async def keep():
        while not len(near._copies.values):
            await near.get("cfg/a")

    asyncio.run(keep())
    with pytest.raises(RuntimeError, match="belongs to the event loop of its first call"):
        asyncio.run(near.get("cfg/a"))


@pytest.mark.slow
def test_get_many_returns_the_keys_that_exist_and_clear_drops_only_the_copies(make, cluster, other):
    other.put("cfg/a", "1")
    other.put("cfg/empty", "")
    near, keys = make(), ["cfg/a", b"cfg/empty", "cfg/none"]
    near.begin()
    expected = {"cfg/a": b"1", b"cfg/empty": b""}
    assert near.get_many(iter(keys)) == expected
    before = reads(cluster)
    assert (near.get_many(keys), reads(cluster)) == (expected, before)
    near.clear()
    assert (near.get_many(keys), reads(cluster)) == (expected, before + 3)
    with pytest.raises(TypeError, match="a list of keys"):
        near.get_many("cfg/a")


@pytest.mark.slow
@pytest.mark.parametrize("is_new_watch", [False, True])
def test_values_outlast_further_outages_unless_they_have_changed(make, cluster, other, clock, is_new_watch):
    keys = ["cfg/idle", "cfg/read", "cfg/deleted"]
    for key in keys:
        other.put(key, "1")
    near = make(outage="10m")
    near.begin()
    assert len(near.get_many(keys)) == 3
    copies = near.near._copies
    for _ in range(2):
        clock[0] += 200
        copies.on_start() if is_new_watch else copies.on_change(Progress("p0"))
    asked = reads(cluster)
    assert [near.get("cfg/read") for _ in range(3)] == [b"1"] * 3
    assert reads(cluster) == asked + 1
    other.delete("cfg/deleted")
    near.until(lambda: b"cfg/deleted" not in copies.spares)
    begin_outage(cluster, near)
    cluster.cuts_watch = lambda _: True

    def served():
        for key in keys:
            with suppress(Unavailable):
                yield near.get(key) and key

    assert list(served()) == keys[:2]
    clock[0] += 300  # A new watch may have missed a change 700 s ago.
    assert list(served()) == keys[is_new_watch:2]
    clock[0] += 300
    assert not list(served())
