"""Which limits a large command may exceed, and which it keeps."""

import pytest

from kvstore.ports.redis.engine.replies import TooLarge
from tests.unit.ports.redis.engine.memory import MemoryRedis

VALUE = "v" * 500


@pytest.fixture
def redis():
    redis = MemoryRedis(
        reply_bytes_max=1000, write_bytes_max=1000, large_reply_bytes_max=9000, large_write_bytes_max=9000
    )
    assert redis("HSET", "h", *(word for field in range(10) for word in (field, VALUE))) == 10
    return redis


def test_a_reply_may_be_large_but_a_page_stays_small(redis):
    assert redis("HVALS", "h") == [VALUE.encode()] * 10
    assert len(redis("HSCAN", "h", 0)[1]) == 2


@pytest.mark.parametrize(
    ("words", "limit"),
    [
        (["HMGET", "h", *[0] * 20], "redis.command_bytes_max"),
        (["MSET", *(word for key in range(20) for word in (key, VALUE))], "redis.command_bytes_max"),
        (["SETRANGE", "a", 2000, "x"], "redis.write_bytes_max"),
        (["HSET", "h", "field", VALUE * 2], "redis.write_bytes_max"),
        (["PUBLISH", "channel", VALUE * 2], "redis.write_bytes_max"),
    ],
)
def test_a_refusal_names_its_setting(redis, words, limit):
    with pytest.raises(TooLarge, match=f"larger than {limit}"):
        redis(*words)
