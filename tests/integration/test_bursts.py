"""A short run of the chaos workload `burst` on real nodes."""

import asyncio
from pathlib import Path

import pytest

from chaos.targets.local import LocalCluster
from chaos.workloads.burst import Burst
from tests.support.busy_cluster import busy


@pytest.mark.slow
def test_a_write_that_is_refused_for_overload_never_appears(tmp_path: Path) -> None:
    async def run(cluster: LocalCluster) -> list[str]:
        async with busy(cluster, clients=2, workload="burst") as load, asyncio.timeout(60):
            while Burst().doubts(load.history.operations):
                await load.acknowledge(10)
        return load.contradictions()

    with LocalCluster(tmp_path, shards=1) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        assert asyncio.run(run(cluster)) == []
