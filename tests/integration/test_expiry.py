"""Very many keys that expire in the same second are deleted soon, and do not delay other writes."""

import asyncio
from pathlib import Path

import pytest

from tests.bench.expiry_load import measure
from tests.support.local_cluster import served_cluster

KEYS = 50_000
RATE = 1_000
BASELINE_S_MAX = 0.020


@pytest.mark.soak
@pytest.mark.parametrize("is_one_shard", [False, True])
def test_50000_keys_of_one_second_go_within_30_s_beside_1000_puts_a_second(
    tmp_path: Path, is_one_shard: bool
) -> None:
    with served_cluster(tmp_path) as cluster:
        hosts = list(cluster.client.values())
        found = asyncio.run(measure(hosts, KEYS, RATE, is_one_shard=is_one_shard))
    if found.baseline_p99_s > BASELINE_S_MAX:
        pytest.skip(
            f"this machine is too busy to tell: p99 {found.baseline_p99_s:.3f} s without any expiry, "
            f"keys gone after {found.gone_s:.1f} s"
        )
    assert found.failed == 0
    assert found.gone_s < 30
    assert found.beside_p99_s < 5 * found.baseline_p99_s
