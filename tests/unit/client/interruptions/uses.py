"""Small uses of all public calls. `strikes.py` makes their blocking twins by deleting asyncio's keywords.

Several callers run the same use at once, on the objects of one `Program`. `own` is unique to a caller."""

from contextlib import suppress

from kvstore.apps import AsyncExperiments, AsyncLimiter, AsyncNearCache, AsyncSharedCache, Cache, Limiter
from kvstore.client import AsyncClient, Conflict, NotApplied, op, when

TIMEOUT_S = 120
"""Longer than the check waits, so that a call that needs its timeout counts as hanging."""


class Program:
    def __init__(self, address, name):
        self.address, self.name = address, name
        kv = self.kv = AsyncClient(address, timeout=TIMEOUT_S)
        self.lock, self.permits = kv.lock(name, ttl=600), kv.semaphore(name, 2, ttl=600)
        self.limiter, self.flags = AsyncLimiter(kv), AsyncExperiments(kv, on_exposure=lambda _: None)
        self.near, self.shared = AsyncNearCache(kv, prefix=name), AsyncSharedCache(kv, "pages")
        self.local = [Cache(2, policy=each, ttl=600) for each in ("lru", "lfu", "fifo", "sieve")]
        self.local_limiter = Limiter(
            {"rate": 100, "period": "second", "algorithm": "token-bucket", "burst": 5}
        )


async def retried(write, argument):
    try:
        return await write(argument)
    except NotApplied:
        return await write(argument)


async def load(key):
    return b"v"


async def use_incr(p, own):
    assert (await retried(p.kv.incr, f"once/{own}")).value == 1


async def use_get(p, own):
    assert await p.kv.get(own) is None


async def use_new_client(p, own):
    async with AsyncClient(p.address.replace("127.0.0.1", "localhost"), timeout=TIMEOUT_S) as kv:
        await kv.namespace("once/").incr(own)


async def use_keys(p, own):
    assert (await p.kv.put(own, "v")).version == 1
    await p.kv.touch(own, ttl=600)
    await p.kv.wait_for(own, wait=1)
    assert (await p.kv.delete(own)).deleted


async def use_ranges(p, own):
    await p.kv.count(prefix=own)
    await p.kv.delete_range(prefix=own)
    await p.kv.namespace(f"{own}/").delete_all()
    await p.kv.get_all(own)
    await p.kv.explain(own)
    await p.kv.fetch("GET", "/v1/info")


async def use_batch(p, own):
    async with p.kv.batch() as batch:
        counted = batch.incr(f"once/{own}")
        batch.put(own, "v"), batch.get(own), batch.delete(own), batch.add(op.get("k"))
    assert counted.result().value == 1


async def use_transactions(p, own):
    async def body(t):
        await t.get(own), await t.get_all(own)
        await t.scan(prefix=f"{own}/"), await t.count(prefix=f"{own}/")
        numbers = t.typed(int)
        numbers.put(own, numbers.decode(numbers.encode(0)))
        await numbers.update(own, abs), await numbers.get(own), await numbers.scan(prefix=f"{own}/")
        t.put(own, "v"), t.delete(own), t.enqueue(p.kv.queue("once"), own)

    await p.kv.transact(body)
    async with p.kv.txn() as t:
        t.incr(f"once/{own}")
    await p.kv.commit([when(own).absent(), when(f"once/{own}").exists()], [op.incr(f"once/{own}2")])


async def use_typed(p, own):
    typed = p.kv.typed(int)
    await typed.put(own, typed.decode(typed.encode(0)))
    await typed.update(own, lambda number: number + 1)
    assert [value async for _, value in typed.scan(prefix=own)] == [1]
    async with await typed.live(own) as live:
        assert live.value == await typed.get(own) == 1


async def use_watch(p, own):
    async with p.kv.watch(key=own) as changes:
        await p.kv.put(own, "v")
        await changes.next()
    assert len([item async for item in p.kv.scan(prefix=own)]) == 1


async def use_leases(p, own):
    async with p.kv.grant(600) as lease:
        await lease.keep_alive()
        await p.kv.keep_alive(lease.id), await p.kv.lease_info(lease.id), await p.kv.leases()
    await lease.revoke(), await p.kv.revoke(lease.id)


async def use_lock(p, own):
    async with p.lock as held:
        held.check()


async def use_acquire(p, own):
    await p.lock.acquire()
    await p.lock.release()
    await (await p.lock.acquire()).release()
    await p.lock.locked()
    await p.lock.info()
    with suppress(Conflict):
        await p.lock.free(1 << 60)


async def use_semaphore(p, own):
    async with p.permits:
        pass


async def use_election(p, own):
    await p.kv.lead(p.name, load, ttl=600)
    async with p.kv.observe(p.name):
        await p.kv.leader(p.name)


async def use_queue_put(p, own):
    await retried(p.kv.queue("once").put, own)


async def use_queue_lists(p, own):
    queue = p.kv.queue(own)
    await queue.peek(), await queue.length(), await queue.info(), await p.kv.queues(prefix=own)
    await queue.waiting(), await queue.running(), await queue.delayed(), await queue.dead_letters()
    await queue.cancel(1), await queue.retry_dead(), await queue.delete_dead(), await queue.delete()


async def use_schedules(p, own):
    queue = p.kv.queue(own)
    await queue.schedule("s", "v", every="1h")
    await p.kv.schedules(prefix=own), await queue.unschedule("s")


async def use_jobs(p, own):
    queue = p.kv.queue(own, ttl=600)
    await queue.put_many(["1", "2"])
    await (await queue.take()).release()
    job = await queue.take()
    async with p.kv.txn() as t:
        t.ack(job)
    async for job in queue:
        async with job:
            job.check()
            queue.stop()


async def use_work(p, own):
    async def handle(job):
        queue.stop()

    queue = p.kv.queue(own, ttl=600)
    await queue.put("1")
    await queue.work(handle, concurrency=2)


async def use_limiter(p, own):
    await p.limiter.check(user=own)
    for _ in range(3):
        await p.limiter.acquire(key=p.name)


async def use_local_limiter(p, own):
    limiter = p.local_limiter
    limiter.allow(), limiter.judge(), limiter.acquire(), limiter.reset(own)


async def use_local_caches(p, own):
    for cache in p.local:
        assert await cache.get_or_await("k", load) == b"v"
        cache.put(own, 1), cache.get_many([own, "k"]), cache.put(1, 1), cache.put(2, 2), cache.delete(2)
        stats = cache.stats()
        assert stats.entries == stats.weight <= 2
    await (cached := cache.cached(load))("k")
    cache.forget(cached, "k"), cache.clear()


async def use_near_cache(p, own):
    assert await p.near.get_or_load(p.name, load) == b"v"
    await p.near.put(own, "w")
    assert await p.near.get_many([own]) == {own: b"w"}
    await p.near.delete(p.name)
    await p.near.clear(), AsyncNearCache(p.kv, prefix=own).close()


async def use_shared_cache(p, own):
    assert await p.shared.get_or_load(p.name, load) == b"v"
    await p.shared.put(own, "w"), await p.shared.get(own), await p.shared.get_many([own])
    await p.shared.delete(p.name)


async def use_cached_function(p, own):
    @p.shared.cached(name="double")
    async def double(text: str) -> str:
        return text * 2

    assert await double(p.name) == p.name * 2
    await p.shared.forget(double, p.name), await p.shared.clear()


async def use_flags(p, own):
    await p.flags.ready(TIMEOUT_S)
    assert p.flags.variant("button", user=own).name == "red"
    assert p.flags.is_enabled("missing", default=True)
    async with AsyncExperiments(p.kv):
        pass
