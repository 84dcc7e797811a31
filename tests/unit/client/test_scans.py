"""The bounds and pages of scans, in both clients and in namespaces."""

# ruff: noqa: F811 - fixtures

from itertools import product

import pytest

from kvstore.base.config import Limits
from kvstore.client import InvalidArgument, InvalidValue, op
from tests.support.either_client import cluster, kv  # noqa: F401

KEYS = [b"a", b"b/", b"b/1", b"b/1\0", b"b/2", b"c"]


@pytest.fixture(params=["", "shop/"])
def store(request, kv):
    if request.param:
        kv.commit([], [op.put(key, "0") for key in ("b/1", "shop", "shop0")])
        kv = kv.namespace(request.param)
    kv.commit([], [op.put(key, str(number)) for number, key in enumerate(KEYS)])
    return kv


def keys(items):
    return [item.key for item in items]


def test_a_prefix_goes_with_bounds_that_are_whole_keys(store):
    for prefix, start, end in product((b"", b"b/"), (b"", b"a", b"b/2", b"z"), (b"", b"b/2", b"z")):
        wanted = [key for key in KEYS if key.startswith(prefix) and start <= key < (end or b"~")]
        assert keys(store.scan(prefix=prefix, start=start, end=end)) == wanted
        assert store.count(prefix=prefix, start=start, end=end) == len(wanted)


@pytest.mark.parametrize("reverse", [False, True])
def test_pages_that_go_on_after_their_last_key_have_each_key_once(store, reverse):
    for bounds in ({"prefix": "b/"}, {"start": "b", "end": "b/3"}):
        found, after = [], ""
        while page := keys(store.scan(**bounds, after=after, limit=1, reverse=reverse)):
            found, after = found + page, page[-1]
        assert found == sorted(KEYS[1:5], reverse=reverse)
    outside = "z" if reverse else "0"
    assert keys(store.scan(start="b/1", end="b/1\0", after=outside, reverse=reverse)) == [b"b/1"]


def test_a_page_may_end_with_the_longest_key(kv):
    kv.put(longest := "k" * Limits().key_bytes_max, "")
    kv.put("l", "")
    assert keys(kv.scan(after=longest)) == [b"l"]


def test_the_locks_of_a_namespace_come_in_pages_too(kv):
    shop = kv.namespace("shop/")
    with shop.lock("a"), shop.lock("b"), kv.lock("z"):
        assert keys(shop.scan(prefix="_locks/", after="_locks/a", end="z")) == [b"_locks/b"]


def test_only_delete_all_empties_the_store(kv):
    kv.commit([], [op.put(key, "") for key in ("\0", "a", "shop/a", "shop0")])
    with pytest.raises(InvalidArgument, match="delete_all"):
        kv.delete_range("")
    assert (kv.namespace("shop/").delete_all(), kv.delete_all(), kv.count()) == (1, 3, 0)


def test_a_typed_scan_yields_keys_with_values_and_goes_on_behind_a_bad_one(store):
    numbers = store.typed(int)
    assert list(numbers.scan(prefix="b/", after="b/2", reverse=True, limit=2)) == [(b"b/1\0", 3), (b"b/1", 2)]
    store.put("b/2", "two")
    rows = numbers.scan(start="b/2")
    with pytest.raises(TypeError, match="neither true nor false"):
        bool(rows)
    with pytest.raises(InvalidValue, match="b/2"):
        next(rows)
    assert list(rows) == [(b"c", 5)]
