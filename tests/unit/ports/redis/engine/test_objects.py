"""MEMORY USAGE and OBJECT, whose values the comparison with redis-server cannot check."""

import pytest

from kvstore.ports.redis.engine import layout
from tests.unit.ports.redis.engine.memory import MemoryRedis

WRITES = {
    b"raw": "APPEND k {}",
    b"hashtable": "HSET k {} value",
    b"hashtable ": "SADD k {}",
    b"quicklist": "RPUSH k {}",
    b"skiplist": "ZADD k 1 {}",
    b"stream": "XADD k * f {}",
}


def stored_bytes(redis):
    return sum(len(key) + len(row[0]) for key, row in redis.records.rows.items() if key != layout.LAST_ID)


@pytest.mark.parametrize("size", [3, 200])
@pytest.mark.parametrize("encoding", WRITES)
def test_memory_usage_is_near_the_stored_bytes_and_a_sample_reads_little(encoding, size):
    redis = MemoryRedis()
    for number in range(size):
        redis(*WRITES[encoding].format(f"{number:0100}").split())
    redis.records.steps = 0
    sampled = redis("MEMORY", "USAGE", "k")
    assert redis.records.steps < 20
    assert sampled == redis("MEMORY", "USAGE", "k", "SAMPLES", 0) == pytest.approx(stored_bytes(redis), 0.05)
    assert redis("OBJECT", "ENCODING", "k") == encoding.strip()


@pytest.mark.parametrize("encoding", [b"hashtable ", b"quicklist", b"skiplist", b"stream"])
def test_memory_usage_is_not_misled_by_short_first_items(encoding):
    redis = MemoryRedis()
    for number in range(105):
        redis(*WRITES[encoding].format(number if number < 5 else f"{number:y>1000}").split())
    assert redis("MEMORY", "USAGE", "k") == pytest.approx(stored_bytes(redis), 0.25)


def test_the_use_of_a_key_is_not_tracked():
    redis = MemoryRedis()
    redis("SET", "k", 1)
    assert redis("OBJECT", "IDLETIME", "k") == 0
    assert redis("OBJECT", "FREQ", "k").text.startswith(b"ERR OBJECT FREQ is not supported")


def test_memory_usage_counts_consumer_groups():
    redis = MemoryRedis()
    for _ in range(300):
        redis("XADD", "k", "*", "f", "v")
    before = redis("MEMORY", "USAGE", "k") - stored_bytes(redis)
    redis("XGROUP", "CREATE", "k", "g", 0)
    assert len(redis("XREADGROUP", "GROUP", "g", "c", "STREAMS", "k", ">")[0][1]) == 300
    assert redis("MEMORY", "USAGE", "k") - stored_bytes(redis) == before
