"""Leases, locks and jobs are renewed and lost at the right time. No TTL here runs on the machine's clock."""

# ruff: noqa: PT012 - many of these test what the end of a block raises.

import asyncio

import pytest

from kvstore.client import Client, ItemLost, LeaseNotFound, Locked, LockLost
from tests.support.live_cluster import Drop, LiveCluster, problem
from tests.support.processes import until
from tests.support.virtual_client import claims_timed_by, in_virtual_time


def refuse_renewals(cluster, count=10_000):
    """Return the refusals that are still to be sent."""
    left = [problem(503, "no-leader")] * count
    cluster.before = lambda seen: left.pop() if left and "keepalive" in seen.target else None
    return left


# The asyncio client runs in virtual time.


@in_virtual_time
async def test_a_block_outlasts_many_ttls(kv, cluster):
    queue = kv.queue("q", ttl=1)
    await queue.put("1")
    async with await kv.grant(1) as lease, kv.lock("jobs", ttl=1) as held, await queue.take() as job:
        await kv.put("worker", "here", lease=lease.id)
        await asyncio.sleep(5)
        assert (await kv.get("worker")).lease == lease.id
        held.check()
        job.check()


@in_virtual_time
async def test_a_lease_that_is_not_renewed_ends_after_its_ttl(kv, cluster):
    lease = await kv.grant(2)
    await kv.put("worker", "here", lease=lease.id)
    await asyncio.sleep(1.9)
    assert await kv.get("worker")
    await asyncio.sleep(1)
    assert (await kv.get("worker"), lease.remaining) == (None, 0)


@in_virtual_time
async def test_a_lease_that_is_lost_is_noticed(kv, cluster):
    with pytest.raises(LeaseNotFound):
        async with await kv.grant(3) as lease:
            await kv.revoke(lease.id)
            await asyncio.wait_for(lease.lost.wait(), 1.5)
    with pytest.raises(LeaseNotFound):
        await lease.keep_alive()


@in_virtual_time
async def test_an_async_block_leaves_a_later_lease_of_the_same_id_alone(kv, cluster):
    with pytest.raises(LeaseNotFound):
        async with await kv.grant(0.3, "worker") as lease:
            await kv.revoke("worker")
            await lease.lost.wait()
            await kv.grant(30, "worker")
    assert (await kv.lease_info("worker")).ttl_s == 30


@in_virtual_time
async def test_a_holder_learns_of_its_loss_before_others_get_the_lock(kv, cluster):
    with pytest.raises(LockLost):
        async with kv.lock("jobs", ttl=3) as held:
            refuse_renewals(cluster)
            await held.lost.wait()
            with pytest.raises(Locked):
                async with kv.lock("jobs", wait=0):
                    pass
            await asyncio.sleep(1.5)
            async with kv.lock("jobs", wait=0) as successor:
                pass
    assert successor.fence > held.fence


@in_virtual_time
async def test_a_lost_lock_does_not_hide_the_blocks_own_error(kv, cluster):
    with pytest.raises(ZeroDivisionError):
        async with kv.lock("jobs", ttl=1) as held:
            refuse_renewals(cluster)
            await held.lost.wait()
            raise ZeroDivisionError


@in_virtual_time
async def test_a_blocked_loop_cannot_hide_that_the_lock_is_lost(kv, cluster):
    with pytest.raises(LockLost):
        async with kv.lock("jobs", ttl=1) as held:
            assert held.is_held
            asyncio.get_running_loop().jump(1)
            assert not held.is_held, "by the clock, before the task that renews has run"


@in_virtual_time
async def test_a_job_whose_renewals_fail_is_lost_within_its_ttl(kv, cluster):
    queue = kv.queue("q", ttl=3)
    await queue.put("1")
    job = await queue.take()
    refuse_renewals(cluster)
    await asyncio.wait_for(job.lost.wait(), 3)
    with pytest.raises(ItemLost):
        job.check()


# The threads of the blocking client wait in real time, but its TTLs pass only by `cluster.advance`.


@pytest.fixture
def cluster():
    with LiveCluster(3) as made, claims_timed_by(lambda: made.now):
        made.stop_clock()
        yield made


@pytest.fixture
def kv(cluster):
    with Client(*cluster.endpoints, timeout=60) as client:
        yield client


def outlast_a_second(cluster, claim):
    for _ in range(3):
        cluster.advance(0.45)
        until(lambda: claim.remaining > 0.7)


def test_keys_live_as_long_as_the_block_of_their_lease(kv, cluster):
    with kv.grant(1) as lease:
        kv.put("worker", "here", lease=lease.id)
        outlast_a_second(cluster, lease)
        assert kv.get("worker").lease == lease.id
        assert kv.lease_info(lease.id).keys == (b"worker",)
        assert [each.id for each in kv.leases()] == [lease.id]
    assert kv.get("worker") is None
    assert kv.revoke(lease.id) is False
    with pytest.raises(LeaseNotFound):
        kv.put("worker", "gone", lease=lease.id)


@pytest.mark.parametrize("refusal_count", [0, 2])
def test_a_lock_is_renewed_while_its_block_runs(kv, cluster, refusal_count):
    refusals = refuse_renewals(cluster, refusal_count)
    with kv.lock("jobs", ttl=1) as held:
        outlast_a_second(cluster, held)
        assert (held.is_held, held.lost.is_set(), refusals) == (True, False, [])


def test_a_lock_whose_renewals_fail_is_lost(kv, cluster):
    def drop_renewals(seen):
        if "keepalive" in seen.target:
            raise Drop

    with pytest.raises(LockLost), kv.lock("jobs", ttl=1) as held:
        cluster.before = drop_renewals
        cluster.advance(0.45)
        until(lambda: cluster.requests("PUT", "/v1/locks/"))
        assert held.is_held
        cluster.advance(0.55)
        until(held.lost.is_set)
        with pytest.raises(LockLost):
            held.check()
