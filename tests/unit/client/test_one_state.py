"""A transaction's function sees one state, in both clients."""

# ruff: noqa: F811 - the fixtures are imported

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import msgpack
import pytest

from kvstore import levels
from kvstore.base.config import Limits
from kvstore.client import AsyncClient, Client, Conflict, OutOfRange, TooLarge, op
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import Answer, LiveCluster


@pytest.fixture
def other(cluster):
    with Client(*cluster.endpoints, timeout=600) as client:
        yield client


@pytest.fixture
def pair(cluster, other):
    """Two keys in different shards, whose sum is always 0."""
    keys = cluster.key_of_shard(0), cluster.key_of_shard(1)
    other.commit([], [op.put(key, "0") for key in keys])
    return keys


def transfer(other, pair):
    other.commit([], [op.incr(pair[0], -1), op.incr(pair[1], 1)])


def bodies(cluster):
    return [msgpack.unpackb(seen.body) for seen in cluster.requests("POST", "/v1/txn")]


def passes_on(read):
    return int(read().value)


def swallows(read):
    with suppress(Conflict):
        return int(read().value)
    return 1000


def wraps(read):
    try:
        return int(read().value)
    except Conflict as error:
        raise LookupError("no such account") from error


def groups(read):
    try:
        return int(read().value)
    except Conflict as error:
        raise ExceptionGroup("tasks", [error]) from None


HANDLINGS = pytest.mark.parametrize("handling", [passes_on, swallows, wraps, groups])


@HANDLINGS
def test_a_run_whose_read_has_met_a_conflict_is_repeated(kv, other, pair, handling):
    runs = []

    def total(t):
        first = int(t.get(pair[0]).value)
        runs.append(first)
        if len(runs) == 1:
            transfer(other, pair)
        return first + handling(lambda: t.get(pair[1]))

    assert kv.transact(total) == 0
    assert runs == [0, -1]


@HANDLINGS
def test_a_block_whose_read_has_met_a_conflict_ends_with_it(kv, other, pair, handling):
    def block():
        with kv.txn() as t:
            t.get(pair[0])
            transfer(other, pair)
            t.put("seen", str(handling(lambda: t.get(pair[1]))))

    with pytest.raises(Conflict, match=pair[0].decode()) as caught:
        block()
    assert caught.value.fields["key"] == pair[0].decode()
    assert other.get("seen") is None


def test_an_interrupt_passes_a_void_run(cluster, other, pair):
    def interrupted(t):
        t.get(pair[0])
        transfer(other, pair)
        swallows(lambda: t.get(pair[1]))
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), Client(*cluster.endpoints, timeout=600) as kv:
        kv.transact(interrupted)
    assert other.get(pair[1]).text == "1"


def test_an_error_that_rests_on_one_state_is_passed_on(kv, other, pair):
    def refuses(t):
        t.get_all(*pair)
        transfer(other, pair)
        raise LookupError

    with pytest.raises(LookupError):
        kv.transact(refuses)
    assert other.get(pair[1]).text == "1"


def test_a_function_that_only_reads_needs_no_commit(kv, other, pair, cluster):
    def total(t):
        found = sum(int(item.value) for item in t.get_all(*pair))
        transfer(other, pair)
        cluster.seen.clear()
        return found

    assert kv.transact(total) == 0
    assert not bodies(cluster)


def test_the_rule_ends_at_the_first_commit_that_wrote(kv, other, pair):
    def body(t):
        t.get(pair[0])
        t.incr("runs")
        t.commit()
        transfer(other, pair)
        return t.get(pair[1]).text

    assert kv.transact(body) == "1"
    assert other.get("runs").text == "1"


def test_a_commit_without_writes_does_not_end_the_rule(kv, other, pair):
    t = kv.txn()
    t.get(pair[0])
    t.commit()
    transfer(other, pair)
    with pytest.raises(Conflict):
        t.get(pair[1])


@pytest.mark.parametrize("change", ["put", "delete", "come and go"])
def test_a_late_read_notices_any_change_of_its_key(kv, other, cluster, change):
    first, second, late = (
        cluster.key_of_shard(shard, name) for shard, name in ((0, "a"), (1, "b"), (1, "c"))
    )
    other.commit([], [op.put(first, "0"), op.put(second, "0")])
    if change == "delete":
        other.put(late, "0")
    t = kv.txn()
    t.get(first), t.get(second)
    if change == "come and go":
        other.put(late, "0")
    other.commit([], [op.put(first, "1"), op.put(late, "1") if change == "put" else op.delete(late)])
    with pytest.raises(Conflict):
        t.get(late)


@pytest.mark.parametrize("exist", [True, False])
def test_the_compares_of_many_reads_grow_with_their_number(kv, cluster, exist):
    keys = [b"key/%d" % number for number in range(100)]
    cluster.fill(dict.fromkeys(keys if exist else (), b"1"))
    assert kv.transact(lambda t: sum(t.get(key) is not None for key in keys)) == len(keys) * exist
    assert sum(len(body["if"]) for body in bodies(cluster)) < len(keys)


def test_reads_without_compares_have_the_same_limit():
    with LiveCluster(limits=Limits(txn_ops_max=8)) as cluster, Client(*cluster.endpoints, timeout=600) as kv:
        assert kv.transact(lambda t: [t.get(f"{{a}}{number}") for number in range(8)]) == [None] * 8
        with pytest.raises(TooLarge, match="txn_ops_max"):
            kv.transact(lambda t: [t.get(f"{{a}}{number}") for number in range(9)])


def old_answer(seen):
    """Release 0.10 gives no TTL in the results of a transaction."""
    if seen.target != "/v1/txn":
        return None
    content = msgpack.unpackb(seen.response.body)
    for result in content["results"]:
        result.pop("ttl_ms", None)
    return Answer(200, {name: content[name] for name in ("succeeded", "results", "revisions")})


@pytest.mark.parametrize("after", [None, old_answer], ids=["new", "old"])
def test_every_read_gives_the_ttl_and_the_type(kv, other, cluster, after):
    for key in "abcd":
        other.put(key, "1", ttl=1000, content_type="text/csv")
    other.put("plain", "1")
    cluster.after = after
    *timed, plain = kv.transact(lambda t: [t.get("a"), t.get("b"), *t.get_all("c", "d", "plain")])
    assert [(round(item.ttl_s, -3), item.content_type) for item in timed] == [(1000, "text/csv")] * 4
    assert (plain.ttl_s, plain.content_type) == (None, other.get("plain").content_type)


def test_plain_gets_from_an_old_node_are_checked(kv, other, pair, cluster):
    def before_the_gets(seen):
        if seen.target == "/v1/batch":
            cluster.before = None
            transfer(other, pair)

    cluster.before, cluster.after = before_the_gets, old_answer
    with pytest.raises(Conflict):
        kv.txn().get_all(*pair)


def at_level_9(headers):
    def rewrite(seen):
        if seen.target != "/v1/routes":
            return None
        routes = json.loads(seen.response.body) | {"feature_level": levels.OLDEST}
        return Answer(200, routes, {"KV-Cluster": routes["cluster"]} | headers)

    return rewrite


def test_below_level_10_single_reads_are_checked_without_locks(kv, other, pair, cluster):
    cluster.after = at_level_9({})
    other.put("third", "0")
    cluster.seen.clear()
    t = kv.txn()
    t.get(pair[0]), t.get("third")
    assert not bodies(cluster)
    transfer(other, pair)
    with pytest.raises(Conflict):
        t.get(pair[1])


@pytest.mark.parametrize("case", ["standby", "absent"])
def test_below_level_10_gets_do_not_vouch_for_a_standby_or_an_absent_key(kv, pair, cluster, case):
    cluster.after = at_level_9({"KV-Standby": "1"} if case == "standby" else {})
    cluster.seen.clear()
    kv.transact(lambda t: (t.get(pair[0] if case == "standby" else "none"), t.get(pair[1])))
    assert [len(body["if"]) for body in bodies(cluster)] == [1]


def test_a_transaction_shows_the_ttl_and_type_of_its_own_writes(kv):
    kv.put("count", "1", ttl=1000, content_type="text/csv")
    with kv.txn() as t:
        t.put("new", "1", ttl=1000, content_type="text/csv")
        t.incr("count")
        items = t.get_all("new", "count")
    shown = [
        (item.value, round(item.ttl_s, -3), item.content_type)
        for item in (*items, *kv.get_all("new", "count"))
    ]
    assert shown == [(b"1", 1000, "text/csv"), (b"2", 1000, "text/csv")] * 2


def test_values_beyond_the_bound_of_one_request_are_read_apart(kv, cluster):
    values = {b"{large}%d" % number: bytes(1 << 20) for number in range(5)}
    for key, value in values.items():
        cluster.fill({key: value})
    assert [item.value for item in kv.transact(lambda t: t.get_all(*values))] == [*values.values()]


def test_threads_of_one_transaction_see_one_state(other, pair, cluster):
    def after_the_first_read(seen):
        if seen.method == "GET" and seen.target.startswith("/v1/kv/"):
            cluster.after = None
            transfer(other, pair)

    cluster.after = after_the_first_read
    with ThreadPoolExecutor(2) as threads:
        assert other.transact(lambda t: sum(int(item.value) for item in threads.map(t.get, pair))) == 0


async def test_reads_that_begin_together_share_one_request(pair, cluster):
    async with AsyncClient(*cluster.endpoints, timeout=600) as kv:
        cluster.seen.clear()
        items = await kv.transact(lambda t: asyncio.gather(*map(t.get, pair)))
    assert [item.key for item in items] == [*pair]
    assert (len(bodies(cluster)), cluster.requests("GET")) == (1, [])


async def test_a_read_may_overlap_the_commit(pair, cluster):
    async def body(t):
        await t.get(pair[0])
        late = asyncio.ensure_future(t.get(pair[1]))
        await asyncio.sleep(0)
        t.put(pair[0], "1")
        return late

    async with AsyncClient(*cluster.endpoints, timeout=600) as kv:
        assert (await (await kv.transact(body))).text == "0"


async def test_a_refused_key_fails_only_its_own_read(pair, cluster):
    async with AsyncClient(*cluster.endpoints, timeout=600) as kv, kv.txn() as t:
        good, bad = await asyncio.gather(t.get(pair[0]), t.get("k" * 5000), return_exceptions=True)
    assert good.text == "0"
    assert isinstance(bad, TooLarge)


def test_a_conflict_in_a_namespace_names_the_key_as_the_program_knows_it(kv, other):
    t = kv.namespace("shop/").txn()
    t.get_all("user", "seats", "wallet")
    t.put("order", "")
    other.put("shop/seats", "0")
    with pytest.raises(Conflict, match="key 'seats'"):
        t.commit()


def test_a_failed_operation_names_its_key(kv):
    with pytest.raises(OutOfRange, match="key 'seats'") as caught:
        kv.commit([], [op.incr("sold"), op.incr("seats", -1, min=0)])
    assert caught.value.fields["key"] == "seats"
