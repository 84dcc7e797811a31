"""`t.scan` and `t.count`, in both clients."""

# ruff: noqa: F811 - the fixtures are imported

import asyncio
from random import Random

import pytest

from kvstore.client import AsyncClient, Client, Conflict, InvalidArgument, TooLarge, op, when_range
from kvstore.client.transactions import commit
from tests.support.either_client import cluster, kv  # noqa: F401


@pytest.fixture
def other(cluster):
    with Client(*cluster.endpoints, timeout=600) as client:
        yield client


@pytest.fixture(params=["r/", "r/{a}/"])
def prefix(request, other):
    other.commit([], [op.put(request.param + name, name) for name in "bdf"])
    return request.param


def commits(kv, read, change):
    """Whether a transaction that has made this read can still write after the change."""
    try:
        with kv.txn() as t:
            read(t)
            change()
            t.put("done", "")
    except Conflict:
        return False
    return True


def test_a_scan_conflicts_with_a_key_that_has_come_gone_or_changed(kv, other, prefix):
    def scan(t):
        t.scan(prefix=prefix)

    assert commits(kv, scan, lambda: other.put("r0", ""))
    assert not commits(kv, scan, lambda: other.put(prefix + "c", ""))
    assert not commits(kv, scan, lambda: other.delete(prefix + "c"))
    assert not commits(kv, scan, lambda: other.put(prefix + "b", "new"))
    assert not commits(
        kv, scan, lambda: other.commit([], [op.delete(prefix + "b"), op.put(prefix + "c", "")])
    )


@pytest.mark.parametrize(("reverse", "inside", "outside"), [(False, "a", "e"), (True, "g", "c")])
def test_with_a_limit_only_the_range_up_to_the_last_row_counts(kv, other, prefix, reverse, inside, outside):
    def scan(t):
        assert len(t.scan(prefix=prefix, limit=2, reverse=reverse)) == 2

    assert commits(kv, scan, lambda: other.put(prefix + outside, ""))
    assert not commits(kv, scan, lambda: other.put(prefix + inside, ""))


def test_a_count_conflicts_with_no_changed_value(kv, other, prefix):
    def count(t):
        t.put(prefix + "b", "own")
        t.count(prefix=prefix)

    assert commits(kv, count, lambda: other.commit([], [op.put(prefix + name, "new") for name in "bd"]))
    assert not commits(kv, count, lambda: other.put(prefix + "c", ""))
    assert not commits(
        kv, count, lambda: other.commit([], [op.delete(prefix + "b"), op.put(prefix + "e", "")])
    )


def test_a_conflict_names_the_range_as_its_program_does(kv, other):
    def block():
        with kv.namespace("shop/").txn() as t:
            t.count(prefix="seat/")
            other.put("shop/seat/1", "")
            t.put("seat/2", "")

    with pytest.raises(Conflict, match="range.*'seat/'"):
        block()


def test_later_reads_show_the_state_of_the_range(kv, other, prefix):
    seen = []

    def body(t):
        count = t.count(prefix=prefix)
        if not seen:
            other.commit([], [op.put(prefix + "c", ""), op.put("total", "4")])
        seen.append(count)
        return count, t.get("total").text

    other.put("total", "3")
    assert kv.transact(body) == (4, "4")
    assert seen == [3, 4]


def test_ranges_show_what_a_dict_with_the_same_writes_would(kv, other):
    rng, names = Random(7), [f"k/{number}" for number in range(8)]
    stored = {name: "1" for name in names[::2]}
    other.commit([], [op.put(f"app/{name}", value) for name, value in stored.items()] + [op.put("app0", "")])

    def body(t):
        for _ in range(6):
            name = rng.choice(names)
            match rng.randrange(3):
                case 0:
                    t.put(name, stored.setdefault(name, "7"))
                case 1:
                    t.delete(name)
                    stored.pop(name, None)
                case 2:
                    t.incr(name)
                    stored[name] = str(int(stored.get(name, 0)) + 1)
            start, end, after = (rng.choice([None, None, *names]) for _ in range(3))
            start, end = (end, start) if start and end and start > end else (start, end)
            limit, reverse = rng.choice([None, 0, 1, 2, 3]), rng.random() < 0.5
            within = [key for key in sorted(stored, reverse=reverse) if (start or "") <= key < (end or "z")]
            assert t.count(start=start, end=end) == len(within)
            behind = [key for key in within if not after or (key < after if reverse else key > after)]
            rows = t.scan(prefix="k/", start=start, end=end, after=after, limit=limit, reverse=reverse)
            assert [(row.key.decode(), row.text) for row in rows] == [(k, stored[k]) for k in behind[:limit]]

    for _ in range(8):
        kv.namespace("app/").transact(body)
    assert {item.key.decode(): item.text for item in other.namespace("app/").scan()} == stored


def test_rows_are_the_items_of_gets(kv, other):
    other.put("r/a", "1", ttl="1h", content_type="text/plain")
    other.put("r/b", "2")
    rows = kv.transact(lambda t: t.scan(prefix="r/"))
    assert rows == other.get_all("r/a", "r/b")
    assert [(row.ttl_s is None, row.content_type) for row in rows] == [
        (False, "text/plain"),
        (True, other.get("r/b").content_type),
    ]


def test_the_stores_own_keys_are_left_out(kv, other):
    other.commit([], [op.put(key, "") for key in ("A", "_mine", "z")])
    other.queue("jobs").put("job")

    def body(t):
        t.put("zz", "")
        return [row.key for row in t.scan(reverse=True, limit=9)], t.count()

    with other.lock("door"):
        assert kv.transact(body) == ([b"zz", b"z", b"_mine", b"A"], 4)
        with pytest.raises(InvalidArgument, match="own keys"):
            kv.transact(lambda t: t.count(prefix="_locks/"))
        with pytest.raises(InvalidArgument, match="own keys"):
            kv.commit([when_range(prefix="_locks/").count.eq(1)], [])


def test_rows_count_against_the_limit_and_a_count_does_not(cluster, other):
    with other.batch() as batch:
        for number in range(2600):
            batch.put(f"r/{number}", "")
    assert other.transact(lambda t: t.count(prefix="r/")) == 2600
    assert len(other.transact(lambda t: t.scan(prefix="r/", limit=1000))) == 1000
    with pytest.raises(TooLarge, match=r"2001 .*by a scan.*txn_ops_max is 1024"):
        other.transact(lambda t: t.scan(prefix="r/"))


def test_a_commit_can_count_without_reading(kv):
    shop = kv.namespace("shop/")
    kv.put("shop0", "")
    has_room = [when_range(prefix="seat/").count.lt(2), when_range().count.le(2)]
    assert [bool(shop.commit(has_room, [op.put(f"seat/{each}", "")])) for each in "abc"] == [
        True,
        True,
        False,
    ]


def test_a_commit_inside_the_function_ends_its_ranges(kv, prefix):
    def body(t):
        t.count(prefix=prefix)
        t.put(prefix + "x", "")
        t.commit()
        t.put(prefix + "y", str(len(t.scan(prefix=prefix))))

    kv.transact(body)
    assert kv.get(prefix + "y").text == "4"


def test_a_scan_after_a_commit_shows_one_newer_state(kv, other, prefix):
    with kv.txn() as t:
        t.get(prefix + "d")
        t.delete(prefix + "b")
        t.commit()
        other.commit([], [op.put(prefix + name, "new") for name in "bdf"])
        assert [row.text for row in t.scan(prefix=prefix, limit=3)] == ["new"] * 3


async def test_a_scan_shows_the_writes_of_another_task_wholly_or_not_at_all(cluster, prefix):
    async def move(t):
        for _ in range(3):
            await asyncio.sleep(0)
        t.delete(prefix + "b")
        t.put(prefix + "c", "c")

    async with AsyncClient(*cluster.endpoints, timeout=600) as kv, kv.txn() as t:
        rows, _ = await asyncio.gather(t.scan(prefix=prefix, limit=2), move(t))
    assert [row.text for row in rows] == ["c", "d"]


def test_the_name_of_a_range_is_no_longer_than_a_key(cluster):
    compare = {"prefix": "a" * 5000, "count": {"eq": 0}}
    with Client(*cluster.endpoints) as kv, pytest.raises(TooLarge):
        kv.fetch("POST", "/v1/txn", {"if": [compare]})


def test_a_commit_that_is_routed_by_no_key_still_knows_what_it_writes():
    call = commit([when_range(end="m").count.lt(9)], [op.put("a", "")], [])
    assert [*call.written.keys] == [b"a"]


@pytest.mark.parametrize(
    "bounds", [{"start": "r/3", "end": "r/1"}, {"prefix": "r/", "end": "2"}, {"prefix": "r/", "start": "s"}]
)
def test_bounds_that_contradict_each_other_are_refused(other, bounds):
    for call in (
        lambda: when_range(**bounds),
        lambda: other.namespace("shop/").transact(lambda t: t.count(**bounds)),
        lambda: other.fetch("POST", "/v1/txn", {"if": [{**bounds, "count": {"lt": 1}}]}),
    ):
        with pytest.raises(InvalidArgument, match="whole keys"):
            call()


def test_a_generator_is_no_function_of_a_transaction(other):
    def body(t):
        yield t.put("k", "")

    with pytest.raises(TypeError, match="generator"):
        other.transact(body)
