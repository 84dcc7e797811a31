"""Lock objects, semaphores and lasting leaders of both clients, on real sockets."""

# ruff: noqa: F811 - the fixtures are imported

import asyncio
import gc
import inspect
import os
import socket
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from unittest.mock import create_autospec

import pytest

from kvstore.client import (
    AsyncClient,
    Client,
    InvalidArgument,
    ItemLost,
    KvError,
    LeaseNotFound,
    Locked,
    LockLost,
    Unavailable,
)
from kvstore.client.base.coordination import BaseRenewer
from kvstore.client.coordination import AGAIN_S
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import problem
from tests.support.processes import until


@pytest.fixture
def blocking(cluster):
    with Client(*cluster.endpoints, timeout=60) as client:
        yield client


@pytest.fixture
async def akv(cluster):
    async with AsyncClient(*cluster.endpoints, timeout=60) as client:
        yield client


@pytest.fixture
def one_task(monkeypatch):
    """The fixture `kv` makes each call in a new task."""
    monkeypatch.setattr("kvstore.client.aio.lock._task", threading.current_thread)


def take_away(client, held, path="/v1/locks/jobs"):
    """Ends a claim behind its holder's back. The holder notices at its next renewal."""
    return client.fetch("DELETE", f"{path}/{held.token}")


def is_taken(client):
    return client.get("_locks/jobs") is not None


def test_one_lock_object_serves_blocks_and_calls_again_and_again(kv, one_task):
    lock, fences = kv.lock("jobs"), []
    for _ in range(2):
        with lock as held:
            fences.append(held.fence)
        fences.append(lock.acquire().fence)
        assert kv.lock("jobs").acquire(blocking=False) is None
        with pytest.raises(Locked):
            kv.lock("jobs").acquire(wait=0)
        lock.release()
        assert not is_taken(kv)
    assert fences == sorted(set(fences))
    with pytest.raises(RuntimeError, match="released it already"):
        lock.release()


def test_a_holder_is_named_by_host_and_process_unless_it_gives_a_name(kv):
    with kv.lock("jobs"), kv.lock("other", value="worker-7"):
        names = [kv.get(key).text for key in ("_locks/jobs", "_locks/other")]
    assert names == [f"{socket.gethostname()}:{os.getpid()}", "worker-7"]


@pytest.mark.slow
def test_a_lock_stays_held_although_its_objects_are_dropped(kv):
    token = kv.lock("jobs", ttl=60).acquire().token
    gc.collect()
    with kv.lock("other"):  # A release in the background would have overtaken these requests.
        pass
    assert kv.fetch("PUT", f"/v1/locks/jobs/{token}/keepalive")


@pytest.mark.slow
def test_a_loss_is_logged_once_and_raised_by_release(kv, one_task, caplog):
    lock = kv.lock("jobs", ttl=1)
    held = lock.acquire()
    take_away(kv, held)
    until(held.lost.is_set)
    with pytest.raises(LockLost):
        lock.release()
    with lock:
        pass
    [record] = [each for each in caplog.records if each.name == "kvstore.client.locks"]
    assert (record.levelname, record.getMessage()[:20]) == ("WARNING", "lock 'jobs' was lost")


def test_a_held_lock_is_released_once(kv):
    with kv.lock("jobs") as held:
        held.release()
        assert not is_taken(kv)
        with pytest.raises(RuntimeError, match="released already"):
            held.release()


def test_a_semaphore_admits_n_holders_who_agree_on_n(kv):
    pool = kv.semaphore("pool", 2)
    with pool, pool:
        assert pool.acquire(blocking=False) is None
        for other in (kv.semaphore("pool", 3), kv.lock("pool")):
            with pytest.raises(InvalidArgument, match="in use with permits=2"):
                other.acquire()
    assert kv.get("_locks/pool") is None
    with pytest.raises(InvalidArgument, match="permits"):
        kv.semaphore("pool", 0)


def test_threads_that_share_a_lock_wait_for_each_other_and_release_only_their_own(blocking):
    lock = blocking.lock("jobs")
    first = lock.acquire()
    with pytest.raises(RuntimeError, match="not reentrant"):
        lock.acquire()
    with pytest.raises(TypeError, match="wait="):
        lock.acquire(5)
    with ThreadPoolExecutor(1) as other:
        with pytest.raises(RuntimeError, match="has not acquired"):
            other.submit(lock.release).result()
        second = other.submit(lock.__enter__)
        until(lambda: blocking.fetch("GET", "/v1/locks/jobs")["waiting"])
        assert first.is_held
        lock.release()
        assert second.result().is_held
        lock.__exit__(None, None, None)  # A framework may leave a block in another thread.
    assert not is_taken(blocking)


def test_only_the_thread_that_acquired_can_release_even_after_its_end(blocking):
    lock = blocking.lock("jobs")
    with ThreadPoolExecutor(1) as thread:
        held = thread.submit(lock.acquire).result()
    with ThreadPoolExecutor(1) as thread, pytest.raises(RuntimeError, match="has not acquired"):
        thread.submit(lock.release).result()
    held.release()


async def test_only_the_task_that_called_acquire_can_release(akv):
    lock = akv.lock("jobs")

    async def acquire():
        return await lock.acquire()

    held = await asyncio.create_task(acquire())
    with pytest.raises(RuntimeError, match="has not acquired"):
        await lock.release()
    await held.release()
    await asyncio.wait_for(lock.acquire(), 60)
    await asyncio.shield(lock.release())
    assert await akv.get("_locks/jobs") is None


async def test_a_cancelled_long_wait_is_asked_for_again_and_leaves_the_queue(akv, cluster):
    async def queue_length():
        return (await akv.fetch("GET", "/v1/locks/jobs"))["waiting"]

    async with akv.lock("jobs"):
        async with AsyncClient(*cluster.endpoints, timeout=60) as other:
            waiting = asyncio.create_task(other.lock("jobs").acquire(wait=300))
            while not await queue_length():
                pass
            waiting.cancel()
            await asyncio.wait([waiting])
        assert cluster.requests("POST", "/v1/locks/jobs")[2].response.status == 409
        assert await queue_length() == 0


def in_statement(lock):
    with lock as held:
        yield held


def in_stack(lock):
    with ExitStack() as stack:
        held = stack.enter_context(lock)
        moved = stack.pop_all()
    with moved:
        yield held


def in_wrapper(lock):
    class Wrapper:
        def __enter__(self):
            return lock.__enter__()

        def __exit__(self, *error):
            lock.__exit__(*error)

    return in_statement(Wrapper())


def held_states(holds):
    return [held.is_held for held in holds]


@pytest.mark.parametrize("block", [in_statement, in_stack])
def test_a_block_releases_its_own_permit_in_any_order_and_thread(blocking, block):
    pool = blocking.semaphore("pool", 3)
    blocks = [block(pool) for _ in range(3)]
    holds = [next(each) for each in blocks]
    next(blocks[1], None)
    assert held_states(holds) == [True, False, True]
    with ThreadPoolExecutor(1) as thread:
        thread.submit(next, blocks[2], None).result()
    assert held_states(holds) == [True, False, False]
    next(blocks[0], None)
    assert blocking.get("_locks/pool") is None


async def test_an_async_block_releases_its_own_permit(akv):
    pool = akv.semaphore("pool", 4)

    async def statement():
        async with pool as held:
            yield held

    async def stack():
        async with AsyncExitStack() as entered:
            yield await entered.enter_async_context(pool)

    blocks = [statement(), stack(), statement(), stack()]
    holds = [await anext(each) for each in blocks]
    for number, block in enumerate(blocks):
        await anext(block, None)
        assert held_states(holds) == [other > number for other in range(4)]


@pytest.mark.parametrize("block", [in_statement, in_stack, in_wrapper])
def test_a_block_that_has_lost_the_lock_learns_it_and_leaves_the_next_holder_alone(blocking, block):
    lock = blocking.lock("jobs", ttl=60)
    first, second = block(lock), block(lock)
    lost = next(first)
    take_away(blocking, lost)
    lost._renewer.claim.gone(LockLost("taken away"))
    held = next(second)
    with pytest.raises(LockLost):
        next(first)
    assert (held.is_held, is_taken(blocking)) == (True, True)
    second.close()
    assert not is_taken(blocking)


def test_blocks_that_cannot_be_told_apart_keep_their_permits_until_all_have_ended(blocking, caplog):
    pool = blocking.semaphore("pool", 3)
    blocks = [in_wrapper(pool), in_statement(pool), in_statement(pool)]
    holds = [next(blocks[0]), next(blocks[1])]
    next(blocks[0], None)
    holds.append(next(blocks[2]))
    assert (held_states(holds), "cannot tell" in caplog.text) == ([True] * 3, True)
    next(blocks[1], None)
    assert held_states(holds) == [False, False, True]
    next(blocks[2], None)

    def worker():
        result = None
        while True:
            method, arguments = yield result
            result = method(*arguments)

    next(calls := worker())
    holds = [calls.send((pool.__enter__, ())) for _ in range(2)]
    for expected in (True, False):
        calls.send((pool.__exit__, (None,) * 3))
        assert held_states(holds) == [expected] * 2


def test_a_decorator_guards_functions_and_generators(blocking):
    @blocking.lock("jobs")
    def plain():
        return is_taken(blocking)

    @blocking.lock("jobs")
    def generator():
        yield is_taken(blocking)
        yield is_taken(blocking)

    assert [plain(), plain(), *generator(), is_taken(blocking)] == [True] * 4 + [False]


async def coroutine(): ...


def generator():
    yield


async def async_generator():
    yield


@pytest.mark.parametrize(
    "function",
    [
        coroutine,
        async_generator,
        lambda: coroutine(),
        contextmanager(generator),
        asynccontextmanager(async_generator),
    ],
)
def test_a_decorator_refuses_what_would_run_unguarded(blocking, function):
    with pytest.raises(TypeError, match="lock"):
        blocking.lock("jobs")(function)()


async def test_an_async_decorator_guards_coroutines_and_refuses_generators(akv):
    @akv.lock("jobs")
    async def fence():
        return (await akv.get("_locks/jobs")).revision

    assert len(set(await asyncio.gather(fence(), fence()))) == 2
    for function in (generator, async_generator, asynccontextmanager(async_generator)):
        with pytest.raises(TypeError, match="generator"):
            akv.lock("jobs")(function)


@pytest.mark.slow
async def test_a_grant_is_a_block_and_a_coroutine(akv):
    async with akv.grant(60) as lease:
        await akv.put("alive", "1", lease=lease.id)
    assert await akv.get("alive") is None
    task = asyncio.create_task(akv.grant(60))
    assert inspect.getcoroutinestate(task.get_coro()) == inspect.CORO_CREATED  # as anyio asks
    assert await (await task).revoke()
    await create_autospec(AsyncClient, instance=True).grant(60)


def fail_campaigns(cluster, monkeypatch, count):
    """The next `count` campaigns end with an error that the client's own retries do not hide."""
    left = iter(range(count))

    def refuse(seen):
        is_campaign = seen.method == "POST" and seen.target == "/v1/elections/boss"
        return problem(507, "disk-full") if is_campaign and next(left, None) is not None else None

    cluster.before = refuse
    monkeypatch.setattr("kvstore.client.base.supervisor.PAUSE_S", 0.01)


def test_a_leader_is_signalled_at_a_loss_and_campaigns_again_through_failures(
    blocking, cluster, monkeypatch, caplog
):
    fences = []

    def job(held):
        fences.append(held.fence)
        if len(fences) == 1:
            take_away(blocking, held, "/v1/elections/boss")
            fail_campaigns(cluster, monkeypatch, 2)
            assert held.lost.wait(60)
        return len(fences)

    assert blocking.lead("boss", job, ttl=1) == 2
    assert fences[0] < fences[1]
    assert blocking.leader("boss") is None
    assert (caplog.text.count("'boss' was lost"), caplog.text.count("failed, and goes on")) == (1, 1)


async def test_an_async_leader_is_cancelled_at_a_loss_and_campaigns_again(akv, cluster, monkeypatch):
    events = []

    async def job(held):
        events.append("began")
        if len(events) > 1:
            return events
        try:
            await take_away(akv, held, "/v1/elections/boss")
            fail_campaigns(cluster, monkeypatch, 2)
            await asyncio.Event().wait()
        finally:
            events.append("ended")

    assert await akv.lead("boss", job, ttl=1) == ["began", "ended", "began"]
    assert await akv.leader("boss") is None


@pytest.mark.parametrize("error", [ValueError, TimeoutError, LockLost])
def test_a_leader_resigns_and_raises_the_error_of_its_job(kv, error):
    def job(held):
        raise error

    with pytest.raises(error):
        kv.lead("boss", job)
    assert kv.leader("boss") is None
    with pytest.raises(KvError, match="ttl"):
        kv.lead("boss", job, ttl=0.1)


def test_a_leader_whose_job_meets_an_outage_runs_it_again(kv, cluster, monkeypatch):
    fail_campaigns(cluster, monkeypatch, 0)
    errors = [Unavailable("no leader")] * 2

    def job(held):
        if errors:
            raise errors.pop()
        return "done"

    assert kv.lead("boss", job) == "done"


def test_closing_the_client_ends_a_leader_and_a_standby(blocking, cluster):
    leads = threading.Event()

    def job(held):
        leads.set()
        held.lost.wait()

    with Client(*cluster.endpoints) as closed, ThreadPoolExecutor(2) as threads:
        calls = [threads.submit(closed.lead, "boss", job, ttl=60) for _ in range(2)]
        assert leads.wait(60)
        until(lambda: blocking.fetch("GET", "/v1/elections/boss")["waiting"])
        closed.close()
        assert [type(call.exception()) for call in calls] == [Unavailable] * 2
    until(lambda: blocking.leader("boss") is None)


async def test_cancelling_a_leader_cancels_its_job_and_resigns(akv):
    leads = asyncio.Event()

    async def job(held):
        leads.set()
        await asyncio.Event().wait()

    leading = asyncio.create_task(akv.lead("boss", job, ttl=60))
    await leads.wait()
    leading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await leading
    assert await akv.leader("boss") is None


@pytest.mark.slow
def test_a_namespace_has_its_own_semaphores_leaders_and_keys(kv):
    shop = kv.namespace("shop/")
    with shop.semaphore("pool", 2), shop.grant(60) as lease:
        shop.put("a", "1", lease=lease.id)
        assert shop.touch("a", 60)
        assert kv.get("_locks/shop/pool") is not None
    seen = []

    def job(held):
        seen.append(held.fence)
        raise ValueError

    with kv.elect("boss", "other"), pytest.raises(ValueError):  # noqa: PT011
        shop.lead("boss", job)
    assert seen


# Times to live.


@pytest.mark.slow
def test_touch_and_incr_set_times_to_live(kv):
    assert not kv.touch("a/b", 60)
    kv.incr("a/b", ttl="1h")
    assert kv.get("a/b").ttl_s > 600
    touched = kv.touch("a/b", "10m")
    assert touched
    assert (kv.get("a/b").ttl_s <= 600, kv.get("a/b").revision) == (True, touched.revision)
    kv.touch("a/b", None)
    assert (kv.get("a/b").ttl_s, kv.get("a/b").text) == (None, "1")


@pytest.mark.slow
def test_the_puts_of_a_transaction_take_a_lease(kv):
    def register():
        with kv.txn() as t:
            for number in range(8):
                t.put(f"w/{number}", "here", lease="mine")

    with kv.grant(60, "mine"):
        register()
        assert len(kv.lease_info("mine").keys) == 8
    with pytest.raises(LeaseNotFound):
        register()
    assert kv.count(prefix="w/") == 0


@pytest.mark.parametrize("is_own", [True, False])
def test_a_leader_repeats_its_job_only_after_an_outage_of_its_own_cluster(kv, cluster, monkeypatch, is_own):
    fail_campaigns(cluster, monkeypatch, 0)
    cluster.before = lambda seen: problem(503, "no-leader") if "report" in seen.target else None
    address, runs = cluster.endpoints[0].replace("127.0.0.1", "localhost") if is_own else "127.0.0.1:1", []

    def job(held):
        runs.append(held)
        if len(runs) == 1:
            with Client(address, timeout=0.05) as other:
                other.get("report")

    with nullcontext() if is_own else pytest.raises(Unavailable):
        kv.lead("boss", job)
    assert len(runs) == 1 + is_own


def refuse_renewals(seen):
    return problem(503, "no-leader") if "keepalive" in seen.target else None


def was_released(cluster):
    return any(seen.method == "DELETE" and "/sessions" not in seen.target for seen in cluster.seen)


@pytest.fixture
def quick_lapse(cluster, monkeypatch):
    """Renewals fail, and the store keeps all holds. On a busy machine, a TTL may pass before any renewal."""
    has_lapsed = property(lambda own: own.is_lost and not own.is_gone)
    monkeypatch.setattr("kvstore.client.coordination.HeldClaim.has_lapsed", has_lapsed)
    monkeypatch.setattr("kvstore.client.coordination.Acquisition._confirm", lambda *_: iter(()))
    cluster.stop_clock()
    cluster.before = refuse_renewals


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "lease", "job"])
def test_a_hold_that_an_outage_has_kept_is_given_up_when_the_store_is_back(kv, blocking, cluster, kind):
    cluster.stop_clock()
    blocking.queue("q").put("v")
    take, is_free = {
        "lock": (lambda: kv.lock("jobs", ttl=3).acquire(), lambda: not is_taken(blocking)),
        "lease": (lambda: kv.grant(3), lambda: not blocking.leases()),
        "job": (lambda: kv.queue("q", ttl=3).take(), lambda: blocking.queue("q").peek()),
    }[kind]
    with suppress(ZeroDivisionError), take() as held:
        cluster.before = lambda seen: problem(503, "no-leader")
        until(held.lost.is_set)
        raise ZeroDivisionError
    cluster.before = refuse_renewals
    until(is_free)


@pytest.mark.parametrize("kind", ["lock", pytest.param("lease", marks=pytest.mark.slow)])
def test_a_lost_hold_is_released_only_at_the_end_of_its_block(kv, blocking, cluster, quick_lapse, kind):
    with suppress(KvError), kv.lock("jobs", ttl=1) if kind == "lock" else kv.grant(1) as held:
        until(held.lost.is_set)
        time.sleep(3 * AGAIN_S)
        is_early = was_released(cluster)
    assert not is_early
    until(lambda: not is_taken(blocking) and not blocking.leases())


@pytest.mark.slow
def test_a_lost_lock_is_released_when_its_owner_acquires_it_again(kv, blocking, quick_lapse, one_task):
    lost = kv.lock("jobs", ttl=1).acquire().lost
    until(lost.is_set)
    gc.collect()
    with ThreadPoolExecutor(1) as other:
        assert other.submit(lambda: blocking.lock("jobs").acquire(blocking=False)).result() is None
    assert kv.lock("jobs", ttl=600).acquire(blocking=False)


@pytest.mark.slow
def test_lost_permits_are_released_when_their_owner_acquires_again(kv, quick_lapse, one_task):
    for lost in [kv.semaphore("jobs", 2, ttl=1).acquire().lost for _ in range(2)]:
        until(lost.is_set)
    assert all([kv.semaphore("jobs", 2, ttl=600).acquire(blocking=False) for _ in range(2)])


async def test_a_loss_that_acquiring_again_has_found_is_raised_by_the_release(akv, quick_lapse):
    slots = akv.semaphore("jobs", 2, ttl=600)
    first = await slots.acquire()
    first._renewer.claim._until = 0.0  # The renewer sleeps, and has not noticed.
    await slots.acquire()
    with pytest.raises(LockLost):
        await first.release()


async def test_a_task_that_has_released_its_hold_is_freed_with_it(akv):
    async def work():
        held = await akv.lock("jobs").acquire()
        await held.release()
        return held

    task = asyncio.create_task(work())
    await task
    task = weakref.ref(task)
    await akv.get("a")
    gc.collect()
    assert task() is None


@pytest.mark.slow
def test_another_thread_of_the_client_waits_behind_a_lost_lock(blocking, quick_lapse):
    lock = blocking.lock("jobs", ttl=1)
    until(lock.acquire().lost.is_set)
    with ThreadPoolExecutor(1) as other:
        assert other.submit(lock.acquire, blocking=False).result() is None


@pytest.mark.slow
def test_dropped_lost_holds_keep_no_thread_and_are_released_by_closing(cluster, blocking, quick_lapse):
    blocking.queue("q").put("v")
    with Client(*cluster.endpoints) as kv:
        holds = [kv.grant(1).__enter__(), kv.lock("jobs", ttl=1).acquire(), kv.queue("q", ttl=1).take()]
        until(lambda holds=holds: all(each.lost.is_set() for each in holds))
        threads = [each._renewer._thread for each in holds]
        del holds
        gc.collect()
        until(lambda: not any(each.is_alive() for each in threads))
        assert (was_released(cluster), blocking.queue("q").peek()) == (False, None)
    until(lambda: not is_taken(blocking) and not blocking.leases() and blocking.queue("q").peek())


@pytest.mark.slow
async def test_closing_an_async_client_releases_its_lost_holds(cluster, blocking, quick_lapse):
    async with AsyncClient(*cluster.endpoints) as kv:
        lease = await kv.grant(1).__aenter__()
        await (await kv.lock("jobs", ttl=1).acquire()).lost.wait()
        await lease.lost.wait()
        gc.collect()
        assert not was_released(cluster)
    assert (is_taken(blocking), blocking.leases()) == (False, [])


def test_the_id_of_a_lost_lease_can_be_granted_again_at_once(kv, cluster, monkeypatch):
    monkeypatch.setattr("kvstore.client.coordination.HeldClaim.give_up", lambda *_: (each for each in ()))
    cluster.stop_clock()
    cluster.before = refuse_renewals
    with pytest.raises(LeaseNotFound), kv.grant(3, id="service") as lease:
        until(lease.lost.is_set)
    assert kv.grant(3, id="service").id == "service"


def test_a_job_that_fails_during_an_outage_keeps_its_error_and_its_limit(kv, blocking, cluster, monkeypatch):
    monkeypatch.setattr("kvstore.client.coordination.RELEASE_S_MAX", 0.3)
    blocking.queue("q").put("v")
    with suppress(ZeroDivisionError), kv.queue("q", ttl=600, max_deliveries=1).take():
        cluster.before = lambda seen: problem(503, "no-leader")
        raise ZeroDivisionError
    cluster.before = lambda seen: None
    [dead] = until(lambda: cluster.ask("GET", "/v1/queues/q/dead")["items"])
    assert dead["error"] == "ZeroDivisionError"


@pytest.mark.parametrize("is_checked", [False, True])
def test_a_lapsed_job_is_left_to_its_handler(kv, blocking, cluster, monkeypatch, is_checked):
    def give_up(renewer, plain=BaseRenewer._give_up):
        events.append("given up")
        plain(renewer)

    events = []
    monkeypatch.setattr(BaseRenewer, "_give_up", give_up)
    # On a busy machine, the TTL may pass before any renewal has failed.
    monkeypatch.setattr("kvstore.client.coordination.HeldClaim.has_lapsed", property(lambda own: own.is_lost))
    cluster.stop_clock()
    blocking.queue("q").put("v")
    cluster.before = refuse_renewals
    outcome = pytest.raises(ItemLost) if is_checked else nullcontext()
    with outcome, kv.queue("q", ttl=1, max_deliveries=1).take() as job:
        until(job.lost.is_set)
        assert (blocking.queue("q").peek(), events) == (None, [])
        if is_checked:
            job.check()
    ending = "/release?lapsed=1" if is_checked else "/ack"
    until(lambda: any(seen.target.endswith(ending) for seen in cluster.seen))
