"""A cluster in which users see no key is empty for a restore or a mirror."""

from unittest.mock import patch

import msgspec
import pytest

from kvstore.ports.redis.service.sweeps import RedisSweeps
from tests.sim.stages.redis_stages import bulk
from tests.sim.stages.script import N1
from tests.sim.stages.standby import PACKED, Standby, content_of, cut, keys
from tests.support.packed_queries import ask_packed


def restore(script, step, **fields):
    body = msgspec.msgpack.encode({"step": step, **fields})
    return content_of(script.ask(N1, "POST", "/v1/restore", body, PACKED))


def begin(script):
    return restore(script, "begin", id=b"backup", revision=1 << 30)


def stored(script):
    machines = (each.machine for each in script.process(N1).replicas() if each.shard in (0, 1))
    return {key[1:]: head for each in machines for key, head in each.engine.scan(b"h", b"i")}


@pytest.fixture
def emptied():
    with patch.object(RedisSweeps, "sweep"), patch("kvstore.store.kv.mvcc.RANGE_KEYS_MAX", 5):
        script = Standby(nodes=1, shards=2)
        for database in range(16):
            script.replies(script.begin(N1, "SADD s a b", "DEL s", database=database))
        script.json("POST", "/v1/txn", {"then": [{"op": "enqueue", "queue": "q", "value": "v"}] * 9})
        script.json("DELETE", "/v1/queues/q")
        script.say(N1, "MSET " + " ".join(f"k{number} v" for number in range(1100)))
        script.say(N1, "FLUSHDB")
        assert {b"_redis/{db0}/f", b"_kvstore/queues/q/{q}"} <= stored(script).keys()
        yield script


@pytest.mark.slow
def test_a_restore_begins_by_deleting_the_leftovers(emptied):
    assert (begin(emptied)["state"], stored(emptied)) == ("filling", {})


def test_a_mirror_replaces_the_leftovers(emptied):
    emptied.claim()
    emptied.feed(keys(("a", "1")), cut(1))
    assert list(stored(emptied)) == [b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("is_raced", [False, True])
@pytest.mark.parametrize("database", [1, 9, 15, 16])
def test_one_visible_key_refuses_both_and_nothing_is_deleted(emptied, monkeypatch, database, is_raced):
    emptied.say(N1, "SET mine 1", database=database)
    before = stored(emptied)
    if is_raced:
        monkeypatch.setattr("kvstore.store.restore.queries.has_visible_keys", lambda _: False)
    assert "not empty" in begin(emptied)["detail"]
    assert emptied.claim()["reason"] == "not-empty"
    assert stored(emptied) == before
    assert {emptied.say(N1, "SADD s c", database=each) for each in range(1, 16)} == {b":1\r\n"}


def test_a_sweep_from_before_a_restore_deletes_nothing():
    script = Standby(nodes=1)
    script.say(N1, "SADD s a")
    rows = [[key, ask_packed(script.machine(), ["get", key, None])[0], None] for key in stored(script)]
    with patch.object(RedisSweeps, "sweep"):
        script.say(N1, "DEL s")
    host = script.process(N1).node.host
    with patch.object(host, "propose") as held:
        script.run(1.5)
    restore_id = begin(script)["id"]
    assert restore(script, "redis", id=restore_id, rows=rows) == restore(script, "end", id=restore_id) == {}
    for call in held.call_args_list:
        host.propose(*call.args)
    script.run(1.0)
    assert script.say(N1, "SMEMBERS s") == b"*1\r\n" + bulk("a"), "the set has lost members"
