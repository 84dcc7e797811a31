"""Compares us with a real redis-server where random commands do not reach: long and hand-made values."""

import random
import shutil

import pytest

from kvstore.ports.redis.engine import ordering
from kvstore.ports.redis.engine.commands import bitmaps
from tests.integration.redis_comparison.memory_server import MemoryServer
from tests.support.real_redis import real_redis
from tests.unit.ports.redis.engine.memory import as_words

STALE = bytes(10) + b"\x80"
SPARSE, DENSE = b"HYLL\1" + STALE, b"HYLL\0" + STALE


@pytest.fixture(scope="module")
def real():
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    with real_redis() as peer:
        yield peer


@pytest.fixture
def both(real):
    """Sends a command to both servers, and returns the reply, which must be the same."""
    ours = MemoryServer()

    def send(*words):
        [expected], [found] = (server.exchange([as_words(words)]) for server in (real, ours))
        assert found == expected, words[:9]
        return found[1]

    send("flushdb")
    return send


def test_sketches_have_the_bytes_and_the_counts_of_redis(both):
    dice, encodings = random.Random(1), set()
    for count in (0, 1, 50, 500, 1000, 500, 8000):
        both("pfadd", "a", *(dice.randbytes(dice.randrange(30)) for _ in range(count)))
        both("pfadd", "b", dice.randbytes(10_000))
        both("pfmerge", "c", "a", "b")
        for key in "abc":
            encodings.add(both("get", key)[4])
            both("pfcount", key, key)
    assert encodings == {0, 1}


def test_a_sketch_that_was_copied_from_redis_counts_the_same(real, both):
    for count in (100, 300_000):
        script = f"for n=1,{count} do redis.call('pfadd','source',n) end return redis.call('get','source')"
        [(_, stale), (_, expected), (_, cached)] = real.exchange(
            [[b"eval", script.encode(), b"0"], [b"pfcount", b"source"], [b"get", b"source"]]
        )
        assert stale != cached
        for value in (stale, cached):
            both("set", "a", value)
            assert both("pfcount", "a") == expected
            both("pfadd", "a", *range(-200, 0))
            both("pfcount", "a")


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"HYLL\1",
        b"HYLX\1" + STALE + b"\x7f\xff",
        b"HYLL\2" + STALE + b"\x7f\xff",
        DENSE + bytes(12287),
        DENSE + b"\xff" * 12288,
        DENSE + b"\xf3\x3c\xcf" * 2048 + b"\x41\x10\x04" * 2048,
        DENSE + random.Random(2).randbytes(12288),
        SPARSE,
        SPARSE + b"\x7f\xfe",
        SPARSE + b"\x7f\xffhello",
        SPARSE + b"\x7f\xff" * 20_000,
        SPARSE + b"\xff" * 4096,
    ],
    ids=range(13),
)
def test_a_damaged_or_hand_made_sketch(both, value):
    both("set", "a", value)
    both("pfcount", "a", "none")
    both("pfmerge", "b", "a")
    both("pfcount", "b")
    both("pfcount", "a")


def test_bitmaps_of_many_pieces(both, monkeypatch):
    monkeypatch.setattr(bitmaps, "_PIECE_BYTES", 4)
    dice = random.Random(3)
    for _ in range(60):
        for key in "abc":
            both(
                "set",
                key,
                dice.choice([b"\0", b"\xff"]) * dice.randrange(20) + dice.randbytes(dice.randrange(9)),
            )
        both("bitop", *dice.choice(["and d a b c", "or d a none b", "xor d a b c", "not d a"]).split())
        both("get", "d")
        span = [dice.randint(-200, 60), dice.randint(-60, 200), dice.choice(["bit", "byte"])]
        for words in (["bitcount", "a"], ["bitpos", "a", 0], ["bitpos", "a", 1]):
            both(*words)
            both(*words, *span)


def test_lcs_chooses_the_same_subsequence(both):
    dice = random.Random(4)
    for _ in range(60):
        for key in "ab":
            both("set", key, bytes(dice.choices(b"\0\xffab", k=dice.randrange(150))))
        both("lcs", "a", "b")
        both("lcs", "a", "b", "idx", "withmatchlen")


def test_sort_by_other_keys(both, monkeypatch):
    monkeypatch.setattr(ordering, "_RUN_ITEMS", 7)
    dice = random.Random(5)
    numbers = dice.sample(range(100), 40)
    both("rpush", "list", *numbers)
    both("sadd", "set", *numbers)
    both("zadd", "zset", *(word for number in numbers for word in (dice.randrange(9), number)))
    for number in numbers[1:]:
        both("set", f"w{number}", dice.choice(["", " 2", "1e1", "-inf", "0x10", dice.random()]))
        both("hset", f"h{number}.", "name", dice.randbytes(6).hex())
    for key in ("list", "set", "zset"):
        for order in ("by w*", "by h*.->name alpha", "by nosort", "alpha"):
            for rest in ("", "desc", "desc limit 3 9", "limit 35 -1 get # get w* get h*.->name"):
                words = ["sort", key, *order.split(), *rest.split()]
                both(*words, "store", "out")
                both("lrange", "out", 0, -1)
                if (key, order) != ("set", "by nosort"):
                    both(*words)


def test_intersections_of_many_pages(both):
    for key, step in (("a", 2), ("b", 3)):
        both("zadd", key, *(word for number in range(0, 1800, step) for word in (number % 7, number)))
        both("sadd", key + "s", *range(0, 1800, step))
    for keys in ("a b", "as b", "b as", "as bs"):
        for name in ("zunion", "zinter", "zdiff"):
            both(name, 2, *keys.split(), "withscores")
        for limit in (0, 270, 1000):
            both("zintercard", 2, *keys.split(), "limit", limit)
            both("sintercard", 2, *keys.split(), "limit", limit)
    both("zrangestore", "a", "a", 100, 700, "rev")
    both("zrange", "a", 0, -1, "withscores")


def test_the_copy_of_a_stream_has_consumer_groups_of_its_own(both):
    for number in range(1, 301):
        both("xadd", "a", number, "field", number)
    for group in ("kept", "destroyed"):
        both("xgroup", "create", "a", group, 0)
        both("xreadgroup", "group", group, "ann", "count", 250, "streams", "a", ">")
    both("xgroup", "destroy", "a", "destroyed")
    both("xdel", "a", 7)
    both("copy", "a", "b")
    both("xack", "a", "kept", *range(100))
    both("xgroup", "create", "b", "destroyed", 290, "entriesread", 290)
    for key in "ab":
        both("xreadgroup", "group", "kept", "bob", "count", 9, "streams", key, ">")
        both("xreadgroup", "group", "kept", "ann", "streams", key, 0)
        both("xpending", key, "kept")
        both("xinfo", "groups", key)
