"""Typed values in transactions, in both clients."""

# ruff: noqa: F811 - the fixtures are imported

import json
from dataclasses import dataclass, replace

import pytest

from kvstore.client import InvalidValue, KeyNotFound
from tests.support.either_client import cluster, kv  # noqa: F401


@dataclass
class Wallet:
    cents: int


def charged(wallet):
    return replace(wallet, cents=wallet.cents - 10)


def test_updates_keep_unknown_fields_the_ttl_and_the_lease(kv):
    def pay(t):
        wallets = t.typed(Wallet)
        for key in ("ann", "ann", "bob"):
            wallets.update(key, charged)
        return wallets.get("ann")

    with kv.grant(ttl=600) as lease:
        kv.put("shop/ann", '{"cents":100,"frozen":true}', ttl="1h")
        kv.put("shop/bob", '{"cents":10}', lease=lease.id)
        assert kv.namespace("shop/").transact(pay) == Wallet(80)
        ann, bob = kv.get_all("shop/ann", "shop/bob")
        assert (json.loads(ann.value), ann.content_type) == (
            {"cents": 80, "frozen": True},
            "application/json",
        )
        assert (ann.ttl_s is not None, bob.lease) == (True, lease.id)


def test_typed_writes_belong_to_the_transaction(kv):
    def body(t):
        wallets = t.typed(Wallet)
        wallets.put("w/ann", Wallet(5))
        wallets.update("w/bob", charged, default=Wallet(30))
        assert wallets.scan(prefix="w/", reverse=True) == [(b"w/bob", Wallet(20)), (b"w/ann", Wallet(5))]
        assert wallets.get("w/eve") is None
        wallets.update("w/eve", charged)

    with pytest.raises(KeyNotFound):
        kv.transact(body)
    assert kv.count(prefix="w/") == 0


def test_a_value_that_does_not_fit_is_named(kv):
    kv.put("w/ann", "[]")
    with pytest.raises(InvalidValue, match="w/ann"):
        kv.transact(lambda t: t.typed(Wallet).scan(prefix="w/"))


@pytest.mark.parametrize("reads_first", [False, True])
def test_an_update_after_a_committed_incr_keeps_the_ttl(kv, reads_first):
    kv.put("n", "1", ttl="1h")
    with kv.txn() as t:
        if reads_first:
            t.get("n")
        t.incr("n")
        t.commit()
        t.typed(int).update("n", lambda number: number + 1)
    assert (kv.get("n").text, kv.get("n").ttl_s is None) == ("3", False)
