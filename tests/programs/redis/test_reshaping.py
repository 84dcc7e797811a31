"""Programs go on when the shard of their database splits, and when a backup replaces the cluster."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
import redis

from kvstore.backup.requests import redis_records, restore_step
from kvstore.client.blocking.driver import Driver
from kvstore.ports.redis.engine import layout
from kvstore.store.redis.space import prefix_of
from tests.programs.redis import tasks
from tests.programs.redis.servers import RedisNodes, url_of
from tests.programs.running import WAIT_S, eventually
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.redis_nodes import redis_cluster

pytestmark = pytest.mark.slow

HOUR_S = 3600
MEMBERS = range(1500)
"""More than one page of a backup, and more than one step of the sweep."""


def fill(client):
    """Writes a key of each type, and a twin of it with a deadline."""
    with client.pipeline(transaction=False) as pipeline:
        for twin in ("", "-timed"):
            pipeline.set(f"string{twin}", b"\xff\0")
            pipeline.hset(f"hash{twin}", mapping={-number: number for number in MEMBERS})
            pipeline.sadd(f"set{twin}", *MEMBERS)
            pipeline.rpush(f"list{twin}", *MEMBERS)
            pipeline.zadd(f"zset{twin}", {number: number / 7 for number in MEMBERS})
            for number in range(3):
                pipeline.xadd(f"stream{twin}", {"number": number})
            pipeline.xgroup_create(f"stream{twin}", "workers", 0)
            pipeline.xreadgroup("workers", "first", {f"stream{twin}": ">"}, count=2)
        for kind in ("string", "hash", "set", "list", "zset", "stream"):
            pipeline.expire(f"{kind}-timed", HOUR_S)
        pipeline.execute()


def content_of(client):
    readers = {
        b"string": client.get,
        b"hash": lambda key: list(client.hgetall(key).items()),
        b"set": client.smembers,
        b"list": lambda key: client.lrange(key, 0, -1),
        b"zset": lambda key: client.zrange(key, 0, -1, withscores=True),
        b"stream": lambda key: (
            client.xrange(key),
            client.xinfo_groups(key),
            client.xpending(key, "workers"),
        ),
    }
    return {
        key: (readers[client.type(key)](key), HOUR_S / 2 < client.ttl(key) <= HOUR_S)
        for key in client.scan_iter()
    }


def test_programs_go_on_through_a_split_and_a_restore_into_other_shards(tmp_path):
    with ThreadPoolExecutor() as threads, RedisNodes(tmp_path) as nodes:
        address = nodes.follower()
        first, fifth = (nodes.enter_context(redis.from_url(url_of(address, number))) for number in (0, 5))
        fill(fifth)
        before = content_of(fifth)
        sha = fifth.script_load("return redis.call('LLEN', 'list')")
        with tasks.celery_worker(address, tmp_path) as app, first.pubsub() as subscriber:
            assert app.tasks["add"].delay(1, 2).get(WAIT_S) == 3
            subscriber.subscribe("news")
            assert subscriber.get_message(timeout=WAIT_S)["type"] == "subscribe"
            popped = threads.submit(first.blpop, "jobs")
            read = threads.submit(first.xread, {"events": "0"}, block=0)
            first.xgroup_create("orders", "workers", mkstream=True)
            delivered = threads.submit(first.xreadgroup, "workers", "first", {"orders": ">"}, block=0)
            with first.pipeline() as watching:
                watching.watch("balance")
                splitting, published = threads.submit(nodes.split), 0
                while not splitting.done():
                    published += first.publish("news", published)
                splitting.result()
                first.set("balance", 1)
                watching.multi()
                with pytest.raises(redis.WatchError):
                    watching.set("balance", 2).execute()
            first.publish("news", published)
            heard = [int(subscriber.get_message(timeout=WAIT_S)["data"]) for _ in range(published + 1)]
            assert heard == list(range(published + 1))
            assert (popped.done(), read.done()) == (False, False)
            first.pipeline().rpush("jobs", "a", "b").xadd("events", {"n": 1}, "5-1").execute()
            assert (popped.result(WAIT_S)[1], first.lrange("jobs", 0, -1)) == (b"a", [b"b"])
            assert "5-1" in str(read.result(WAIT_S))
            first.xadd("orders", {"n": 1}, "6-1")
            assert "6-1" in str(delivered.result(WAIT_S))
            finished = app.tasks["add"].delay(2, 3)
            assert finished.get(WAIT_S) == 5
        assert content_of(fifth) == before

        with tasks.celery_app(address) as app:
            waiting = app.tasks["add"].delay(3, 4).id
        nodes.restore_into(shards=1)
        for client in (first, fifth):
            client.connection_pool.disconnect()
        assert content_of(fifth) == before
        assert (
            "still matches it" in kvctl(nodes.cluster, "backup", "restore", str(tmp_path / "backup")).stderr
        )
        assert fifth.evalsha(sha, 0) == len(MEMBERS)
        # An idle time that came out negative in the new shard would keep the entry from being claimed.
        assert first.xclaim("orders", "workers", "second", 1, ["6-1"], justid=True) == [b"6-1"]
        assert first.xack("orders", "workers", "6-1") == 1
        # A new collection must not get the id of a restored one.
        fifth.hset("new", "field", 1)
        assert fifth.hgetall("new") == {b"field": b"1"}
        assert (
            "has changed since" in kvctl(nodes.cluster, "backup", "restore", str(tmp_path / "backup")).stderr
        )
        with tasks.celery_worker(address, tmp_path) as app:
            assert [app.AsyncResult(each).get(WAIT_S) for each in (finished.id, waiting)] == [5, 7]


def test_the_largest_string_is_restored(tmp_path):
    backup = str(tmp_path / "backup")
    with redis_cluster(tmp_path / "old", nodes=1, shards=1) as old, connected(old) as client:
        size = next(size for size in range(8 << 20, 0, -1) if is_stored(client, size))
        assert kvctl(old, "backup", "create", backup).returncode == 0
    with redis_cluster(tmp_path / "new", nodes=1, shards=2) as new:
        restored = kvctl(new, "backup", "restore", backup)
        assert restored.returncode == 0, restored.stderr
        with connected(new) as client:
            assert client.strlen("large") == size


def is_stored(client, size):
    with suppress(redis.ResponseError):
        return client.setrange("large", size - 1, "x")


def test_collections_that_were_dropped_before_the_backup_or_expire_after_it_are_swept(tmp_path):
    with redis_cluster(tmp_path / "old", nodes=1, shards=1) as old, connected(old) as client:
        for name in ("dropped", "expiring"):
            client.sadd(name, *MEMBERS)
        with driver_of(old) as driver:
            rows = {key: [key, value, None] for key, value, _ in redis_records(driver)}
    # A real backup has a dropped collection only if it is quicker than the sweep.
    prefix = prefix_of(0)
    _, header, _ = rows.pop(prefix + layout.key_of(b"dropped"))
    rows[prefix + layout.key_of(b"expiring")][2] = 500
    restored = [*rows.values(), [prefix + layout.dropped_key(header), b"", None]]
    # This cluster has no port, so no command reminds it of the database.
    with served_cluster(tmp_path / "new", nodes=1, shards=2) as new, driver_of(new) as driver:
        restore_id = driver.call(restore_step("begin", id=b"backup", revision=1 << 40), None)["id"]
        driver.call(restore_step("redis", id=restore_id, rows=restored), None)
        driver.call(restore_step("end", id=restore_id), None)
        eventually(lambda: [row[0] for row in redis_records(driver)] == [prefix + layout.LAST_ID])


def driver_of(cluster):
    addresses = tuple(cluster.client.values())
    return closing(Driver(addresses, WAIT_S, is_routing=False, is_patient=True, trust=None, token=None))


def connected(cluster):
    return redis.from_url(url_of(cluster.redis["n1"]))
