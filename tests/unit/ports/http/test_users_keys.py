"""Keys that users have stored below a prefix before it was reserved, beside the store's own keys there."""

from urllib.parse import quote

import pytest

from kvstore.reserved import PROTECTED, REDIS_KEYS
from kvstore.store import commands
from kvstore.store.kv.queries import CountKeys
from kvstore.store.queues.layout import Layout
from kvstore.store.redis.space import PREFIXES
from tests.support.api_node import ApiNode
from tests.support.users import add_user, as_user, set_mode
from tests.unit.ports.http.restore_calls import done

ORDINARY = [
    *("_etcd/", "_etcd/a", "_etcd/{etcd}", "_etcd/{etcd}0", "_etcd/~"),
    *("_kvstore/queues/a", "_kvstore/queues/i/a", "_kvstore/queues/z"),
    *("_redis/a", "_redis/{db0}", "_redis/{db0}0", "_redis/{db16}/a", "_redis/~"),
]
ONLY_DELETED = [
    "_caches/",
    "_experiments/a b",
    "_kvstore/queues/i/{a}/1",
    "_kvstore/queues/p/a",
    "_limits/a/b",
]
"""They lie among the store's own keys, but cannot be one."""
OF_ETCD = "_etcd/{etcd}/a"
OF_QUEUE = "_kvstore/queues/i/{a}/0000000000000001"
OF_REDIS = [f"{prefix.decode()}k" for prefix in REDIS_KEYS]
OWN = [OF_ETCD, OF_QUEUE, *OF_REDIS]


def store(node, *keys):
    for key in map(str.encode, keys):
        node.router.write(
            node.router.shard_of(key), commands.encode(None, [commands.put(key, b"1")]), False, 1e9
        )


def path(key):
    return f"/v1/kv/{quote(key)}"


def listed(node, query, **headers):
    """Pages of two keys end at hidden keys too."""

    def pages(order):
        target = f"/v1/kv?{query}&order={order}"
        while target:
            page = node.ask("GET", f"{target}&limit=2", **headers).content
            yield from (item["key"] for item in page["items"])
            target = page["next"] and f"/v1/kv?cursor={page['next']}"

    keys = [*pages("asc")]
    assert [*pages("desc")] == keys[::-1]
    assert node.ask("GET", f"/v1/kv?{query}&count_only=1", **headers).content["count"] == len(keys)
    return keys


def stored(node):
    """All keys, as a backup has them."""
    shards = node.ask("POST", "/v1/backup").content["shards"]
    targets = (f"/v1/backup/{shard['id']}?revision={shard['revision']}" for shard in shards)
    pages = (node.ask("GET", target, accept="application/msgpack").content for target in targets)
    return sorted(item[0].decode() for page in pages for item in page["items"])


@pytest.fixture(params=[1, 4])
def node(request):
    node = ApiNode(request.param)
    store(node, *ORDINARY, *OWN)
    return node


def test_all_that_the_store_writes_is_protected():
    queue = Layout(b"a")
    keys = (queue.summary, queue.items, queue.hold(1), queue.due(1, 1), queue.death(1), queue.pins, *PREFIXES)
    assert all(key.startswith(PROTECTED) for key in keys)


def test_they_are_listed_and_counted_without_the_keys_of_the_ports(node):
    assert listed(node, "prefix=") == sorted([*ORDINARY, OF_QUEUE])
    assert listed(node, "prefix=_redis/") == [key for key in ORDINARY if key.startswith("_redis/")]
    assert listed(node, "start=_redis/{db0}/&end=_redis/{db9}/z") == ["_redis/{db0}0", "_redis/{db16}/a"]
    assert listed(node, "prefix=_etcd/") == sorted([*ORDINARY[:5], OF_ETCD])


@pytest.mark.parametrize("is_known", [True, False])
def test_a_count_leaves_out_the_keys_of_the_ports_after_a_split(node, is_known):
    node.router.split(8, is_known=is_known)
    assert node.ask("GET", "/v1/kv?count_only=1").content["count"] == len(ORDINARY) + 1


def test_they_are_read_written_and_deleted_like_other_keys(node):
    for key in ORDINARY:
        assert node.ask("GET", path(key)).body == b"1"
        then = [{"op": "put", "key": key, "value": "2"}]
        txn = node.ask_json("POST", "/v1/txn", {"if": [{"key": key, "value": {"eq": "1"}}], "then": then})
        assert txn.content["succeeded"]
        batch = node.ask_json("POST", "/v1/batch", {"ops": [{"op": "get", "key": key}]})
        assert batch.content["results"][0]["value"] == "2"
        assert node.ask("DELETE", path(key)).content["deleted"] == 1
    assert stored(node) == sorted(OWN)


@pytest.mark.parametrize("prefix", ["", "_redis/"])
def test_a_watch_sees_them_and_none_of_redis_records(node, prefix):
    watch = node.ask("GET", f"/v1/watch?prefix={prefix}")
    store(node, *OF_REDIS, OF_ETCD, *ORDINARY)
    node.runtime.run(0.5)
    seen = sorted(line["key"] for line in watch.lines if "key" in line)
    assert seen == [key for key in ORDINARY if key.startswith(prefix)]


@pytest.mark.parametrize("prefix", ["", "_etcd/", "_kvstore/", "_redis/"])
def test_a_range_delete_takes_them_and_leaves_the_stores_keys(node, prefix):
    doomed = [key for key in ORDINARY if key.startswith(prefix)]
    assert node.ask("DELETE", f"/v1/kv?prefix={prefix}").content["count"] == len(doomed)
    for is_retry in (False, True):
        keys = f"prefix={prefix}" if prefix else "start=%00"
        reply = node.ask("DELETE", f"/v1/kv?{keys}&confirm=*", idempotency_key='"once"')
        assert reply.content["deleted"] == len(doomed)
        if not is_retry:
            assert stored(node) == sorted({*ORDINARY, *OWN} - {*doomed})
            store(node, *doomed)
    assert stored(node) == sorted([*ORDINARY, *OWN])


def test_the_count_of_a_range_delete_takes_each_shard_at_one_revision(node, monkeypatch):
    """A count for each gap between the store's prefixes would take dozens of round trips."""
    read, firsts = node.router.read, []

    def noting(shard, query, *arguments, **options):
        if isinstance(query, CountKeys) and "revision" not in query.options:
            firsts.append(shard)
        return read(shard, query, *arguments, **options)

    monkeypatch.setattr(node.router, "read", noting)
    store(node, *ONLY_DELETED)
    assert node.ask("DELETE", "/v1/kv?prefix=").content["count"] == len(ORDINARY)
    assert sorted(firsts) == sorted(node.router.shards())


def test_a_key_among_the_stores_own_is_deleted_only_if_it_cannot_be_one():
    node = ApiNode()
    store(node, *ONLY_DELETED)
    for key in ONLY_DELETED:
        assert (node.ask("GET", path(key)).status, node.ask("PUT", path(key)).status) == (200, 400)
        assert node.ask("DELETE", path(key)).content["deleted"] == 1
    for key in (*OWN, "_limits/a", "_locks/a/b", Layout(b"a").item_pins.decode() + "1"):
        assert node.ask("DELETE", path(key)).status == 400


def test_no_grant_for_a_prefix_reaches_below_a_reserved_one(node):
    add_user(node, "root", "admin")
    add_user(node, "ann", "read", "write", "read _redis/", "write _redis/", "etcd-write")
    set_mode(node, "on")
    ann = as_user("ann")
    assert listed(node, "prefix=", **ann) == []
    assert node.ask("DELETE", "/v1/kv?start=%00&confirm=*", **ann).content["deleted"] == 0
    for method in ("GET", "PUT", "DELETE"):
        assert {node.ask(method, path(key), **ann).status for key in ORDINARY} == {403}
    for prefix in ("_etcd/", "_kvstore/queues/", "_redis/"):
        assert node.ask("GET", f"/v1/kv?prefix={prefix}", **ann).status == 403
        assert node.ask("DELETE", f"/v1/kv?prefix={prefix}&confirm=*", **ann).status == 403
    assert listed(node, "prefix=", **as_user("root")) == sorted([*ORDINARY, OF_QUEUE])


def test_they_are_restored():
    node, keys = ApiNode(), sorted([*ORDINARY, *ONLY_DELETED, OF_ETCD])
    restore_id = done(node, "begin")["id"]
    done(node, "keys", restore_id, rows=[[key.encode(), b"1", None, None, None] for key in keys])
    done(node, "end", restore_id)
    assert stored(node) == keys
