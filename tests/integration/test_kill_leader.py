"""Nodes are killed and frozen under load: nothing acknowledged is lost, nothing happens twice, and writes are
accepted again. A few cycles run by default; the marker `chaos` runs the numbers that are promised."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from tests.support.busy_cluster import BusyCluster, busy
from tests.support.local_cluster import LocalCluster, served_cluster
from tests.support.shares import few

ACKNOWLEDGED_PER_CYCLE = 1_000
WAIT_S = 90
"""The clients retry for as long as the test waits for a restart, whose time depends on the machine."""

type Cycle = Callable[[BusyCluster], Awaitable[float]]


async def kill_the_leader(load: BusyCluster) -> float:
    """Returns the seconds from the kill until the leader's shard accepts a write again."""
    node, shard = await load.leader_of_busy_shard()
    load.cluster.kill(node)
    seconds = await load.seconds_until_written(shard)
    load.cluster.start(node)
    await asyncio.to_thread(load.cluster.wait_until_served, WAIT_S)
    return seconds


async def kill_everything(load: BusyCluster) -> float:
    """Returns the seconds from the last start until every shard is served."""
    for name in load.cluster.names:
        load.cluster.kill(name)
    load.cluster.start()
    return await asyncio.to_thread(load.cluster.wait_until_served, WAIT_S)


async def freeze_the_leader(load: BusyCluster) -> float:
    """Freezes the leader for several election timeouts, so that it wakes up as a stale leader."""
    node, shard = await load.leader_of_busy_shard()
    load.cluster.pause(node)
    seconds = await load.seconds_until_written(shard)
    await asyncio.sleep(2.0)
    load.cluster.resume(node)
    await asyncio.to_thread(load.cluster.wait_until_served, WAIT_S)
    return seconds


async def survive(cluster: LocalCluster, cycle: Cycle, cycles: int) -> None:
    """Repeat a fault under the load of 32 clients, and check the history. Prints the measurements."""
    measured = []
    async with busy(cluster, timeout_s=WAIT_S) as load:
        for _ in range(cycles):
            await load.acknowledge(ACKNOWLEDGED_PER_CYCLE)
            measured.append(await cycle(load))
        await load.acknowledge(ACKNOWLEDGED_PER_CYCLE)
    assert load.contradictions() == []
    assert load.unknown_share < 0.001, f"{load.unknown_share:.3%} of the writes ended as outcome-unknown"
    print(f"{cycles} cycles, {load.acknowledged} acknowledged writes, seconds: {sorted(measured)}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with served_cluster(tmp_path) as served:
        yield served


@pytest.mark.parametrize("cycles", few([1, 2], 1))
async def test_writes_survive_kills_of_the_leader(cluster: LocalCluster, cycles: int) -> None:
    await survive(cluster, kill_the_leader, cycles)


@pytest.mark.slow
async def test_writes_survive_the_kill_of_all_nodes_at_once(cluster: LocalCluster) -> None:
    await survive(cluster, kill_everything, cycles=1)


@pytest.mark.slow
async def test_writes_and_reads_survive_a_frozen_leader(cluster: LocalCluster) -> None:
    await survive(cluster, freeze_the_leader, cycles=1)


@pytest.mark.slow
async def test_large_values_touches_and_counts_survive_a_kill_of_the_leader(tmp_path: Path) -> None:
    with served_cluster(tmp_path, shards=1) as cluster:
        async with busy(cluster, clients=8, workload="touch", timeout_s=WAIT_S) as load:
            await load.acknowledge(400)
            await kill_the_leader(load)
            await load.acknowledge(200)
    assert load.contradictions() == []
    assert load.workload.check(load.history.operations) == []
    assert load.workload.doubts(load.history.operations) == []


@pytest.mark.chaos
@pytest.mark.timeout(1800)
async def test_fifty_kills_of_the_leader_of_a_busy_shard(cluster: LocalCluster) -> None:
    await survive(cluster, kill_the_leader, cycles=50)


@pytest.mark.chaos
@pytest.mark.timeout(1800)
async def test_twenty_kills_of_all_nodes_at_once(cluster: LocalCluster) -> None:
    await survive(cluster, kill_everything, cycles=20)


@pytest.mark.chaos
@pytest.mark.timeout(1800)
async def test_twenty_frozen_leaders(cluster: LocalCluster) -> None:
    await survive(cluster, freeze_the_leader, cycles=20)
