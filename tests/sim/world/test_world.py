"""The simulator's own time and order."""

from random import Random

from tests.sim.world.threads import Program, ThreadPoolExecutor
from tests.sim.world.world import DiskTimes, SimRuntime, World


def test_what_waits_through_an_extended_pause_runs_once_when_the_process_is_woken():
    world, ran = World(1), []
    runtime = SimRuntime(world, "n1", Random(1), DiskTimes())
    runtime.paused_until = 1.0
    runtime.call_soon(lambda: ran.append(world.now))
    world.run_until(0.5)
    runtime.paused_until = 3.0
    world.run_until(2.0)
    runtime.wake()
    world.run_until(5.0)
    assert ran == [2.0]


def test_a_thread_pool_returns_an_exception_that_its_work_returns():
    world, found, error = World(1), [], ValueError()
    Program(world).spawn(lambda: found.extend(ThreadPoolExecutor().map(lambda each: each, [error])))
    world.run_until(1.0)
    assert found == [error]
