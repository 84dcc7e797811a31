"""Counters in optimistic transactions, in both clients."""

# ruff: noqa: F811 - fixtures

import pytest

from kvstore.client import Conflict, NotANumber
from tests.support.either_client import cluster, kv  # noqa: F401


def test_increments_merge_and_conflict_only_after_a_read(kv):
    shop = kv.namespace("shop/")
    with shop.txn() as t:
        t.incr("n", 2), t.incr("n")
        shop.put("n", "10")
        t.put("put", "5", ttl=600), t.incr("put", -6)
        t.delete("deleted"), t.incr("deleted")
        t.commit()
        t.incr("n")
        assert t.get("n").text == "14"
    assert [shop.get(key).text for key in ("n", "put", "deleted")] == ["14", "-1", "1"]
    assert shop.get("put").ttl_s
    t = shop.txn()
    t.incr("n")
    assert (t.get("n").text, shop.incr("n", 5).value) == ("15", 19)
    with pytest.raises(Conflict):
        t.commit()
    shop.put("n", "many")
    with pytest.raises(NotANumber), shop.txn() as t:
        t.incr("put"), t.incr("n")
    assert shop.get("put").text == "-1"
