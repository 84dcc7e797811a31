"""Both clients show and free a lock, and tell its holder."""

# ruff: noqa: F811 - the fixtures are imported

import asyncio
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from kvstore.client import Client, Conflict, LockLost
from kvstore.client.coordination import ALL_WAITERS, LOCK_RENEWAL_S_MAX, HeldClaim
from kvstore.store.locks.queue import ENTRIES_MAX
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.processes import until
from tests.support.virtual_client import VirtualConnections, in_virtual_time


def test_a_lock_of_a_namespace_is_shown_and_freed_and_its_namesake_stays(kv, cluster):
    lock = kv.namespace("acme/").lock("jobs")
    assert lock.info() is None
    with Client(*cluster.endpoints) as other, other.lock("jobs"), ThreadPoolExecutor(1) as thread:
        held = other.lock("acme/jobs", ttl=3600, value="ann").acquire()
        waiting = thread.submit(other.lock("acme/jobs", wait=60, value=b"\xff").acquire)
        until(lambda: lock.info().waiters)
        [holder], [waiter] = lock.info().holders, lock.info().waiters
        assert (holder.value, holder.fence, waiter.value) == (b"ann", held.fence, b"\xff")
        assert min(holder.held_s, waiter.waited_s, holder.remaining_s - 3000) >= 0
        lock.free(holder.fence)
        successor = waiting.result()
        with pytest.raises(Conflict, match="nothing was freed"):
            lock.free(holder.fence)
        assert lock.info().holders[0].fence == successor.fence
    assert ALL_WAITERS == ENTRIES_MAX


@pytest.mark.parametrize("kind", ["lock", "semaphore", "elect"])
def test_a_block_that_ends_before_its_next_renewal_still_reports_the_loss(kv, kind):
    lock = getattr(kv, kind)("jobs", *{"semaphore": [2], "elect": ["me"]}.get(kind, []), ttl=3600)
    with pytest.raises(LockLost, match="freed"), lock as held:
        lock.free(held.fence)
    assert held.lost.is_set()


@pytest.mark.slow
def test_the_blocking_clients_renewal_finds_the_loss(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.client.coordination.LOCK_RENEWAL_S_MAX", 0.05)
    with Client(*cluster.endpoints) as kv:
        held = kv.lock("jobs", ttl=3600).acquire()
        kv.lock("jobs").free(held.fence)
        assert held.lost.wait(120)
        with pytest.raises(LockLost, match="an administrator has freed it"):
            held.check()


@in_virtual_time
async def test_a_holder_with_a_long_ttl_soon_learns_and_keeps_its_other_locks(kv, cluster):
    freed, kept = [await kv.lock(name, ttl=3600).acquire() for name in ("freed", "kept")]
    await kv.lock("freed").free(freed.fence)
    await asyncio.sleep(LOCK_RENEWAL_S_MAX + 0.1)
    assert (freed.lost.is_set(), freed.is_held, kept.is_held) == (True, False, True)
    with pytest.raises(LockLost, match="an administrator has freed it"):
        await freed.release()
    await kept.release()


@in_virtual_time
async def test_frequent_renewals_still_have_the_time_that_the_ttl_allows(kv, cluster):
    held = await kv.lock("jobs", ttl=48).acquire()
    VirtualConnections.of(kv, cluster, lambda: 7.0, lambda node, keys: False)
    await asyncio.sleep(50)
    assert held.is_held
    VirtualConnections.of(kv, cluster, lambda: 0.001, lambda node, keys: False)
    await held.release()


@in_virtual_time
async def test_a_lock_that_expires_while_its_release_is_under_way_was_not_lost(kv, cluster):
    def stall(seen):
        if seen.method == "DELETE":
            asyncio.get_running_loop().jump(1.9)

    async with kv.lock("jobs", ttl=1) as held:
        cluster.before = stall
    assert not held.lost.is_set()


@in_virtual_time
async def test_a_block_that_ends_between_two_checks_of_its_renewer_was_not_lost(kv, cluster):
    """The blocking client's renewer is a thread, which may be preempted there."""
    held = await kv.lock("jobs", ttl=60).acquire()
    claim = held._renewer.claim
    renewing, remaining_s = claim.keep(kv._driver.core), HeldClaim.remaining_s
    next(renewing)
    ends_first = property(lambda self: self.end() or remaining_s.fget(self))
    with patch.object(HeldClaim, "remaining_s", ends_first), pytest.raises(StopIteration):
        renewing.send(kv._driver.event())
    assert claim.why_lost is None


def test_only_the_revoking_of_anothers_lease_is_audited(kv):
    with kv.grant(60, id="own"):
        kv.grant(60, id="ended").revoke()
        kv.revoke(kv.grant(60, id="foreign").id)
    lines = kv.fetch("GET", "/v1/audit?match=revoke")["lines"]
    assert [each["facts"]["subject"] for each in lines] == ["foreign"]
