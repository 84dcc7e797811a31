"""Both clients show and free a lock, and tell its holder."""

# ruff: noqa: F811 - the fixtures are imported

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import Client, Conflict, LockLost
from kvstore.client.coordination import ALL_WAITERS, LOCK_RENEWAL_S_MAX
from kvstore.store.locks.queue import ENTRIES_MAX
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.processes import until
from tests.support.virtual_client import in_virtual_time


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
