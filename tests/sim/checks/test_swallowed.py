"""An exception in the background fails a seed, while the node logs it and goes on."""

from random import Random
from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import gather, sleep, spawn
from kvstore.base.runtime.turns import run_job
from kvstore.errors import Fatal, NoLeader
from kvstore.node.leases import keepalive
from kvstore.node.meta.cluster_map import ClusterMap
from tests.sim.runs.aim import Aim
from tests.sim.runs.scenario import Scenario
from tests.sim.world.world import DiskTimes, SimRuntime, World


@pytest.fixture
def runtime() -> SimRuntime:
    return SimRuntime(World(1), "n1", Random(1), DiskTimes())


def test_a_bug_is_seen_although_no_caller_gets_it(runtime, swallowed):
    async def fail(error, after_s):
        await sleep(runtime, after_s)
        raise error

    runtime.in_thread(lambda: 1 / 0, lambda *_: None, thread="files")
    first = gather([spawn(fail(NoLeader("intended"), 1)), spawn(fail(KeyError(), 2))])
    runtime.world.run_until(3)
    assert isinstance(first.error, NoLeader)
    assert [each.split("(")[0] for each in swallowed] == [
        "swallowed: ZeroDivisionError",
        "swallowed: KeyError",
    ]
    swallowed.clear()


def test_a_failed_job_runs_again_ever_later_unless_the_node_must_stop(runtime, swallowed):
    began_at = []

    async def job():
        began_at.append(runtime.now())
        raise OSError if len(began_at) < 9 else Fatal

    run_job(runtime, job)
    with pytest.raises(Fatal):
        runtime.world.run_until(1000)
    assert began_at == [0, 1, 3, 7, 15, 31, 63, 123, 183]
    assert swallowed.pop().startswith("swallowed: OSError")


@pytest.mark.slow
@pytest.mark.parametrize("broken", [(ClusterMap, "going"), (keepalive, "ask_by_key")], ids=["job", "promise"])
def test_a_swallowed_exception_fails_the_seed(broken, swallowed):
    with patch.object(*broken, lambda *_: 1 / 0):
        outcome = Scenario(2, fault_s=3.0, aim=Aim(faults=(), clients=("leases",), nodes=3)).run()
    assert any(each.startswith("swallowed: ZeroDivisionError") for each in outcome.failures)
    assert "exits" not in outcome.counts
    swallowed.clear()
