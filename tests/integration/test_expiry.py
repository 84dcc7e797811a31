"""Very many keys that expire in the same second. `tests.bench.expiry_load` gives the times."""

import asyncio
import math

import pytest

from tests.bench.expiry_load import measure
from tests.support.local_cluster import served_cluster


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_one_shard", [False, True])
def test_50000_keys_of_one_second_go_beside_1000_puts_a_second(tmp_path, is_one_shard):
    with served_cluster(tmp_path) as cluster:
        found = asyncio.run(measure(list(cluster.client.values()), 50_000, 1_000, is_one_shard=is_one_shard))
    assert found.failed == 0
    assert math.isfinite(found.gone_s)
