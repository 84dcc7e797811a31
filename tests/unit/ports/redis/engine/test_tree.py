"""The tree below lists, sorted sets and streams: its shape, its bytes, and the work that commands take."""

import random
import tracemalloc
from bisect import bisect_left

import pytest

from kvstore.ports.redis.engine import layout, tree
from kvstore.ports.redis.engine.calls import call
from kvstore.ports.redis.engine.execution import run_multi
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import finish
from kvstore.ports.redis.engine.replies import Double, TooLarge
from kvstore.ports.redis.engine.tree import Tree
from tests.support.shares import few
from tests.unit.ports.redis.engine.memory import MemoryRedis, as_words

LARGE = 20_000


@pytest.fixture
def small_pages(monkeypatch):
    """Makes trees deep, and garbage last."""
    monkeypatch.setattr(tree, "PAGE_BYTES_MAX", 150)
    monkeypatch.setattr(tree, "FREED_WORK_MAX", 3)


def opened(redis, kind):
    return Tree(redis.database, redis.database.open(b"k", kind))


def count_of(redis, prefix):
    return sum(key.startswith(prefix) for key in redis.records.rows)


def cost_of(redis, *words):
    """The reply, the records that were touched, the most of them between two pauses, and those written."""
    records = redis.records
    records.commit()
    redis.database.freed_work = 0
    work, marks = call(redis.database, as_words(words)), [records.steps]
    try:
        while True:
            next(work)
            marks.append(records.steps)
    except StopIteration as stop:
        slices = [after - before for before, after in zip(marks, [*marks[1:], records.steps], strict=True)]
        return stop.value, sum(slices), max(slices), records.commit()


def job(number):
    return b"%036d" % number


@pytest.fixture
def queue():
    redis = MemoryRedis()
    redis("RPUSH", "k", *map(job, range(LARGE)))
    return redis


@pytest.fixture
def ranking():
    redis = MemoryRedis()
    redis("ZADD", "k", *(word for number in range(LARGE // 4) for word in (number, job(number))))
    return redis


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_it_behaves_as_a_list_and_leaves_no_page_behind(small_pages, seed):
    dice, redis, model = random.Random(seed), MemoryRedis(), []
    for _ in range(400):
        start = dice.choice([0, len(model), dice.randint(0, len(model))])
        stop = min(start + dice.choice([0, 0, 0, 1, 5, 90]), len(model))
        items = [dice.randbytes(dice.choice([0, 3, 20, 200])) for _ in range(dice.choice([0, 1, 1, 40]))]
        changed = opened(redis, Kind.STREAM)
        changed.replace(start, stop, items)
        redis.database.freed_work = 0
        finish(changed.save())
        model[start:stop] = items
        low, high = sorted(dice.randint(0, len(model)) for _ in range(2))
        found = opened(redis, Kind.STREAM)
        assert found.size == len(model)
        assert finish(found.read(low, high, reverse=True)) == model[low:high][::-1]
        assert low == len(model) or found.item(low) == model[low]
        redis.database.reply_bytes = 0
    assert finish(found.read(0, found.size)) == model
    found.replace(0, found.size)
    finish(found.save())
    while (found := opened(redis, Kind.STREAM)).has_garbage:
        redis.database.freed_work = 0
        finish(found.save())
    assert count_of(redis, layout.ORDER) == 0


@pytest.mark.slow
def test_items_that_differ_only_late_are_ranked(small_pages):
    dice, redis, model = random.Random(1), MemoryRedis(), []
    for _ in range(500):
        item = dice.choice([b"a", b"b"]) * dice.choice([1, 31, 32, 33, 60]) + dice.randbytes(
            dice.randint(0, 2)
        )
        changed = opened(redis, Kind.ZSET)
        rank = changed.rank(item)
        assert rank == bisect_left(model, item)
        changed.replace(rank, rank, [item])
        finish(changed.save())
        model.insert(rank, item)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_members_in_garbage_are_gone_and_can_return(small_pages, seed):
    dice, redis, model = random.Random(seed), MemoryRedis(), {b"stays": 99}
    redis("ZADD", "k", 99, "stays")
    for _ in range(120):
        added = {b"%d" % dice.randrange(150): dice.randrange(4) for _ in range(dice.choice([1, 60]))}
        words = [word for member, score in added.items() for word in (score, member)]
        assert redis("ZADD", "k", *words) == len(added.keys() - model.keys())
        model |= added
        if dice.random() < 0.4:
            limit = dice.randrange(4)
            kept = {member: score for member, score in model.items() if score > limit}
            assert redis("ZREMRANGEBYSCORE", "k", 0, limit) == len(model) - len(kept)
            model = kept
        cursor, scanned = redis("ZSCAN", "k", 0)
        while cursor != b"0":
            cursor, more = redis("ZSCAN", "k", cursor, "COUNT", 50)
            scanned += more
        assert sorted(scanned[::2]) == sorted(model)
        members = [b"%d" % number for number in range(150)]
        assert redis("ZMSCORE", "k", *members) == [Double(model[m]) if m in model else None for m in members]
    while opened(redis, Kind.ZSET).has_garbage:
        redis("ZINCRBY", "k", 1, "stays")
    assert count_of(redis, layout.MEMBERS) == len(model)


def test_a_small_list_is_one_record():
    redis = MemoryRedis()
    redis("RPUSH", "k", "a", "b")
    value, _ = redis.records.rows[layout.key_of(b"k")]
    assert value.endswith(bytes.fromhex("93 93 92c40161c40162 90 90 00 90"))
    assert cost_of(redis, "LPUSH", "k", "c")[3] == 1


def test_the_bytes_of_pages_and_items():
    redis = MemoryRedis()
    redis("ZADD", "z", -1.5, "a", 2, "b" * 2100)
    redis("XADD", "s", "1-2", "f", "v")
    rows = {key: value.hex() for key, (value, _) in redis.records.rows.items()}
    first = (1).to_bytes(8)
    assert rows[b"m" + first + layout.hashed(b"a")] == "4007ffffffffffff"
    assert rows[b"s" + first + first] == "9391c409" + "4007ffffffffffff61" + "9090"
    root = "9392c409" + "4007ffffffffffff61" + "c420c000000000000000" + "62" * 24 + "920102" + "920101"
    assert rows[layout.key_of(b"z")].endswith("93" + root + "0290")
    id_ = "00000000000000010000000000000002"
    assert rows[layout.key_of(b"s")].endswith(id_ + "939391c417" + id_ + "92c40166c40176" + "90900090")


@pytest.mark.parametrize("push", ["LPUSH", "RPUSH"])
def test_pushing_fills_pages_and_writes_a_large_element_once(push):
    redis = MemoryRedis()
    for number in range(390):
        redis(push, "k", job(number))
    assert count_of(redis, layout.ORDER) == 10
    redis = MemoryRedis(write_bytes_max=6000)
    assert [redis(push, "k", "x" * 5000) for _ in range(3)] == [1, 2, 3]


@pytest.mark.parametrize(
    ("words", "reply"),
    [
        (["LREM", "k", 1, job(LARGE // 2)], 1),
        (["LREM", "k", -1, job(7)], 1),
        (["LINSERT", "k", "AFTER", job(LARGE // 2), "new"], LARGE + 1),
    ],
)
def test_a_change_in_the_middle_of_a_list_moves_nothing(queue, words, reply):
    found, steps, _, writes = cost_of(queue, *words)
    assert (found, writes <= 4, steps < LARGE / 30) == (reply, True, True)


@pytest.mark.parametrize(
    "words",
    few(
        [["LRANGE", "k", 0, -1], ["LPOS", "k", "absent"], ["LREM", "k", 0, "absent"], ["RPOP", "k", LARGE]], 1
    ),
)
def test_a_walk_over_a_list_pauses(queue, words):
    _, steps, longest, _ = cost_of(queue, *words)
    assert longest < min(0.6 * steps, 550)


def test_trimming_writes_little_and_later_writes_free_the_rest(queue, monkeypatch):
    monkeypatch.setattr(tree, "FREED_WORK_MAX", 100)
    assert cost_of(queue, "LTRIM", "k", 9000, 9002)[3] < 120
    assert queue("LRANGE", "k", 0, -1) == [job(9000), job(9001), job(9002)]
    for _ in range(6):
        queue("LSET", "k", 0, "x")
    assert count_of(queue, layout.ORDER) == 0


def test_a_list_that_ends_with_garbage_is_left_to_the_sweep(queue):
    queue("LTRIM", "k", 1, 0)
    assert (count_of(queue, layout.KEYS), count_of(queue, layout.DROPPED)) == (0, 1)


@pytest.mark.slow
def test_ranks_and_counts_read_one_page_of_each_level(ranking):
    for words, reply in [
        (["ZRANK", "k", job(4000)], 4000),
        (["ZCOUNT", "k", "(10", 4000], 3990),
        (["ZRANGEBYSCORE", "k", 5, "inf", "LIMIT", 4000, 1], [job(4005)]),
    ]:
        found, steps, _, _ = cost_of(ranking, *words)
        assert (found, steps < 10) == (reply, True)


@pytest.mark.slow
def test_removing_a_large_range_of_scores_writes_little(ranking):
    removed, _, longest, writes = cost_of(ranking, "ZREMRANGEBYSCORE", "k", 1, 4990)
    assert (removed, writes < 700, longest < 700) == (4990, True, True)
    assert ranking("ZMSCORE", "k", job(0), job(1), job(2000)) == [Double(0), None, None]


@pytest.mark.parametrize("words", [["LRANGE", "k", 0, -1], ["LPOP", "k", LARGE]])
def test_a_reply_that_is_too_large_is_refused_early(queue, words):
    queue.database.limits = type(queue.database.limits)(reply_bytes_max=10_000)
    steps = queue.records.steps
    with pytest.raises(TooLarge, match="reply_bytes_max"):
        queue(*words)
    assert queue.records.steps - steps < 20


@pytest.mark.slow
def test_the_commands_of_a_transaction_share_the_bound_on_freeing(ranking):
    ranking("ZREMRANGEBYSCORE", "k", 1, 4990)
    ranking.database.freed_work, before = 0, len(ranking.records.rows)
    finish(run_multi(ranking.database, [[b"ZINCRBY", b"k", b"1", job(0)]] * 20))
    assert 300 < before - len(ranking.records.rows) < 700


def test_a_page_that_a_transaction_rewrites_counts_once():
    redis = MemoryRedis(write_bytes_max=60_000)
    pushes = [[b"RPUSH", b"k", job(number)] for number in range(1000)]
    assert finish(run_multi(redis.database, pushes)).endswith(b":1000\r\n")


def test_a_long_member_is_not_part_of_a_key():
    redis, one, other = MemoryRedis(), b"x" * 99_000 + b"1", b"x" * 99_000 + b"2"
    assert redis("ZADD", "k", 2, one, 2, other) == 2
    assert max(map(len, redis.records.rows)) < 400
    assert redis("ZSCAN", "k", 0, "MATCH", "*2") == [b"0", [other, b"2"]]
    assert [redis("ZRANK", "k", other), redis("ZREM", "k", one), redis("ZRANK", "k", other)] == [1, 1, 0]


def test_stream_ids_rise_when_the_clock_falls():
    redis = MemoryRedis()
    now_ms = redis.records.wall_ms
    assert redis("XADD", "k", "*", "f", "v") == b"%d-0" % now_ms
    redis.records.wall_offset_ms -= 5000
    redis("XTRIM", "k", "MAXLEN", 0)
    assert redis("XADD", "k", "*", "f", "v") == b"%d-1" % now_ms


def test_approximate_trimming_removes_whole_hundreds():
    redis = MemoryRedis()
    for _ in range(450):
        redis("XADD", "k", "*", "f", "v")
    trims = [[400], [10, "LIMIT", 199], [10], [0]]
    assert [redis("XTRIM", "k", "MAXLEN", "~", *words) for words in trims] == [0, 100, 300, 50]


def test_a_blocked_read_remembers_what_the_last_id_was():
    redis = MemoryRedis()
    redis("XADD", "k", "5-1", "f", "old")
    blocked = redis("XREAD", "BLOCK", 70, "STREAMS", "k", "absent", "$", "$")
    assert (blocked.keys, blocked.timeout_ms) == ([b"k", b"absent"], 70)
    redis("XADD", "k", "5-2", "f", "new")
    assert redis(*blocked.command) == [[b"k", [(b"5-2", [b"f", b"new"])]]]


def test_a_short_timeout_is_not_taken_as_for_ever():
    assert MemoryRedis()("BLPOP", "k", "0.0001").timeout_ms == 1


@pytest.mark.slow
def test_a_command_holds_few_of_the_large_pages_that_it_passes():
    redis, count = MemoryRedis(), 80
    for number in range(1, count + 1):
        redis("XADD", "s", number, "f", bytes(256 << 10))
        redis("ZADD", "z", number, b"%d" % number + bytes(256 << 10))
    between = [word for number in range(count) for word in (number + 0.5, number)]
    tracemalloc.start()
    removed_count = redis("XDEL", "s", *range(1, count + 1))
    reply = finish(run_multi(redis.database, [as_words(["ZADD", "z", *between])]))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (removed_count, b"write_bytes_max" in reply, redis("ZCARD", "z")) == (count, True, count)
    assert peak_bytes < 25 << 20
