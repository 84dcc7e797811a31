"""What the comparison with redis-server cannot see: clocks, limits, cursors, dice and the records."""

import random
from collections import Counter

import pytest

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.commands.sorted_sets import combining
from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.engine.globs import matcher
from kvstore.ports.redis.engine.outcomes import Unfinished, finish
from kvstore.ports.redis.engine.replies import OK, Error, Map, TooLarge
from tests.support.shares import few
from tests.unit.ports.redis.engine.memory import MemoryRedis, as_words
from tests.unit.ports.redis.engine.sweeps import sweep

COLLECTIONS = [("hset", "f", 1), ("sadd", "m"), ("rpush", "m"), ("zadd", 1, "m"), ("xadd", "1-1", "f", 1)]


@pytest.fixture
def redis():
    return MemoryRedis()


def run(redis, *words):
    return finish(run_command(redis.database, as_words(words)))


def multi(redis, *commands):
    return finish(run_multi(redis.database, [as_words(words) for words in commands]))


def test_the_records_have_these_bytes(redis):
    redis("set", "a", "text", "px", 5)
    redis("hset", "h", "f", "v")
    redis("sadd", "s", "m")
    redis("del", "h")
    first, second = (1).to_bytes(8), (2).to_bytes(8)
    assert redis.records.rows == {
        b"k" + bytes.fromhex("433911c6eb0d") + b"a": (b"\0text", redis.records.now_ms + 5),
        b"k" + bytes.fromhex("4f04e0dc27ba") + b"s": (b"\2" + second + (1).to_bytes(8) + bytes(24), None),
        b"m" + first + bytes.fromhex("e32d2ad46ecb") + b"f": (b"\0\0\0\0\0\1v", None),
        b"m" + second + b"m": (bytes(6), None),
        b"s" + second + bytes(6): (b"m", None),
        b"g" + first: (b"", None),
        b"n": (second, None),
    }


@pytest.mark.parametrize(
    "reader",
    ["get a", "exists a", "ttl a", "keys *", "scan 0", "dbsize", "randomkey", "rename a b", "lset a 0 x"],
)
def test_a_key_is_gone_at_its_deadline_and_a_command_that_tells_so_deletes_it(redis, reader):
    redis("set", "a", 1, "px", 100)
    redis.records.now_ms += 99
    assert redis("pttl", "a") == 1
    redis.records.now_ms += 1
    assert redis(*reader.split()) == MemoryRedis()(*reader.split())
    assert not redis.records.rows


def test_a_walk_over_many_overdue_keys_hides_all_and_deletes_some(redis):
    for number in range(1500):
        redis("set", number, 1, "px", 1)
    redis.records.now_ms += 1
    assert (run(redis, "dbsize"), len(redis.records.rows)) == (b":0\r\n", 500)


def test_unix_times_are_those_of_the_wall_clock(redis):
    at_ms = redis.records.wall_ms + 1499
    redis("set", "a", 1, "pxat", at_ms)
    assert (redis("pttl", "a"), redis("ttl", "a"), redis("pexpiretime", "a")) == (1499, 1, at_ms)
    assert redis("pexpireat", "a", at_ms, "gt") == redis("pexpireat", "a", at_ms, "lt") == 0
    assert redis("set", "a", 2, "get", "exat", 1) == b"1"
    assert not redis.records.rows


@pytest.mark.parametrize("create", COLLECTIONS)
@pytest.mark.parametrize(
    "end",
    [
        "del c",
        "set c 1",
        "mset c 1",
        "rename other c",
        "copy other c replace",
        "sunionstore c none",
        "zdiffstore c 1 none",
        "zrangestore c none 0 -1",
        "sort none store c",
        "bitop not c other",
        "flushdb",
    ],
)
def test_a_collection_that_ends_leaves_no_record_behind(redis, create, end):
    redis("set", "other", 1)
    redis(create[0], "c", *create[1:])
    assert not isinstance(redis(*end.split()), Error)
    redis("del", "c", "other")
    list(sweep(redis.records))
    assert list(redis.records.rows) == [layout.LAST_ID]


@pytest.mark.slow
def test_flushdb_leaves_the_rest_to_the_sweep_but_not_inside_a_multi(redis):
    pairs = [word for number in range(2500) for word in (number, "v")]
    redis("mset", *pairs)
    assert (redis("flushdb"), len(redis.records.rows)) == (Unfinished(), 1500)
    redis("mset", *pairs)
    assert multi(redis, ["flushdb"], ["dbsize"]) == b"*2\r\n+OK\r\n:0\r\n"


def test_a_small_hash_keeps_the_order_of_insertion(redis):
    redis("hset", "h", "z", 1, "a", 2, "m", 3)
    redis("hdel", "h", "a")
    redis("hset", "h", "a", 4, "z", 5)
    assert redis("hgetall", "h") == Map(as_words(["z", 5, "m", 3, "a", 4]))


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["mset", "a", 1, "k" * 1025, 2], b"1025 bytes, and key_bytes_max is 1024"),
        (["sadd", "k" * 1025, "m"], b"key_bytes_max"),
        (["hset", "h", "f", 1, "f" * 16385, 2], b"16385 bytes, and the limit is 16384"),
        (["sadd", "s", "m", "m" * 16385], b"the limit is 16384"),
        (["setrange", "a", 500 << 20, "x"], b"redis.write_bytes_max"),
        (["setbit", "a", 1 << 26, 1], b"redis.write_bytes_max"),
        (["bitfield", "a", "set", "u8", 4_000_000_000, 1], b"redis.write_bytes_max"),
        (["set", "a", 1, *["nx"] * 101], b"101 words"),
        (["copy", "a", "b", "db", 1], b"DB is not supported"),
    ],
)
def test_a_refused_command_says_why_and_leaves_nothing(redis, words, text):
    assert text in run(redis, *words)
    assert not redis.records.rows


@pytest.mark.slow
def test_the_number_of_written_records_is_limited(redis):
    assert b"more than 50000 records" in run(redis, "sadd", "s", *range(25_000))
    assert not redis.records.rows


@pytest.mark.parametrize("create", COLLECTIONS)
def test_a_copy_has_the_deadline_and_records_of_its_own(redis, create):
    redis(create[0], "c", *create[1:])
    redis("expire", "c", 100)
    count = len(redis.records.rows)
    assert redis("copy", "c", "d", "db", 0) == redis("copy", "c", "d", "replace") == redis("del", "c") == 1
    list(sweep(redis.records))
    assert (redis("ttl", "d"), len(redis.records.rows)) == (100, count)


def test_counting_a_sketch_and_sorting_only_read(redis):
    redis("pfadd", "sketch", 1, 2, 3)
    redis("rpush", "l", 2, 1)
    redis.records.commit()
    assert (redis("pfcount", "sketch"), redis("sort_ro", "l")) == (3, [b"1", b"2"])
    assert not redis.records.commit()


def test_sort_does_not_see_expired_keys(redis):
    redis("rpush", "l", 1, 2)
    redis("set", "w1", 9, "px", 1)
    redis("set", "w2", 5)
    assert redis("sort", "l", "by", "w*", "get", "w*") == [b"5", b"9"]
    redis.records.now_ms += 1
    assert redis("sort", "l", "by", "w*", "get", "w*") == [None, b"5"]


def test_lcs_and_sort_refuse_at_once_what_is_too_large(redis):
    redis("mset", "long", "x" * (128 * 1024 + 1), "short", "x" * 12_000)
    redis("rpush", "l", *range(5000))
    assert b"131073 bytes, and the limit is 131072" in run(redis, "lcs", "long", "none")
    assert b"144000000, and the limit is 134217728" in run(redis, "lcs", "short", "short")
    redis.records.steps = 0
    assert b"the limit is 33554432" in run(redis, "sort", "l", *["get", "*"] * 50)
    assert redis.records.steps < 10


def test_the_largest_bit_offset_that_the_manual_names(redis):
    assert run(redis, "setbit", "k" * 1024, 67_000_000, 1) == b":0\r\n"


def test_a_multi_that_passes_a_limit_is_undone_whole():
    redis = MemoryRedis(reply_bytes_max=1000, write_bytes_max=1000)
    value = "v" * 600
    first = ["publish", "channel", "message"]
    assert multi(redis, first, ["set", "a", value], ["set", "b", value]).startswith(b"-ERR the writes are")
    assert multi(redis, first, ["set", "a", value], ["get", "a"], ["get", "a"]).startswith(
        b"-ERR the reply is"
    )
    assert (redis.records.rows, redis.records.published) == ({}, [])


def test_a_pop_whose_reply_is_refused_takes_nothing():
    redis = MemoryRedis(reply_bytes_max=100)
    redis("sadd", "s", *range(50))
    assert b"reply_bytes_max" in run(redis, "spop", "s", 50)
    assert redis("scard", "s") == 50


@pytest.mark.parametrize(
    "words", few(["smembers s", "hgetall h", f"srandmember s {-(2**62)}", f"hrandfield h {-(2**60)}"], 2)
)
def test_a_reply_that_cannot_fit_is_refused_before_it_is_read(words):
    redis = MemoryRedis(reply_bytes_max=10_000)
    redis("sadd", "s", *range(2000))
    redis("hset", "h", *range(4000))
    redis.records.steps = 0
    with pytest.raises(TooLarge):
        redis(*words.split())
    assert redis.records.steps == 1


SCANS = {
    "keys": (lambda name: ["set", name, name], ["del"], ["scan"]),
    "hash": (lambda name: ["hset", "c", name, name], ["hdel", "c"], ["hscan", "c"]),
    "set": (lambda name: ["sadd", "c", name], ["srem", "c"], ["sscan", "c"]),
}


@pytest.mark.parametrize("kind", SCANS)
def test_a_scan_gives_all_that_stays_while_others_come_and_go(redis, kind):
    add, remove, scan = SCANS[kind]
    dice = random.Random(1)
    for number in range(1000):
        redis(*add(number))
    staying, seen, cursor, page_count = set(range(1000)), set(), None, 0
    while cursor != b"0":
        cursor, page = redis(*scan, cursor or 0, "count", 20)
        seen.update(map(int, page))
        page_count += 1
        leaving = dice.sample(sorted(staying), 5)
        staying.difference_update(leaving)
        redis(*remove, *leaving)
        redis(*add(1000 + page_count))
    assert staying <= seen
    assert 30 < page_count < 60


@pytest.mark.parametrize("kind", SCANS)
def test_a_page_ends_before_the_limit_of_replies(kind):
    add, _, scan = SCANS[kind]
    redis = MemoryRedis(reply_bytes_max=1000)
    for number in range(500):
        redis(*add(number))
    seen, cursor = set(), None
    while cursor != b"0":
        cursor, page = redis(*scan, cursor or 0, "count", 10**9)
        seen.update(page)
    assert len(seen) == 500


def test_a_page_does_not_end_inside_a_hash(redis, monkeypatch):
    monkeypatch.setattr(layout, "hashed", lambda name: name[:1] * layout.HASH_BYTES + name)
    redis("mset", "a1", 0, "a2", 0, "a3", 0, "b1", 0)
    cursor, page = redis("scan", 0, "count", 1)
    assert page == [b"a1", b"a2", b"a3"]
    assert redis("scan", cursor, "count", 1) == [b"0", [b"b1"]]


@pytest.mark.parametrize("pick", few(["srandmember s", "hrandfield h", "randomkey", "spop s"], 2))
def test_random_picks_are_even(redis, pick):
    names = as_words(["s", "h", "a", "b"])
    redis("mset", "a", 0, "b", 0)
    redis("hset", "h", *(word for name in names for word in (name, 0)))
    counts = Counter()
    for _ in range(200):
        redis("sadd", "s", *names)
        counts[redis(*pick.split())] += 1
    assert all(30 < counts[name] < 70 for name in names), counts


@pytest.mark.parametrize("count", [1, 150, 299, 300, 301])
def test_picks_with_a_count_are_different_members(redis, count):
    redis("sadd", "s", *range(300))
    redis("hset", "h", *(word for number in range(300) for word in (number, number)))
    everything = set(as_words(range(300)))
    pairs = redis("hrandfield", "h", count, "withvalues").items
    assert pairs[::2] == pairs[1::2]
    for picked in (redis("srandmember", "s", count), pairs[::2], redis("spop", "s", count).items):
        assert len(everything.intersection(picked)) == len(picked) == min(count, 300)
    assert set(redis("smembers", "s").items) == everything.difference(picked)


def test_floats_are_added_with_more_digits_than_a_double_has(redis):
    assert redis("set", "a", "0.1") is OK
    assert redis("incrbyfloat", "a", "0.2") == b"0.3"
    assert len(redis("incrbyfloat", "a", "1e4900")) in (4900, 4901)


def test_a_pattern_with_many_stars_does_not_backtrack():
    assert not matcher(b"a*" * 500 + b"b")(b"a" * 16_000)
    assert matcher(b"a*" * 500 + b"b")(b"a" * 16_000 + b"b")


@pytest.mark.parametrize("seed", range(6))
def test_a_range_of_names_takes_exactly_its_members_whatever_their_scores(redis, seed):
    dice = random.Random(seed)
    scores = {b"value%d" % number: dice.randrange(1 + 20 * seed) for number in range(400)}
    redis("zadd", "z", *(word for name, score in scores.items() for word in (score, name)))
    names = sorted(scores, key=lambda name: (scores[name], name))
    low, high = sorted(dice.sample(names, 2))
    inside, bounds = [name for name in names if low < name <= high], (b"(" + low, b"[" + high)
    assert redis("zrangebylex", "z", *bounds) == inside
    assert redis("zrangebylex", "z", *bounds, "limit", 3, 20) == inside[3:23]
    assert redis("zrevrangebylex", "z", *bounds[::-1], "limit", 3, 20) == inside[::-1][3:23]
    assert redis("zlexcount", "z", *bounds) == redis("zremrangebylex", "z", *bounds) == len(inside)
    assert redis("zrange", "z", 0, -1) == [name for name in names if name not in inside]


def test_an_intersection_scans_a_source_of_like_size_and_looks_into_a_larger_one(redis, monkeypatch):
    for name, numbers in {"a": range(300), "b": range(290, 590), "large": range(295, 2295)}.items():
        redis("zadd", name, *(each for number in numbers for each in (number, number)))
    redis("sadd", "few", 1, 299, "none")
    for sources, count in (("a b", 10), ("few large", 1), ("large a b", 5)):
        redis.records.steps = 0
        assert redis("zinterstore", "out", len(sources.split()), *sources.split()) == count
        assert redis.records.steps < 70, sources
    commands = [(name, 2, "a", other) for name in ("zinter", "zdiff", "zintercard") for other in ("b", "few")]
    whole = [redis(*words) for words in commands]
    monkeypatch.setattr(combining, "_BATCH_BYTES", 1)
    monkeypatch.setattr(combining, "_SCANNED_PER_LOOKUP", 0)
    assert [redis(*words) for words in commands] == whole


@pytest.mark.slow
def test_small_collections_are_scanned_whole_and_in_order(redis):
    numbers = [b"%d" % each for each in random.Random(1).sample(range(-500, 500), 128)]
    for rank, number in enumerate(numbers):
        redis("HSET", "hash", number, 1)
        redis("ZADD", "ranked", -rank, number)
        redis("SADD", "integers", number)
        redis("SADD", "words", b"w" + number)

    def scan(*words):
        cursor, found = redis(*words, 0, "COUNT", 1)
        assert cursor == b"0"
        return found

    assert scan("HSCAN", "hash")[::2] == numbers
    assert scan("SSCAN", "integers") == sorted(numbers, key=int)
    assert scan("SSCAN", "words") == [b"w" + each for each in numbers]
    redis("ZADD", "ranked", *(word for each in range(3000) for word in (1, f"removed {each}")))
    redis("ZREMRANGEBYSCORE", "ranked", 1, 1)
    assert scan("ZSCAN", "ranked")[::2] == numbers[::-1]


def test_a_sorted_set_of_few_long_members_is_scanned_in_pages(redis):
    for number in range(4):
        redis("ZADD", "k", number, b"%600000d" % number)
    cursor, first = redis("ZSCAN", "k", 0)
    assert (len(first), sorted((first + redis("ZSCAN", "k", cursor)[1])[1::2])) == (
        4,
        [b"0", b"1", b"2", b"3"],
    )
