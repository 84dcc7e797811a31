"""A namespace reads and writes only under its prefix, and never shows the prefix."""

# ruff: noqa: F811 - fixtures

import subprocess
import sys
from dataclasses import dataclass

import pytest

from kvstore.apps import Experiments, Limiter, NearCache, SharedCache
from kvstore.client import Client, InvalidArgument, op, when
from kvstore.placement import token_of
from tests.support.either_client import cluster, kv  # noqa: F401


def keys(items):
    return [item.key for item in items]


@pytest.mark.slow
def test_single_keys_and_ranges_stay_inside(kv):
    for outside in ("a", "shop", "shop0", "z"):
        kv.put(outside, "outside")
    shop = kv.namespace("shop/")
    assert shop.get("a") is None
    shop.put("a", "1")
    shop.incr(key="b")
    assert shop.put("a", "2", prev=True).prev.key == shop.get("a").key == shop.wait_for("a").key == b"a"
    assert keys(shop.get_all("a", "b")) == keys(shop.scan()) == keys(shop.scan(prefix="")) == [b"a", b"b"]
    assert keys(shop.scan(start="b")) == keys(shop.scan(reverse=True, limit=1)) == [b"b"]
    assert keys(shop.scan(end="b")) == [b"a"]
    assert shop.count() == 2
    assert shop.explain("a") == kv.explain("shop/a")
    assert shop.delete("a", prev=True).prev.key == b"a"
    assert shop.delete_range("") == 1
    assert keys(kv.scan()) == [b"a", b"shop", b"shop0", b"z"]
    with pytest.raises(InvalidArgument):
        shop.put("", "the prefix itself")


@pytest.mark.slow
def test_batches_and_transactions_stay_inside(kv):
    shop = kv.namespace("shop/").namespace(b"eu/")
    reused = op.put("a", "1")
    with shop.batch() as batch:
        batch.add(reused)
        read = batch.get("a")
    done = shop.commit([when("a").exists()], then=[reused, op.get("a"), op.put("b", "1")])
    assert read.result().key == done.results[1].key == b"a"
    with shop.txn() as t:
        t.put("c", t.get("a").value)
        assert keys(t.get_all("a", "b", "c")) == [b"a", b"b", b"c"]
    shop.transact(lambda t: t.put("d", t.get("c").value))
    assert keys(kv.scan()) == [b"shop/eu/a", b"shop/eu/b", b"shop/eu/c", b"shop/eu/d"]


def test_transact_returns_the_result_of_its_function_untouched(kv):
    @dataclass
    class Order:
        key: str

    shop = kv.namespace("shop/")
    shop.put("a", "1")
    assert shop.transact(lambda t: t.get("a")).key == b"a"
    for own in (Order("7"), [1]):
        assert shop.transact(lambda t, own=own: own) is own


@pytest.mark.slow
@pytest.mark.parametrize("what", [{"prefix": ""}, {"key": "a"}, {"keys": ["a", "b"]}])
def test_a_watch_stays_inside(kv, what):
    shop = kv.namespace("shop/")
    shop.put("a", "1")
    with shop.watch(**what, snapshot=True, prev=True) as changes:
        assert keys(next(changes).items) == [b"a"]
        kv.put("a", "outside")
        shop.put("a", "2")
        change = next(changes)
    assert (change.key, change.value, change.prev.key) == (b"a", b"2", b"a")


@pytest.mark.slow
def test_locks_elections_and_the_keys_of_leases_stay_inside(kv):
    shop = kv.namespace("shop/")
    with kv.lock("jobs"), shop.lock("jobs", wait=0) as held:
        assert kv.get("_locks/shop/jobs").revision == held.fence
        assert shop.get("_locks/jobs").key == b"_locks/jobs"
        assert shop.commit([when("_locks/jobs").revision.eq(held.fence)], then=[op.put("a", "1")])
    with shop.elect("boss", "ann"), shop.observe("boss") as leaders:
        assert next(leaders) == shop.leader("boss") == kv.leader("shop/boss") != kv.leader("boss")
    with shop.grant(60) as lease:
        shop.put("mine", "1", lease=lease.id)
        kv.put("other", "1", lease=lease.id)
        assert shop.lease_info(lease.id).keys == (b"mine",)


def test_what_cannot_be_kept_inside_is_refused_also_a_method_that_is_added_later(cluster):
    class Later(Client):
        def raw(self, key):
            return self._call(op.get(key), None)

        def composed(self, key):
            return self.put(key, "1")

    with Later(*cluster.endpoints) as kv:
        shop = kv.namespace("shop/")
        shop.composed("a")
        assert keys(kv.scan()) == [b"shop/a"]
        with NearCache(shop, prefix="") as near:
            assert near.get("a") == b"1"
        for refused in (
            lambda: shop.raw("a"),
            lambda: shop.fetch("GET", "/v1/kv/a"),
            lambda: Experiments(shop),
            lambda: SharedCache(shop, "pages"),
            lambda: Limiter(shop),
        ):
            with pytest.raises(TypeError, match="not a namespace"):
                refused()


def test_a_prefix_cannot_spoil_hash_tags_or_reach_reserved_keys():
    with Client("127.0.0.1:1") as kv:
        for prefix in ("", "_", "_locks/", "a{"):
            with pytest.raises(InvalidArgument):
                kv.namespace(prefix)
        for prefix in ("shop/", "{shop}/", "a{}/", "a}/"):
            stored = kv.namespace(prefix)._kvstore_namespace.key
            assert token_of(stored("{ann}/cart")) == token_of(stored("orders/{ann}"))


def test_a_client_is_made_from_the_variables_of_kvctl(cluster, monkeypatch):
    monkeypatch.setenv("KVCTL_ENDPOINTS", ",".join(cluster.endpoints))
    monkeypatch.setenv("KVCTL_TOKEN", "kv_ann.1_secret\n")
    monkeypatch.setenv("KVCTL_TIMEOUT", "1m")
    with Client.from_env() as kv, Client.from_env(timeout=7) as own:
        assert (kv._driver.timeout_s, own._driver.timeout_s) == (60, 7)
        kv.fetch("GET", "/v1/info")
    assert cluster.seen[-1].headers["authorization"] == "Bearer kv_ann.1_secret"


@pytest.mark.parametrize(
    ("name", "value"), [("ENDPOINTS", ""), ("ENDPOINTS", "host"), ("TIMEOUT", "soon"), ("CA", "missing.pem")]
)
def test_a_bad_variable_is_named(monkeypatch, name, value):
    monkeypatch.setenv("KVCTL_ENDPOINTS", "https://127.0.0.1:1")
    monkeypatch.setenv(f"KVCTL_{name}", value)
    with pytest.raises(InvalidArgument, match=f"KVCTL_{name}"):
        Client.from_env()


@pytest.mark.slow
def test_the_package_exports_the_clients_without_loading_them_in_advance():
    program = """import sys, kvstore
assert "kvstore.client" not in sys.modules
from kvstore import Client
assert "asyncio" not in sys.modules and "logging" not in sys.modules
from kvstore import AsyncClient, client
assert (Client, AsyncClient) == (client.Client, client.AsyncClient)"""
    subprocess.run([sys.executable, "-c", program], check=True)
