"""Leases, locks, elections, transactions and watches of both clients, on real sockets."""

# ruff: noqa: PT012 - what the end of a block raises is what many of these are about.

import asyncio
import gc
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.client import (
    AsyncClient,
    Client,
    Conflict,
    Delete,
    Expire,
    InvalidArgument,
    KvError,
    LeaseNotFound,
    Locked,
    LockLost,
    Progress,
    Put,
    ReadTimeout,
    Resynced,
    Unavailable,
    op,
    when,
)
from kvstore.client.blocking import txn
from kvstore.client.blocking.coordination import Held
from tests.support.live_cluster import Answer, Drop, LiveCluster, Seen
from tests.support.processes import until


@pytest.fixture
def cluster() -> Iterator[LiveCluster]:
    with LiveCluster(3) as made:
        yield made


@pytest.fixture
def kv(cluster: LiveCluster) -> Iterator[Client]:
    with Client(*cluster.endpoints, timeout=10.0) as client:
        yield client


def cut_off(cluster: LiveCluster) -> None:
    """From now on, no renewal reaches the cluster."""

    def refuse(seen: Seen) -> Answer | None:
        if "keepalive" in seen.target:
            raise Drop
        return None

    cluster.before = refuse


# Watches.


def assert_all_in_order(cluster: LiveCluster, changes: list[Any]) -> None:
    """Check the events of the puts to w/0 … w/19. A watch keeps the order only within each shard."""
    watched = [change.key for change in changes if isinstance(change, Put)]
    written = [b"w/%d" % number for number in range(20)]
    assert sorted(watched, key=cluster.map.shard_of) == sorted(written, key=cluster.map.shard_of)


async def test_a_watch_delivers_every_change_over_cut_streams(cluster: LiveCluster) -> None:
    cluster.cuts_watch = lambda line: line % 5 == 4
    async with (
        AsyncClient(*cluster.endpoints, timeout=10.0) as kv,
        kv.watch(prefix="w/", timeout=10.0) as watch,
    ):
        for number in range(20):
            await kv.put(f"w/{number}", str(number))
            await kv.put("other", "x")
        seen = [await anext(watch) for _ in range(20)]
        assert_all_in_order(cluster, seen)
        assert watch.pos == seen[-1].pos
        assert await watch.next(timeout=0.05) is None


def test_a_blocking_watch_delivers_every_change_over_cut_streams(kv: Client, cluster: LiveCluster) -> None:
    cluster.cuts_watch = lambda line: line % 5 == 4
    with kv.watch(prefix="w/", timeout=10.0) as watch:
        for number in range(20):
            kv.put(f"w/{number}", str(number))
            kv.put("other", "x")
        seen = [next(watch) for _ in range(20)]
        assert_all_in_order(cluster, seen)
        assert watch.pos == seen[-1].pos
        begun = time.monotonic()
        assert watch.next(timeout=0.05) is None
        assert time.monotonic() - begun < 3.0


async def test_a_wait_that_was_cancelled_loses_nothing(cluster: LiveCluster) -> None:
    async with AsyncClient(*cluster.endpoints) as kv, kv.watch(key="k") as watch:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await anext(watch)
        await kv.put("k", "1")
        change = await anext(watch)
        assert isinstance(change, Put)
        assert change.text == "1"


@pytest.mark.slow
def test_a_list_and_a_watch_from_its_position_miss_nothing(kv: Client) -> None:
    kv.put("cfg/a", "1")
    scan = kv.scan(prefix="cfg/")
    assert [item.key for item in scan] == [b"cfg/a"]
    kv.put("cfg/b", "2")
    kv.delete("cfg/a")
    with kv.watch(prefix="cfg/", from_=scan.pos, prev=True, timeout=10.0) as watch:
        first, second = next(watch), next(watch)
    assert isinstance(first, Put)
    assert (first.key, first.prev) == (b"cfg/b", None)
    assert isinstance(second, Delete)
    assert second.prev is not None
    assert second.prev.value == b"1"


@pytest.mark.slow
def test_a_watch_resyncs_where_history_is_gone(kv: Client, cluster: LiveCluster) -> None:
    kv.put("cfg/a", "1")
    with kv.watch(prefix="cfg/", snapshot=True, timeout=10.0) as watch:
        first = next(watch)
        assert isinstance(first, Resynced)
        assert [item.value for item in first.items] == [b"1"]
        old = watch.pos
    for _ in range(3):
        kv.put("cfg/a", "2")
        cluster.advance(3600)
    with kv.watch(prefix="cfg/", from_=old, timeout=10.0) as watch:
        again = next(watch)
        assert isinstance(again, Resynced)
        assert [item.value for item in again.items] == [b"2"]
        kv.put("cfg/b", "3")
        assert isinstance(next(watch), Put)


def test_a_watch_ends_when_another_thread_closes_it(kv: Client) -> None:
    with kv.watch(prefix="") as watch:
        threading.Timer(0.1, watch.close).start()
        assert list(watch) == []


def test_a_watch_ends_when_its_client_is_closed(kv: Client) -> None:
    watch = kv.watch(prefix="")
    watch.begin()
    threading.Timer(0.1, kv.close).start()
    begun = time.monotonic()
    with pytest.raises(Unavailable):
        next(watch)
    assert time.monotonic() - begun < 10.0


async def test_a_watch_that_is_left_closes_its_connection(cluster: LiveCluster) -> None:
    async with AsyncClient(*cluster.endpoints) as kv:
        await kv.put("a", "1")
        watch = kv.watch(prefix="", snapshot=True)
        async for _ in watch:
            break
        await watch.begin()
        watch.close()
        assert [change async for change in watch] == []
    with pytest.raises(Unavailable):
        await kv.watch(prefix="").begin()


@pytest.mark.slow
def test_a_watch_can_show_that_it_lives(kv: Client, cluster: LiveCluster) -> None:
    with kv.watch(prefix="quiet/", progress=True, timeout=10.0) as watch:
        for _ in range(2):
            cluster.advance(11)
            assert isinstance(next(watch), Progress)


@pytest.mark.slow
@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("make", [Client, AsyncClient])
def test_a_watch_that_is_refused_leaves_no_trace(make: Any) -> None:
    with pytest.raises(InvalidArgument, match="timeout"):
        make("127.0.0.1:1").watch(key="k", timeout="soon")
    gc.collect()


def test_a_watch_of_nobody_fails_in_time() -> None:
    with Client("127.0.0.1:1", timeout=0.3) as kv, pytest.raises(Unavailable):
        next(kv.watch(prefix=""))


@pytest.mark.slow
def test_keys_expire_where_a_watch_sees_it(kv: Client, cluster: LiveCluster) -> None:
    with kv.watch(key="t", timeout=10.0) as watch:
        kv.put("t", "1", ttl=1)
        cluster.advance(1)
        put, expire = next(watch), next(watch)
    assert isinstance(put, Put)
    assert isinstance(expire, Expire)
    assert kv.get("t") is None


def test_a_long_poll_ends_with_the_next_change(kv: Client) -> None:
    with pytest.raises(ReadTimeout):
        kv.wait_for("k", wait=0.05)
    threading.Timer(0.1, lambda: kv.put("k", "1")).start()
    item = kv.wait_for("k", wait=5.0)
    assert item is not None
    threading.Timer(0.1, lambda: kv.delete("k")).start()
    assert kv.wait_for("k", revision=item.revision, wait=5.0) is None


# Leases.


def test_the_end_of_a_block_leaves_a_later_lease_of_the_same_id_alone(kv: Client) -> None:
    with pytest.raises(LeaseNotFound), kv.grant(0.3, "worker") as lease:
        kv.revoke("worker")
        assert lease.lost.wait(10.0)
        kv.grant(30, "worker")
    assert kv.lease_info("worker").ttl_s == 30
    with kv.grant(30, "other") as lease:
        assert lease.revoke()
        kv.grant(40, "other")
    assert kv.lease_info("other").ttl_s == 40


def test_a_block_that_has_not_noticed_its_loss_leaves_the_later_lease_alone_too(kv: Client) -> None:
    with kv.grant(30, "worker") as lease:
        kv.revoke("worker")
        kv.grant(40, "worker")
    assert (lease.revoke(), kv.lease_info("worker").ttl_s) == (False, 40)


def test_a_lease_can_be_kept_by_hand(kv: Client) -> None:
    lease = kv.grant(5.0, "mine")
    assert lease.id == "mine"
    assert 4.5 < lease.keep_alive() <= 5.0
    assert lease.revoke()
    assert lease.remaining == 0.0


# Locks and elections.


async def test_a_lock_is_held_by_one_at_a_time_in_the_order_of_coming(cluster: LiveCluster) -> None:
    fences: list[int] = []
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as kv:
        inside = 0

        async def work() -> None:
            nonlocal inside
            async with kv.lock("jobs", ttl=5) as held:
                inside += 1
                assert inside == 1
                assert held.is_held
                await asyncio.sleep(0.01)
                fences.append(held.fence)
                inside -= 1

        async with asyncio.TaskGroup() as tasks:
            for _ in range(5):
                tasks.create_task(work())
    assert fences == sorted(set(fences))
    assert len(fences) == 5


def test_a_lock_that_is_held_elsewhere_is_not_taken(kv: Client) -> None:
    with kv.lock("jobs", ttl=5), pytest.raises(Locked), kv.lock("jobs", wait=0):
        pytest.fail("two hold one lock")
    with kv.lock("jobs", wait=0) as held:
        held.check()
    assert kv.get("_locks/jobs") is None


async def cancel_at(moment: asyncio.Event, work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.create_task(work)
    await moment.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_lock_call_that_is_cancelled_gives_back_what_it_was_granted(cluster: LiveCluster) -> None:
    granted = asyncio.Event()
    loop = asyncio.get_running_loop()
    answers = []

    def hold_back(seen: Seen) -> Answer | None:
        if seen.method == "POST" and seen.target == "/v1/locks/jobs" and not answers:
            answers.append(seen)
            loop.call_soon_threadsafe(granted.set)
            time.sleep(0.3)
        return None

    cluster.after = hold_back
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as kv:

        async def work() -> None:
            async with kv.lock("jobs", ttl=60):
                pytest.fail("it was cancelled")

        await cancel_at(granted, work())
        async with kv.lock("jobs", ttl=5, wait=5) as held:
            assert held.is_held, "long before the TTL of the first has passed"


async def test_a_block_that_is_cancelled_while_it_gives_back_gives_back_all_the_same(
    cluster: LiveCluster,
) -> None:
    leaving = asyncio.Event()
    loop = asyncio.get_running_loop()

    def hold_back(seen: Seen) -> Answer | None:
        if seen.method == "DELETE":
            loop.call_soon_threadsafe(leaving.set)
            time.sleep(0.2)
        return None

    cluster.before = hold_back
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as kv:

        async def work() -> None:
            async with kv.lock("jobs", ttl=60):
                pass

        await cancel_at(leaving, work())
        async with kv.lock("jobs", ttl=5, wait=5) as held:
            assert held.is_held


def blocks(kv: Any) -> list[Callable[[], Any]]:
    """The kinds of `with` block that release something on exit."""
    return [lambda: kv.lock("jobs", ttl=60), lambda: kv.elect("svc", "me", ttl=60), lambda: kv.grant(60)]


def given_back(cluster: LiveCluster) -> int:
    return len([seen for seen in cluster.seen if seen.method == "DELETE"])


async def test_a_task_that_is_cancelled_as_it_leaves_a_block_gives_back_and_ends_as_cancelled(
    cluster: LiveCluster,
) -> None:
    loop = asyncio.get_running_loop()
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as kv:

        async def work(block: Callable[[], Any]) -> None:
            made, task = block(), asyncio.current_task()
            assert task is not None
            async with await made if asyncio.iscoroutine(made) else made:
                loop.call_soon(task.cancel)

        for block in blocks(kv):
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(work(block))
    assert given_back(cluster) == 3


@pytest.mark.slow
def test_a_thread_that_is_interrupted_as_it_leaves_a_block_gives_back(
    cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    join = threading.Thread.join
    strikes: list[type[BaseException]] = []

    def struck(thread: threading.Thread, timeout: float | None = None) -> None:
        if strikes:
            raise strikes.pop()
        join(thread, timeout)

    monkeypatch.setattr(threading.Thread, "join", struck)
    with Client(*cluster.endpoints, timeout=10.0) as kv:
        for block in blocks(kv):
            with pytest.raises(KeyboardInterrupt), block() as held:
                until(lambda: held._renewer._thread)  # For blocks without one, see `test_short_blocks.py`.
                strikes.append(KeyboardInterrupt)
    assert given_back(cluster) == 3


def test_a_lock_whose_holder_never_gets_to_leave_its_block_is_given_back(
    kv: Client, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal handler may raise an exception before the first statement of `__exit__`."""

    def struck(held: Held, *_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(Held, "__exit__", struck)
    with pytest.raises(KeyboardInterrupt), kv.lock("jobs", ttl=60):
        pass
    monkeypatch.undo()
    with kv.lock("jobs", ttl=60, wait=5):
        assert given_back(cluster) == 1


def test_closing_a_client_gives_back_what_it_holds(kv: Client, cluster: LiveCluster) -> None:
    with pytest.raises(LockLost, match="closed"), kv.lock("jobs", ttl=60) as held:
        kv.close()
        assert given_back(cluster) == 1
        assert not held.is_held


async def test_closing_an_async_client_gives_back_what_it_holds(cluster: LiveCluster) -> None:
    kv = AsyncClient(*cluster.endpoints, timeout=10.0)
    with pytest.raises(LockLost, match="closed"):
        async with kv.lock("jobs", ttl=60) as held:
            await kv.close()
            assert given_back(cluster) == 1
            assert held.lost.is_set()
    assert given_back(cluster) == 1


@pytest.mark.slow
def test_a_lock_whose_first_renewal_fails_is_given_back(kv: Client, cluster: LiveCluster) -> None:
    first = threading.Event()

    def hold_back(seen: Seen) -> Answer | None:
        if seen.method == "POST" and not first.is_set():
            first.set()
            time.sleep(1.1)  # over a sixth of the TTL, so the client must ask when its hold began
            cut_off(cluster)
        return None

    cluster.after = hold_back
    with pytest.raises(KvError), kv.lock("jobs", ttl=6, wait=3, timeout=0.6):
        pytest.fail("nobody knows whether it is held")
    cluster.before = cluster.after = None
    with kv.lock("jobs", ttl=60, wait=10, timeout=10):
        assert cluster.requests("DELETE", "/v1/locks/jobs/"), "it was left to expire"


async def test_one_leads_and_all_can_see_the_leader(cluster: LiveCluster) -> None:
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as kv, kv.observe("svc", timeout=10.0) as seen:
        assert await anext(seen) is None
        async with kv.elect("svc", "me", ttl=5) as leadership:
            leader = await kv.leader("svc")
            assert leader is not None
            assert (leader.text, leader.fence) == ("me", leadership.fence)
            assert await anext(seen) == leader
        assert await anext(seen) is None
        assert await kv.leader("svc") is None


def test_a_candidate_follows_when_the_leader_goes(kv: Client) -> None:
    order: list[str] = []

    def campaign(name: str) -> None:
        with kv.elect("svc", name, ttl=5):
            order.append(name)
            time.sleep(0.05)

    with kv.elect("svc", "first", ttl=5):
        thread = threading.Thread(target=campaign, args=("second",))
        thread.start()
        time.sleep(0.1)
        assert order == []
    thread.join(20.0)
    assert order == ["second"]


# Transactions.


def test_a_commit_takes_one_branch(kv: Client) -> None:
    done = kv.commit([when("a").absent()], then=[op.put("a", "1")], otherwise=[op.get("a")])
    assert done.succeeded
    done = kv.commit([when("a").absent()], then=[op.put("a", "2")], otherwise=[op.get("a")])
    assert not done.succeeded
    assert done.results[0].value == b"1"


@pytest.mark.slow
async def test_transactions_that_meet_are_run_again_until_all_are_in(cluster: LiveCluster) -> None:
    async with AsyncClient(*cluster.endpoints, timeout=20.0) as kv:

        async def add(t: object) -> int:
            item = await t.get("n")  # type: ignore[attr-defined]
            value = 1 + (0 if item is None else int(item.value))
            t.put("n", str(value))  # type: ignore[attr-defined]
            return value

        async with asyncio.TaskGroup() as tasks:
            runs = [tasks.create_task(kv.transact(add)) for _ in range(8)]
        assert sorted(run.result() for run in runs) == list(range(1, 9))


def test_a_transaction_that_was_overtaken_writes_nothing(kv: Client) -> None:
    kv.put("a", "1")
    with pytest.raises(Conflict), kv.txn() as t:
        assert t.get("a").value == b"1"  # type: ignore[union-attr]
        kv.put("a", "2")
        t.put("b", "3")
    assert kv.get("b") is None


def test_a_transaction_whose_block_fails_writes_nothing(kv: Client, cluster: LiveCluster) -> None:
    with pytest.raises(ZeroDivisionError), kv.txn() as t:
        t.put("a", "1")
        raise ZeroDivisionError
    assert not cluster.requests(path="/v1/txn")


def test_a_run_that_never_succeeds_ends_at_its_deadline(
    kv: Client, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0

    def go_on(seconds: float) -> None:
        nonlocal now
        now += seconds

    def overtaken(t: object) -> None:
        t.get("a")  # type: ignore[attr-defined]
        cluster.ask("POST", "/v1/kv/a?op=incr")
        t.put("a", "0")  # type: ignore[attr-defined]
        go_on(10.0)

    monkeypatch.setattr(txn, "time", SimpleNamespace(sleep=go_on))
    monkeypatch.setattr(txn, "now_s", lambda: now)
    with pytest.raises(Conflict) as caught:
        kv.transact(overtaken, timeout=35.0)
    assert now < 35.0
    assert caught.value.fields["run_count"] == 3


def test_several_keys_are_read_at_one_moment(kv: Client) -> None:
    kv.put("a", "1")
    found = kv.get_all("a", "b")
    assert found[0] is not None
    assert (found[0].value, found[1]) == (b"1", None)
    with kv.txn() as t:
        assert [item and item.value for item in t.get_all("a", "b")] == [b"1", None]
        t.put("b", "2")
        assert t.get("b").value == b"2"  # type: ignore[union-attr]
    assert t.committed is not None
    assert kv.get("b").value == b"2"  # type: ignore[union-attr]
