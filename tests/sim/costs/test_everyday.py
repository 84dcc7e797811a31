"""The everyday jobs need no more requests, log entries, frames and hops than their design."""

import pytest

from tests.sim.costs.everyday import JOBS, Caller, Cost

pytestmark = pytest.mark.slow

READ, PUT = Cost(1, 0, 4, 2), Cost(1, 1, 4, 2)
BOUNDS = {
    "get": READ._replace(frames=2),
    "put": PUT,
    "update 1 key": Cost(2, 1, 6, 4),
    "get_all 2": READ,
    "get_all 20": READ,
    # Two rounds, each with an entry in every shard. A shard with another leader adds two hops to a round.
    "commit 2 puts": Cost(1, 4, 16, 7),
    "commit 20 puts": Cost(1, 8, 28, 8),
    "update 2 keys": Cost(2, 4, 19, 9),
    "scan 10": READ,
    "first 20 of all": READ,
    "scan 1000": READ,
    "count 10": READ,
    "put, delete prefix": Cost(2, 5, 18, 6),
    "grant, put, revoke": Cost(3, 5, 25, 15),
    "lock, unlock": Cost(2, 2, 8, 4),
    "put, see it": Cost(1, 1, 5, 3),
}
BACKGROUND = Cost(0, 0.45, 1.9, 0.5)
"""What ticks and deferred entries may add. It is less than one entry, one exchange and one hop."""


@pytest.fixture(scope="module")
def caller():
    return Caller()


def assert_within(cost, bound):
    assert all(found <= most + more for found, most, more in zip(cost, bound, BACKGROUND, strict=True)), cost


@pytest.mark.parametrize("job", JOBS)
def test_a_job_costs_what_it_needs(caller, job):
    assert_within(caller.cost_of(job), BOUNDS[job])


def test_a_small_read_of_sixteen_shards_asks_each_other_node_once():
    caller = Caller(shard_count=16)
    for job in ("scan 10", "count 10", "get_all 20"):
        assert_within(caller.cost_of(job), READ)
