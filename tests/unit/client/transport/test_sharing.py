"""Calls to several shards of one node share a request, but stay independent. Both clients, on real
sockets."""

import asyncio
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgpack
import pytest

from kvstore.client import (
    AsyncClient,
    Client,
    Conflict,
    IncrResult,
    Item,
    KvError,
    OutcomeUnknown,
    PutResult,
    op,
)
from kvstore.client.coalesce import OPS_MAX
from tests.support.live_cluster import SHARDS, Answer, Drop, LiveCluster, Seen, problem

BOTH = pytest.mark.parametrize("kind", ["blocking", "asyncio"])
type Calls = list[tuple[str, tuple[Any, ...], dict[str, Any]]]


@pytest.fixture
def cluster() -> Iterator[LiveCluster]:
    """One node leads all shards."""
    with LiveCluster(1) as made:
        yield made


def together(kind: str, cluster: LiveCluster, calls: Calls, timeout: float = 10.0) -> list[Any]:
    """Outcomes of concurrent calls. With threads, an extra call goes first so that they queue behind it."""
    if kind == "asyncio":

        async def run() -> list[Any]:
            async with AsyncClient(*cluster.endpoints, timeout=timeout) as client:
                await client.get("routes")
                made = (getattr(client, name)(*args, **more) for name, args, more in calls)
                return await asyncio.gather(*made, return_exceptions=True)

        return asyncio.run(run())
    with Client(*cluster.endpoints, timeout=timeout) as client, ThreadPoolExecutor(len(calls) + 2) as threads:
        client.get("routes")
        before = cluster.before

        def hold(seen: Seen) -> Answer | None:
            if "/hold" in seen.target:
                time.sleep(0.03)
            return None if before is None else before(seen)

        cluster.before = hold
        threads.submit(client.get, "hold")
        threads.submit(client.put, "hold", "v")
        made = [threads.submit(getattr(client, name), *args, **more) for name, args, more in calls]
        return [each.exception() or each.result() for each in made]


def keys_of(cluster: LiveCluster) -> list[str]:
    """One key of each shard."""
    return [cluster.key_of_shard(shard).decode() for shard in range(SHARDS)]


def shared(cluster: LiveCluster) -> list[list[dict[str, Any]]]:
    """The inner requests of each shared request."""
    return [msgpack.unpackb(seen.body)["requests"] for seen in cluster.requests("POST", "/v1/requests")]


def test_calls_of_one_moment_leave_in_one_request_for_each_node_that_leads() -> None:
    with LiveCluster(2) as cluster:
        calls: Calls = [("incr", (key,), {}) for key in keys_of(cluster) * 5]
        outcomes = together("asyncio", cluster, calls)
        assert sorted(result.value for result in outcomes) == sorted([1, 2, 3, 4, 5] * SHARDS)
        assert sorted(seen.node for seen in cluster.requests("POST", "/v1/requests")) == ["n1", "n2"]
        assert [len(asked) for asked in shared(cluster)] == [SHARDS // 2] * 2


@pytest.mark.slow
@BOTH
def test_each_call_has_the_result_of_its_own_and_an_identity_for_its_shard(
    kind: str, cluster: LiveCluster
) -> None:
    keys = keys_of(cluster)
    calls: Calls = [("put", (key, key), {}) for key in keys] + [("get", ("absent",), {})]
    *written, absent = together(kind, cluster, calls)
    assert [type(each) for each in written] == [PutResult] * SHARDS
    assert absent is None
    assert {key: cluster.keys[key.encode()].value.decode() for key in keys} == {key: key for key in keys}
    found = together(kind, cluster, [("get", (key,), {}) for key in keys])
    assert [each.text for each in found] == keys
    identities = [
        (each["headers"]["KV-Session"], each["headers"]["KV-Sequence"])
        for asked in shared(cluster)
        for each in asked
        if each["method"] != "GET" and b"get" not in each["body"]
    ]
    assert len(identities) == len(set(identities)) > 1


@BOTH
def test_a_slow_shard_holds_up_no_other(kind: str, cluster: LiveCluster) -> None:
    slow, *others = keys_of(cluster)
    are_done = threading.Event()

    def before(seen: Seen) -> Answer | None:
        is_slow = seen.target.startswith("/v1/kv/" + slow) or (
            seen.target == "/v1/batch" and slow.encode() in seen.body
        )
        if is_slow and not are_done.wait(5):
            return problem(500, "held-up")
        return None

    cluster.before = before

    async def run() -> None:
        async with AsyncClient(*cluster.endpoints, timeout=20.0) as client:
            await client.get("routes")
            late = asyncio.create_task(client.incr(slow))
            assert [each.value for each in await asyncio.gather(*map(client.incr, others))] == [1] * len(
                others
            )
            # Later calls do not wait for the slow shard either.
            assert [each.value for each in await asyncio.gather(*map(client.incr, others))] == [2] * len(
                others
            )
            assert not late.done()
            are_done.set()
            assert (await late).value == 1

    def run_threads() -> None:
        with Client(*cluster.endpoints, timeout=20.0) as client, ThreadPoolExecutor(8) as threads:
            client.get("routes")
            late = threads.submit(client.incr, slow)
            for count in (1, 2):
                assert [each.value for each in threads.map(client.incr, others)] == [count] * len(others)
            assert not late.done()
            are_done.set()
            assert late.result().value == 1

    asyncio.run(run()) if kind == "asyncio" else run_threads()


@pytest.mark.slow
@BOTH
def test_a_stream_cut_in_the_middle_applies_nothing_twice(kind: str, cluster: LiveCluster) -> None:
    lost, *others = keys_of(cluster)
    cuts = iter([True])

    def after(seen: Seen) -> Answer | None:
        """The increment was applied, but its answer and the rest of the stream are lost."""
        is_write = seen.method == "POST" and seen.target != "/v1/requests"
        if is_write and (lost in seen.target or lost.encode() in seen.body) and next(cuts, False):
            raise Drop
        return None

    cluster.after = after
    outcomes = together(kind, cluster, [("incr", (key,), {}) for key in (lost, *others) * 6])
    assert [type(each) for each in outcomes] == [IncrResult] * len(outcomes)
    assert next(cuts, None) is None
    for key in (lost, *others):
        assert cluster.keys[key.encode()].value == b"6"


@pytest.mark.slow
@BOTH
def test_one_shard_that_has_moved_is_asked_for_where_it_is(kind: str) -> None:
    with LiveCluster(2) as cluster:
        keys = keys_of(cluster)

        def before(seen: Seen) -> Answer | None:
            if "routes" not in seen.target:
                cluster.transfer(0, "n2")
            return None

        cluster.before = before
        outcomes = together(kind, cluster, [("incr", (key,), {}) for key in keys * 3])
        assert sorted(each.value for each in outcomes) == sorted([1, 2, 3] * SHARDS)


@BOTH
def test_one_call_that_is_refused_takes_no_other_with_it(kind: str, cluster: LiveCluster) -> None:
    first, *others = keys_of(cluster)
    calls: Calls = [("put", (key, "v"), {}) for key in others]
    refused, *done = together(kind, cluster, [("put", (first, "v"), {"if_revision": 99}), *calls])
    assert isinstance(refused, Conflict)
    assert [type(each) for each in done] == [PutResult] * len(others)


@pytest.mark.slow
@BOTH
def test_each_call_keeps_its_own_deadline(kind: str, cluster: LiveCluster) -> None:
    slow, other, *_ = keys_of(cluster)
    is_late = threading.Event()

    def before(seen: Seen) -> Answer | None:
        if seen.target != "/v1/requests" and (slow in seen.target or slow.encode() in seen.body):
            is_late.wait(5)
        return None

    cluster.before = before
    threading.Timer(0.6, is_late.set).start()
    calls: Calls = [("incr", (slow,), {"timeout": 0.2}), ("incr", (slow,), {}), ("incr", (other,), {})]
    short, long, quick = together(kind, cluster, calls)
    assert isinstance(short, OutcomeUnknown)
    assert isinstance(long, IncrResult)
    assert quick.value == 1


async def test_cancelled_call_takes_none_of_other_shards_with_it(cluster: LiveCluster) -> None:
    is_cancelled = threading.Event()
    cluster.before = lambda seen: (
        None if seen.method == "GET" or is_cancelled.wait(5) else problem(500, "late")
    )
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as client:
        await client.get("routes")
        tasks = [asyncio.create_task(client.incr(key)) for key in keys_of(cluster)]
        while not cluster.requests("POST", "/v1/requests"):
            await asyncio.sleep(0)
        tasks[0].cancel()
        tasks[2].cancel()
        await asyncio.sleep(0)
        is_cancelled.set()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(each) for each in outcomes[1::2]] == [IncrResult] * 2
    assert [type(each) for each in outcomes[::2]] == [asyncio.CancelledError] * 2


async def test_the_caller_that_comes_first_can_be_cancelled_before_anything_is_sent(
    cluster: LiveCluster,
) -> None:
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as client:
        await client.get("routes")
        first, *others = [asyncio.create_task(client.incr(key)) for key in keys_of(cluster)]
        asyncio.get_running_loop().call_soon(first.cancel)
        assert [each.value for each in await asyncio.gather(*others)] == [1] * (SHARDS - 1)
        assert first.cancelled()
        assert (await client.incr(keys_of(cluster)[0])).value == 1


@pytest.mark.slow
def test_too_many_calls_for_one_request_are_sent_in_several(cluster: LiveCluster) -> None:
    keys = keys_of(cluster)
    outcomes = together("asyncio", cluster, [("incr", (key,), {}) for key in keys * OPS_MAX])
    assert not [each for each in outcomes if isinstance(each, BaseException)]
    assert {cluster.keys[key.encode()].value for key in keys} == {b"%d" % OPS_MAX}
    counts = [sum(len(msgpack.unpackb(each["body"])["ops"]) for each in asked) for asked in shared(cluster)]
    assert max(counts) == OPS_MAX


def test_large_values_are_sent_in_several_requests(cluster: LiveCluster) -> None:
    value = "x" * (200 << 10)
    keys = keys_of(cluster) * 3
    outcomes = together("asyncio", cluster, [("put", (key, value), {}) for key in keys])
    assert not [each for each in outcomes if isinstance(each, BaseException)]
    sizes = [len(seen.body) for seen in cluster.requests("POST", "/v1/requests")]
    assert len(sizes) > 2
    assert max(sizes) < 1 << 20


@pytest.mark.slow
@BOTH
def test_the_calls_of_a_refused_shared_request_are_sent_one_by_one(kind: str, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(400, "invalid-argument") if seen.target == "/v1/requests" else None
    for count in range(1, 3):
        outcomes = together(kind, cluster, [("incr", (key,), {}) for key in keys_of(cluster) * 4])
        assert sorted(each.value for each in outcomes) == sorted(
            number + 4 * (count - 1) for number in [1, 2, 3, 4] * SHARDS
        )


@pytest.mark.slow
@BOTH
def test_transactions_of_one_moment_share_a_request(kind: str, cluster: LiveCluster) -> None:
    keys = keys_of(cluster)
    calls: Calls = [("commit", ([], [op.incr(key)]), {}) for key in keys * 3]
    outcomes = together(kind, cluster, calls)
    assert sorted(each.results[0].value for each in outcomes) == sorted([1, 2, 3] * SHARDS)
    if kind == "asyncio":
        assert [len(asked) for asked in shared(cluster)] == [len(calls)]


@pytest.mark.slow
@BOTH
def test_an_answer_that_nobody_understands_is_asked_for_again(kind: str, cluster: LiveCluster) -> None:
    nonsense = iter([b"\xc1", msgpack.packb([0, "200", b"", b""]), msgpack.packb([99, 200, b"", b"{}"])])

    def before(seen: Seen) -> Answer | None:
        if seen.target == "/v1/requests" and (piece := next(nonsense, None)) is not None:
            return Answer(200, headers={"Content-Type": "application/msgpack"}, raw=piece)
        return None

    cluster.before = before
    outcomes = together(kind, cluster, [("incr", (key,), {}) for key in keys_of(cluster)])
    assert [each.value for each in outcomes] == [1] * SHARDS


@pytest.mark.slow
@BOTH
def test_a_node_that_refuses_all_of_them_is_not_taken_for_their_fault(
    kind: str, cluster: LiveCluster
) -> None:
    refusals = iter([problem(503, "not-ready"), problem(400, "invalid-argument"), problem(413, "too-large")])

    def before(seen: Seen) -> Answer | None:
        return next(refusals, None) if seen.target == "/v1/requests" else None

    cluster.before = before
    for count in (1, 2, 3):
        outcomes = together(kind, cluster, [("incr", (key,), {}) for key in keys_of(cluster)])
        assert [each.value for each in outcomes] == [count] * SHARDS


def test_items_read_together_are_those_read_alone(cluster: LiveCluster) -> None:
    with Client(*cluster.endpoints) as client:
        for key in keys_of(cluster):
            client.put(key, json.dumps(key), content_type="application/json")
        alone = [client.get(key) for key in keys_of(cluster)]
    shared_items = together("asyncio", cluster, [("get", (key,), {}) for key in keys_of(cluster)])
    assert shared_items == alone
    assert {type(each) for each in shared_items} == {Item}
    assert not [each for each in shared_items if isinstance(each, KvError)]
