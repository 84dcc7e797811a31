import asyncio
import os
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from queue import SimpleQueue

import pytest

from kvstore.client import AsyncClient, Client, LockLost, Put, Unavailable
from tests.support.forks import forks_with_threads
from tests.support.live_cluster import LiveCluster

pytestmark = forks_with_threads


@pytest.fixture
def cluster() -> Iterator[LiveCluster]:
    with LiveCluster(3) as made:
        yield made


@pytest.fixture
def kv(cluster: LiveCluster) -> Iterator[Client]:
    with Client(*cluster.endpoints, timeout=10.0) as client:
        yield client


def status_of(child: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def in_child(work: Callable[[], bool]) -> bool:
    """Whether the function returns true in a forked process."""
    child = os.fork()
    if child:
        return status_of(child) == 0
    is_true = False
    try:
        is_true = work()
    finally:
        os._exit(not is_true)


def given_back(cluster: LiveCluster) -> list[str]:
    return [seen.target for seen in cluster.seen if seen.method == "DELETE"]


@pytest.mark.slow
def test_a_child_that_leaves_the_blocks_of_its_parent_gives_nothing_back(
    kv: Client, cluster: LiveCluster
) -> None:
    parent = os.getpid()
    child = believes_to_hold = 0
    try:
        with (
            kv.lock("jobs", ttl=60) as held,
            kv.elect("svc", "me", ttl=60) as leadership,
            kv.grant(60) as lease,
        ):
            child = os.fork()
            if not child:
                believes_to_hold = held.is_held or leadership.is_held or lease.remaining > 0
                believes_to_hold = believes_to_hold or not (held.lost.is_set() and lease.lost.is_set())
                raise SystemExit
            assert status_of(child) == 0, "it believed to hold what its parent holds"
            assert given_back(cluster) == []
            assert held.is_held
    except SystemExit:
        if os.getpid() != parent:
            kv.close()
            os._exit(believes_to_hold)
        raise
    assert len(given_back(cluster)) == 3


@pytest.mark.slow
async def test_a_child_of_an_async_program_gives_nothing_back(cluster: LiveCluster) -> None:
    parent = os.getpid()
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as kv:
        try:
            async with kv.lock("jobs", ttl=60) as held, await kv.grant(60):
                child = os.fork()
                if not child:
                    raise SystemExit(held.is_held)
                assert status_of(child) == 0
                assert given_back(cluster) == []
        except BaseException as end:
            if os.getpid() != parent:
                os._exit(not isinstance(end, SystemExit) or bool(end.code))
            raise


@pytest.mark.slow
def test_a_child_that_leaves_a_lock_without_an_error_of_its_own_gets_an_error(kv: Client) -> None:
    parent = os.getpid()
    is_reported = False
    child = 0
    try:
        with kv.lock("jobs", ttl=60):
            child = os.fork()
    except LockLost as error:
        is_reported = "forked" in str(error)
    finally:
        if os.getpid() != parent:
            os._exit(not is_reported)
    assert status_of(child) == 0


@pytest.mark.slow
def test_a_child_may_close_a_watch_of_its_parents(kv: Client, cluster: LiveCluster) -> None:
    with kv.watch(prefix="w/", timeout=10.0) as watch:

        def leave() -> bool:
            watch.close()
            kv.close()
            return True

        assert in_child(leave)
        kv.put("w/1", "x")
        assert isinstance(next(watch), Put)
    assert len(cluster.requests("GET", "/v1/watch")) == 1, "its stream was not cut"


@pytest.mark.slow
def test_a_child_goes_on_with_a_watch_by_a_stream_of_its_own(kv: Client, cluster: LiveCluster) -> None:
    with kv.watch(prefix="w/", timeout=10.0) as watch:

        def follow() -> bool:
            kv.put("w/1", "x")
            change = next(watch)
            return isinstance(change, Put) and change.key == b"w/1"

        assert in_child(follow)
        assert isinstance(next(watch), Put)
    assert len(cluster.requests("GET", "/v1/watch")) == 2


@pytest.mark.slow
def test_a_child_works_whatever_the_threads_of_its_parent_were_doing(
    kv: Client, cluster: LiveCluster
) -> None:
    """A lock that another thread held at the fork is never released in the child."""
    is_over = threading.Event()

    def count() -> None:
        while not is_over.is_set():
            kv.incr("n")

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(5):
            assert in_child(lambda: kv.incr("children", timeout=5.0).value > 0)
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
    assert cluster.keys[b"children"].value == b"5"


def test_a_client_that_was_closed_is_closed_in_the_child(kv: Client) -> None:
    kv.close()

    def put() -> bool:
        begun = time.monotonic()
        try:
            kv.put("k", "v")
        except Unavailable as error:
            return "closed" in str(error) and time.monotonic() - begun < 5.0
        return False

    assert in_child(put)


def test_a_client_can_not_be_sent_to_another_process(cluster: LiveCluster) -> None:
    for client in (Client(*cluster.endpoints), AsyncClient(*cluster.endpoints)):
        with pytest.raises(TypeError, match="make one there"):
            pickle.dumps(client)


def test_on_change_runs_in_a_child_from_its_first_call(kv: Client) -> None:
    changes: SimpleQueue[int] = SimpleQueue()
    kv.namespace("a/").typed(int).live("k", default=0, on_change=changes.put)
    kv.typed(int).live("closed", default=0, on_change=changes.put).close()

    def work() -> bool:
        kv.put("a/k", "1")
        is_called = changes.get(timeout=60) == 1
        return is_called and [each.name for each in threading.enumerate()].count("kvstore-following") == 1

    assert in_child(work)


async def test_on_change_runs_on_the_event_loop_of_a_child(cluster: LiveCluster) -> None:
    changes: SimpleQueue[int] = SimpleQueue()

    async def work() -> bool:
        await kv.put("k", "1")
        return await asyncio.to_thread(changes.get, timeout=60) == 1

    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        await kv.typed(int).live("k", default=0, on_change=changes.put)
        assert in_child(lambda: asyncio.run(work()))


def test_an_async_client_belongs_to_one_loop(cluster: LiveCluster) -> None:
    kv = AsyncClient(*cluster.endpoints)

    async def put(key: str) -> None:
        await kv.put(key, "v")

    asyncio.run(put("first"))
    sent_count = len(cluster.seen)
    with pytest.raises(RuntimeError, match=r"make one in each asyncio\.run"):
        asyncio.run(put("second"))
    assert len(cluster.seen) == sent_count
