"""A user's program that checks every answer: PROGRAM ENDPOINTS PREFIX.

Run it with a release as the working directory and on PYTHONPATH. For each line on stdin it finishes a further
round of every workload, and prints `ok`. At the end of stdin it checks its watches. Any error ends it with 1.
"""

import asyncio
import os
import sys
import traceback
from asyncio.subprocess import DEVNULL, PIPE
from collections import Counter, defaultdict

from kvstore.apps import SharedCache
from kvstore.client import AsyncClient, Client, OutcomeUnknown, Put, op

ENDPOINTS, PREFIX = sys.argv[1:]
COUNTERS = [f"{PREFIX}counter/{number}" for number in range(12)]
KVCTL = (sys.executable, "-m", "kvstore.cli", "--endpoints", ENDPOINTS, "--timeout", "30s")
PAUSE_S = 0.25


async def batches(kv, turn):
    async with kv.batch() as batch:
        pending = [batch.incr(key) for key in COUNTERS]
    assert [each.result().value for each in pending] == [turn] * len(COUNTERS)


async def concurrent_calls(kv, turn):
    done = await asyncio.gather(*(kv.incr(f"{PREFIX}single/{number}") for number in range(8)))
    assert [each.value for each in done] == [turn] * 8


async def transactions(kv, turn):
    done = await kv.commit([], then=[op.incr(f"{PREFIX}txn/{number}") for number in range(4)])
    assert [each.value for each in done.results] == [turn] * 4


async def leases_and_scans(kv, turn):
    keys = [f"{PREFIX}leased/{turn}/{number}" for number in range(4)]
    async with await kv.grant(60) as lease:
        for key in keys:
            await kv.put(key, "here", lease=lease.id)
        assert [item.key.decode() async for item in kv.scan(prefix=f"{PREFIX}leased/{turn}/")] == keys


def resumed_watch(keys, /, **watched):
    """Each turn resumes from the position of the turn before. A listing must show the turn's values."""
    position = None

    async def resume(kv, turn):
        nonlocal position
        async with kv.watch(**watched, from_=position) as changes:
            for key in keys:
                await kv.put(key, str(turn))
            seen = [await anext(changes) for _ in keys]
            position = changes.pos
        async with kv.watch(**watched, snapshot=True) as changes:
            listed = (await anext(changes)).items
        for found in (seen, listed):
            assert sorted((each.key.decode(), int(each.value)) for each in found) == [
                (key, turn) for key in keys
            ]

    return resume


async def locks(kv, turn):
    async with kv.lock(f"{PREFIX}lock", ttl=60) as held:
        last = await kv.get(f"{PREFIX}fence")
        assert last is None or int(last.value) < held.fence
        await kv.put(f"{PREFIX}fence", str(held.fence))


async def commands(kv, turn):
    assert await kvctl("incr", f"{PREFIX}kvctl") == f"{turn}\n"


async def kvctl(*arguments):
    process = await asyncio.create_subprocess_exec(*KVCTL, *arguments, stdin=DEVNULL, stdout=PIPE)
    printed, _ = await process.communicate()
    assert process.returncode == 0, arguments
    return printed.decode()


def blocking_cache():
    cache = SharedCache(Client(*ENDPOINTS.split(","), timeout=30), "pages")

    def put_and_get(turn):
        key = f"{PREFIX}{turn % 8}"
        try:
            cache.put(key, str(turn))
        except OutcomeUnknown:
            # A put may be under way when its shard's leader changes. The next one must work.
            cache.put(key, str(turn))
        assert cache.get(key) in (None, b"%d" % turn)

    async def caches(kv, turn):
        await asyncio.to_thread(put_and_get, turn)

    return caches


async def main():
    workloads = [batches, concurrent_calls, transactions, leases_and_scans, locks, commands]
    workloads.append(resumed_watch([f"{PREFIX}watched"], key=f"{PREFIX}watched"))
    keys = [f"{PREFIX}watched/{number}" for number in range(4)]
    workloads += [blocking_cache(), resumed_watch(keys, keys=keys)]
    turns, seen, ended, is_over = Counter(), defaultdict(list), set(), False

    async def repeat(workload):
        while not is_over:
            await workload(kv, turns[workload] + 1)
            turns[workload] += 1
            await asyncio.sleep(2 if workload is commands else PAUSE_S)

    async def watch(changes):
        async for change in changes:
            assert isinstance(change, Put), change
            if change.value == b"end":
                ended.add(change.key)
                if len(ended) == len(COUNTERS):
                    return
            else:
                seen[change.key].append(int(change.value))

    async def obey():
        nonlocal is_over
        while await asyncio.to_thread(sys.stdin.readline):
            before = turns.copy()
            while any(turns[each] == before[each] for each in workloads):
                await asyncio.sleep(PAUSE_S)
            print("ok", flush=True)
        is_over = True

    async with (
        AsyncClient(*ENDPOINTS.split(","), timeout=30) as kv,
        kv.watch(prefix=f"{PREFIX}counter/") as changes,
    ):
        watching = asyncio.create_task(watch(changes))
        await asyncio.gather(obey(), *map(repeat, workloads))
        for key in COUNTERS:
            await kv.put(key, "end")
        await watching
    assert (await kvctl("ls", f"{PREFIX}counter/")).count(f"{PREFIX}counter/") == len(COUNTERS)
    await asyncio.gather(kvctl("cluster", "status"), kvctl("shard", "ls"), kvctl("explain", "a"))
    assert list(seen.values()) == [list(range(1, turns[batches] + 1))] * len(COUNTERS)


try:
    asyncio.new_event_loop().run_until_complete(main())
except Exception:  # noqa: BLE001 - the thread that reads stdin would hold up a normal exit
    traceback.print_exc()
    os._exit(1)
