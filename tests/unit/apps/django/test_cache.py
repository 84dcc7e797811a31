"""The cache backend, by its blocking and its async methods. `tests/programs/django` runs Django's tests."""

import asyncio
import enum
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.exceptions import ImproperlyConfigured

from kvstore.apps.django import cache as backend
from kvstore.apps.django.cache import KvCache
from kvstore.base.config import Limits
from kvstore.client import Client, OutOfRange, QuotaExceeded, TooLarge, Unavailable
from tests.support.forks import forks_with_threads, in_child
from tests.support.interception import Drop
from tests.support.live_cluster import LiveCluster

PREFIX = "site/cache/"
PATIENT = {"OPTIONS": {"timeout": 60}}


class Size(enum.IntEnum):
    SMALL = 1


class Awaiting:
    """Calls the async twin of each method, each time on a new event loop."""

    def __init__(self, cache):
        self._cache = cache

    def __getattr__(self, name):
        return lambda *given, **named: asyncio.run(getattr(self._cache, f"a{name}")(*given, **named))


@pytest.fixture(autouse=True)
def clients(monkeypatch):
    monkeypatch.setattr(backend, "_clients", made := [])
    monkeypatch.setenv("KVCTL_ENDPOINTS", "127.0.0.1:7401")
    yield made
    for _, client in made:
        client.close()


@pytest.fixture(scope="module")
def nodes():
    with LiveCluster(1) as cluster:
        yield cluster


@pytest.fixture
def cluster(nodes, clients, monkeypatch):
    monkeypatch.setenv("KVCTL_ENDPOINTS", nodes.endpoints[0])
    yield nodes
    nodes.after = None


@pytest.fixture
def kv(cluster):
    with Client.from_env(timeout=60) as client:
        client.delete_all()
        yield client


@pytest.fixture(params=[lambda cache: cache, Awaiting], ids=["blocking", "async"])
def cache(request, kv):
    return request.param(KvCache(PREFIX, PATIENT))


def ttls_s(kv):
    found = kv.scan(prefix=PREFIX, with_ttl=True)
    return {item.key.decode().removeprefix(f"{PREFIX}:1:"): item.ttl_s for item in found}


def test_values_keep_their_types_and_only_integers_are_stored_plainly(cache, kv):
    plain = [0, -7, 2**63 - 1, -(2**63)]
    values = [*plain, 2**63, 10**5000, True, Size.SMALL, 1.0, "1", b"1", b"", None, {"a": (1,)}]
    assert cache.set_many(dict(enumerate(values))) == []
    found = cache.get_many([*range(len(values)), "missing"])
    assert [(type(each), each) for each in found.values()] == [(type(each), each) for each in values]
    stored = [kv.get(f"{PREFIX}:1:{number}").value for number in range(len(values))]
    assert stored[: len(plain)] == [str(each).encode() for each in plain]
    assert list(map(pickle.loads, stored[len(plain) :])) == values[len(plain) :]


def test_clear_deletes_only_below_the_prefix(cache, kv):
    others = [b"site/cache", b"site/cache0", b"site/cache2/a", b"site/sessions/a"]
    for key in others:
        kv.put(key, "kept")
    cache.set("a", 1)
    KvCache(PREFIX, PATIENT | {"KEY_FUNCTION": lambda key, prefix, version: key}).set("b", 1)
    cache.clear()
    assert [item.key for item in kv.scan(prefix="")] == others


def test_of_concurrent_adds_one_wins_and_no_increment_is_lost(cache):
    with ThreadPoolExecutor(8) as threads:
        added = list(threads.map(lambda number: cache.add("winner", number), range(8)))
        assert (added.count(True), cache.get("winner")) == (1, added.index(True))
        cache.set("count", 0)
        assert sorted(threads.map(lambda _: cache.incr("count"), range(16))) == [*range(1, 17)]


def test_an_add_and_an_increment_whose_answers_are_lost_are_applied_once(cache, cluster):
    dropped = set()

    def drop_first_answer(seen):
        if seen.method != "GET" and seen.target not in dropped:
            dropped.add(seen.target)
            raise Drop

    cluster.after = drop_first_answer
    assert (cache.add("count", 1), cache.incr("count"), cache.get("count")) == (True, 2, 2)
    assert len(dropped) == 2


def test_incr_keeps_the_timeout_and_changes_nothing_but_an_integer(cache, kv):
    values = {"count": 5, "text": "5", "flag": True, "last": 2**63 - 1}
    cache.set_many(values, 10_000)
    assert (cache.incr("count", 3), cache.decr("count", 3)) == (8, 5)
    assert ttls_s(kv)["count"] > 5000
    failures = {"missing": ValueError, "text": TypeError, "flag": TypeError, "last": OutOfRange}
    for key, error in failures.items():
        with pytest.raises(error):
            cache.incr(key)
    assert cache.get_many([*values, "missing"]) == values


@pytest.mark.parametrize("timeout", [0, -1, -0.5])
def test_a_timeout_that_is_over_deletes_except_in_add(cache, timeout):
    cache.set_many(dict.fromkeys(["set", "set_many", "touch", "add"], "old"))
    cache.set("set", "new", timeout)
    assert cache.set_many({"set_many": "new"}, timeout) == []
    assert (cache.touch("touch", timeout), cache.touch("missing", timeout)) == (True, False)
    assert (cache.add("add", "new", timeout), cache.add("missing", "new", timeout)) == (False, True)
    assert cache.get_many(["set", "set_many", "touch", "add", "missing"]) == {"add": "old"}


def test_timeouts_beyond_the_stores_limits_are_moved_into_them(cache, kv, cluster):
    assert (Limits().ttl_ms_min, Limits().ttl_ms_max) == (backend.TTL_S_MIN * 1000, backend.TTL_S_MAX * 1000)
    cache.set("brief", 1, 0.001)
    cache.set("long", 1, 2**63)
    cache.set("endless", 1, None)
    cluster.advance(1)
    assert ttls_s(kv) == {"long": pytest.approx(backend.TTL_S_MAX, rel=0.001), "endless": None}


@pytest.mark.parametrize("size", [2**20, pytest.param(80 * 2**20, marks=pytest.mark.slow)])
def test_a_value_that_is_too_large_removes_the_old_one_and_raises(cache, size, monkeypatch):
    # After an attempt that has timed out, the client cannot know that nothing was stored.
    monkeypatch.setattr("kvstore.client.transport.plan.ATTEMPT_S_MIN", 60)
    keys, large = ["set", "set_many", "beside", "add"], bytes(size)
    cache.set_many(dict.fromkeys(keys, "old"))
    with pytest.raises(TooLarge):
        cache.set("set", large)
    with pytest.raises(TooLarge):
        cache.set_many({"set_many": large, "beside": "new"})
    with pytest.raises(TooLarge):
        cache.add("add", large)
    assert cache.get_many(keys) == {"beside": "new", "add": "old"}


def test_a_full_quota_removes_the_old_value_and_raises(cache, cluster, monkeypatch):
    monkeypatch.setattr("kvstore.node.meta.access.IN_FORCE_S", 0.06)
    session, copy = (f"django.contrib.sessions.{engine}k3y" for engine in ("cache", "cached_db"))
    keys = ["set", "set_many", "add", session, copy]
    cache.set_many(dict.fromkeys(keys, "old"))
    cluster.ask("PUT", "/v1/quotas/site", {"prefix": PREFIX, "max_bytes": 1})
    try:
        for key in ("set", session, copy):
            with pytest.raises(QuotaExceeded):
                cache.set(key, "new and longer")
        with pytest.raises(QuotaExceeded):
            cache.set_many({"set_many": "new and longer"})
        assert cache.get_many(keys) == {"add": "old", session: "old"}
    finally:
        cluster.ask("DELETE", "/v1/quotas/site")


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_only_keys_that_are_too_long_for_the_store_are_hashed(cache, kv):
    assert Limits().key_bytes_max == backend.KEY_BYTES_MAX
    longest = "x" * (backend.KEY_BYTES_MAX - len(f"{PREFIX}:1:"))
    values = {longest: 1, f"{longest}a": 2, f"{longest}b": 3, "é" * 3000: 4}
    assert cache.get_many(values) == {}
    cache.set_many(values)
    assert cache.get_many(values) == values
    assert cache.incr(f"{longest}a") == 3
    assert kv.get(f"{PREFIX}:1:{longest}").value == b"1"


def test_many_keys_travel_in_batches(cache, cluster):
    values = {f"key-{number}": number for number in range(40)}
    cluster.seen.clear()
    cache.set_many(values)
    assert cache.get_many(iter(values)) == values
    cache.delete_many(iter(values))
    assert cache.get_many(values) == {}
    assert cluster.requests() == []


@pytest.mark.parametrize("stored", [b"", b"text", b"\x80\x05cgone\nClass\n."])
def test_a_value_that_cannot_be_loaded_raises_one_kind_of_error(cache, kv, stored):
    kv.put(f"{PREFIX}:1:key", stored)
    assert cache.has_key("key")
    with pytest.raises(pickle.UnpicklingError):
        cache.get("key")


@forks_with_threads
def test_backends_share_one_client_that_outlasts_close_loops_and_forks(cache, clients):
    cache.set("count", 0)
    [first] = clients
    cache.close()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: KvCache("other/", PATIENT).close()).result()
    assert in_child(lambda: KvCache(PREFIX, PATIENT).incr("count")) == 1
    assert (cache.incr("count"), clients) == (2, [first])


def test_an_outage_raises_and_is_no_miss(monkeypatch):
    with LiveCluster(1) as cluster:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        cache = KvCache(PREFIX, {"OPTIONS": {"patient": False}})
        cluster.stop()
        for call in (cache.get, cache.has_key, cache.incr):
            with pytest.raises(Unavailable):
                call("key")


@pytest.mark.parametrize(
    ("location", "options", "named"),
    [
        *((each, {}, "LOCATION") for each in ("", "site", "127.0.0.1:7401", "https://node:7401/", ["a/"])),
        ("_locks/", {}, "reserved"),
        ("{site/", {}, "hash tags"),
        (PREFIX, {"MAX_ENTRIES": 10}, "MAX_ENTRIES"),
        (PREFIX, {"CONNECTION_POOL_KWARGS": {}}, "CONNECTION_POOL_KWARGS"),
        (PREFIX, {"timeout": "soon"}, "timeout"),
        (PREFIX, {"token_file": "/missing/token"}, "token"),
    ],
)
def test_a_wrong_setting_is_named(location, options, named):
    with pytest.raises(ImproperlyConfigured, match=named):
        KvCache(location, {"OPTIONS": options})


def test_without_endpoints_the_variable_is_named(monkeypatch):
    monkeypatch.delenv("KVCTL_ENDPOINTS")
    with pytest.raises(ImproperlyConfigured, match="set KVCTL_ENDPOINTS"):
        KvCache(PREFIX, {})
