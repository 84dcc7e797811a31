"""Both clients wait at a real node that freezes. The simulator holds the times: `test_hung_waits.py`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from chaos.targets.local import LocalCluster
from kvstore.client import AsyncClient, Client, watching
from kvstore.client.transport import probes
from tests.support.processes import until

pytestmark = pytest.mark.slow

LIMIT_S = 60.0
WAIT_S = 250.0


def test_waits_go_on_at_another_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (probes, watching):
        monkeypatch.setattr(module, "SILENCE_S_MAX", WAIT_S)  # so that only a probe can end a wait
    with LocalCluster(tmp_path, shards=1) as cluster:
        cluster.start()
        cluster.wait_until_served()
        asyncio.run(asyncio.wait_for(wait_and_freeze(cluster), LIMIT_S))


async def wait_and_freeze(cluster: LocalCluster) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(8))
    hung = until(lambda: cluster.leader_of(0))
    others = [address for name, address in cluster.client.items() if name != hung]
    endpoints = cluster.client[hung], *others
    turns = []

    def lock_blocking() -> None:
        with kv.lock("door", wait=WAIT_S):
            turns.append("blocking")

    async def lock_async() -> None:
        async with akv.lock("door", wait=WAIT_S):
            turns.append("async")

    async def wait_for_waiters(count: int) -> None:
        def has_them() -> bool:
            return cluster.get(hung, "/v1/locks/door")["waiting"] == count

        await asyncio.to_thread(cluster.wait_until, has_them, LIMIT_S, "nothing waits")

    async def poll_watch(watch):
        while (change := await watch.next(timeout=0.05)) is None:
            pass
        return change

    with Client(*endpoints, timeout=20) as kv:
        async with AsyncClient(*endpoints, timeout=20) as akv, AsyncClient(*others, timeout=20) as other:
            held = await other.lock("door", ttl=LIMIT_S).acquire()
            # Watches go to the nodes in turn, so one of each three is at the node that freezes.
            watches = [kv.watch(key="key").__enter__() for _ in endpoints]
            async_watches = [await akv.watch(key="key").__aenter__() for _ in endpoints]
            reads = asyncio.gather(
                asyncio.to_thread(kv.wait_for, "key", revision=0, wait=WAIT_S),
                akv.wait_for("key", revision=0, wait=WAIT_S),
                *(asyncio.to_thread(each.next) for each in watches),
                *map(poll_watch, async_watches),
            )
            first = asyncio.gather(asyncio.to_thread(lock_blocking))
            await wait_for_waiters(1)
            second = asyncio.gather(lock_async())
            await wait_for_waiters(2)
            cluster.pause(hung)
            await other.put("key", "new")
            await held.release()
            assert {each.value for each in await reads} == {b"new"}
            await asyncio.gather(first, second)
    assert turns == ["blocking", "async"]
