"""A store that is full or closed is an outage of the writes of limiters and caches."""

import pytest

from kvstore.apps import Limiter, NearCache, SharedCache
from kvstore.apps.breaker import OUTAGE_FAILURES
from kvstore.client import Client
from tests.support.live_cluster import LiveCluster
from tests.support.store_states import closed, full


@pytest.mark.parametrize("refusing", [full, closed])
def test_a_limiter_logs_it_once_and_spares_the_store(refusing, caplog, monkeypatch):
    for name in ("breaker.ASK_GAP_S", "breaker.SILENCE_S", "limits.asking.SILENCE_S", "breaker.ELECTION_S"):
        monkeypatch.setattr(f"kvstore.apps.{name}", 600)
    with LiveCluster() as cluster, Client(*cluster.endpoints, timeout=60) as kv:
        cluster.put_policy("site", {"by": "user", "rate": "1/hour", "on_outage": "open"})
        limiter = Limiter(kv)
        assert limiter.check(user="spent").allowed
        assert limiter._has_policies.wait(60)
        with refusing(cluster):
            assert limiter.check(user="new").allowed
            limiter.check(user="spent")  # A closed store still rejects it, which must not end the outage.
            cluster.seen.clear()
            assert all(limiter.check(user="new").allowed for _ in range(20))
            assert len(cluster.limit_requests) <= OUTAGE_FAILURES
    assert caplog.text.count("until the store takes writes") == 1


@pytest.mark.parametrize("refusing", [full, closed])
@pytest.mark.parametrize(
    "make",
    [lambda kv: SharedCache(kv, "c", replicated=True, ttl=600), lambda kv: NearCache(kv, prefix="c/")],
    ids=["shared", "near"],
)
def test_a_cache_logs_it_once_and_goes_on_reading(refusing, make, caplog):
    with LiveCluster() as cluster, Client(*cluster.endpoints, timeout=60) as kv:
        cache = make(kv)
        cache.put("c/old", "kept")
        with refusing(cluster):
            for _ in range(2 * OUTAGE_FAILURES):
                assert cache.get_or_load("c/new", lambda _: "lost") == b"lost"
            assert cache.get("c/old") == b"kept"
        cache.get_or_load("c/new", lambda _: "stored")
        assert cache.get("c/new") == b"stored"
    assert sum(each.name == "kvstore.apps.cache_outage" for each in caplog.records) == 1
