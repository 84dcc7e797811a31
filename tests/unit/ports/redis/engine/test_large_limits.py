"""Which limits a large command may exceed, and which it keeps."""

import sys

import pytest

from kvstore.base.config import parse_config
from kvstore.ports.redis.engine.database import Limits
from kvstore.ports.redis.engine.replies import TooLarge
from kvstore.ports.redis.engine.requests import Parser
from kvstore.ports.redis.service.execution import large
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


@pytest.mark.parametrize(
    ("setting", "reply_mib", "write_mib"),
    [
        ("", 64, 64),
        ("command_bytes_max: 16777216", 16, 16),
        ("reply_bytes_max: 8388608", 0, 64),
        ("write_bytes_max: 4096", 64, 0),
    ],
)
def test_a_limit_that_is_set_is_not_raised(setting, reply_mib, write_mib):
    nodes = "nodes: [{id: n1, client: '127.0.0.1:1', peer: '127.0.0.1:2'}]"
    config = parse_config(f"cluster: c\nreplication: 1\n{nodes}\nredis: {{{setting}}}")
    limits = large._raised(config, Limits())
    assert (limits.large_reply_bytes_max >> 20, limits.large_write_bytes_max >> 20) == (reply_mib, write_mib)


def test_the_memory_of_many_short_arguments_is_known_from_their_number():
    parser = Parser(8 << 20)
    parser.feed(b"*10000\r\n")
    assert parser.take() is None
    expected_bytes = parser.expected_bytes
    parser.feed(b"$2\r\nab\r\n" * 10_000)
    words = parser.take()
    assert 1 <= expected_bytes / sum(map(sys.getsizeof, [words, *words])) < 2
