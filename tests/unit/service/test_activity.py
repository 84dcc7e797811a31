"""The sampling of hot keys and slow requests, and who may see them."""

import json
from unittest.mock import patch

import pytest

from kvstore.node.telemetry import activity
from kvstore.node.telemetry.activity import Activity
from kvstore.store.redis.space import prefix_of
from tests.support.etcd_calls import EtcdNode
from tests.support.users import as_user, secured


@pytest.mark.slow
def test_a_busy_node_finds_the_hot_keys_among_many_with_few_samples_and_bounded_memory() -> None:
    sampler = Activity(lambda: 0.0)
    with patch.object(sampler, "_sample", wraps=sampler._sample) as sample:
        for number in range(20_000):
            sampler.note(b"read", False)
            sampler.note_all([b"written", b"%d" % number, b"x%d" % number], lambda key: [(key, True)])
    assert sample.call_count < 4_000
    assert len(sampler._counts) <= activity.KEYS_MAX
    first, second, third = sampler.report().hot_keys[:3]
    rates = {each.key: (each.reads_per_s, each.writes_per_s) for each in (first, second)}
    assert rates == {b"read": (pytest.approx(20_000, 0.15), 0), b"written": (0, pytest.approx(20_000, 0.15))}
    assert third.writes_per_s < 500


def test_long_keys_and_the_gateways_tokens_are_cut() -> None:
    sampler = Activity(lambda: 0.0)
    for key in (b"k" * 1000, b"_gateway/tokens/secret", b"_gateway/secret"):
        sampler.note(key, False)
    assert {each.key for each in sampler.report().hot_keys} == {b"k" * 256, b"_gateway/tokens/", b"_gateway/"}


def test_batches_transactions_and_the_etcd_port_are_sampled() -> None:
    node = EtcdNode()
    node.ask_json("POST", "/v1/batch", {"ops": [{"op": "put", "key": "bulk", "value": "v"}]})
    node.ask_json("POST", "/v1/batch", {"ops": [{"op": "get", "key": "batch"}]})
    node.ask_json("POST", "/v1/txn", {"then": [{"op": "delete", "key": "txn"}]})
    with patch("kvstore.ports.etcd.dispatch.SLOW_S", 0.0):
        node.call("Put", key=b"\xff", value=b"v")
    found = json.loads(node.ask("GET", "/v1/activity").body)
    rows = {
        (row["space"], row.get("key") or row["key_b64"], row["writes_per_s"]) for row in found["hot_keys"]
    }
    assert rows == {("keys", "bulk", 1), ("keys", "batch", 0), ("keys", "txn", 1), ("etcd", "/w==", 1)}
    [slow] = found["slow_requests"]
    assert (slow["operation"], slow["key_b64"], slow["status"]) == ("Put", "/w==", "OK")


def test_a_queue_is_shown_by_its_name_and_only_with_its_grant() -> None:
    node = secured(ann="queue a/", bob=["queue b", "read"])
    with patch("kvstore.ports.http.exchange.SLOW_S", 0.0):
        assert node.ask("POST", "/v1/queues/a%2F%7Bb%7D/items", **as_user("ann")).status == 201

    def seen(user: str) -> list:
        found = json.loads(node.ask("GET", "/v1/activity", **as_user(user)).body)
        return [(row["space"], row["key"]) for row in found["hot_keys"] + found["slow_requests"]]

    assert (seen("ann"), seen("bob")) == ([("queue", "a/{b}")] * 2, [])


def test_a_user_sees_only_the_keys_that_it_may_read_and_no_other_user() -> None:
    node = secured(ann=["read app/", "redis 3", "etcd-read e/"], bob="write app/")
    for key in (
        b"app/1",
        b"other",
        prefix_of(3) + b"r",
        prefix_of(4) + b"r",
        b"_etcd/{etcd}/e/1",
        b"_etcd/{etcd}/f",
    ):
        node.view.activity.note(key, True)
        node.view.activity.note_slow("http", "put", "200", 0.2, "root", key)
    node.view.activity.note_slow("http", "txn", "200", 0.2, "bob", None)

    def seen(user: str, rows: str, field: str) -> list:
        found = json.loads(node.ask("GET", "/v1/activity", **as_user(user)).body)
        return sorted(row.get(field, "") for row in found[rows])

    assert seen("ann", "hot_keys", "key") == seen("ann", "slow_requests", "key") == ["app/1", "e/1", "r"]
    assert seen("ann", "slow_requests", "user") == ["", "", ""]
    assert (seen("bob", "hot_keys", "key"), seen("bob", "slow_requests", "user")) == ([], ["bob"])
    assert len(seen("root", "slow_requests", "user")) == 7
