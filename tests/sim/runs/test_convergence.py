"""A run is judged only when its snapshots have had time to arrive, and its watches to read them."""

from random import Random

import pytest
from msgspec.structs import replace

from tests.sim.clients.watch_clients import Truth, WatchClient
from tests.sim.runs.scenario import HEAL_S, SHORT_LOGS, Scenario
from tests.sim.runs.waits import FETCH_S_MAX
from tests.sim.stages.script import N1, N3, SHARD, Script


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_watch_at_a_late_replica_fails_only_if_it_is_stuck(is_stuck: bool) -> None:
    script = Script()
    script.start()
    script.lead(N1)
    watch = WatchClient(script.cluster, 40, Random(1), Truth(script.cluster))
    watch.home, watch.loyalty, watch.is_stopped = N3, 1.0, True
    watch.truth.start()
    watch.ask_next()
    script.run(1.0)
    link = watch._link
    assert link is not None
    link.room = 1
    script.fill(N1, 1)
    script.run(0.5)
    script.part(N3)
    script.fill(N1, 3)
    script.run(5.0)
    script.mend()
    script.world.after(6.0 if is_stuck else 2.0, link.read_on, 100)

    scenario = Scenario(2)
    scenario.world, scenario.cluster, scenario.clients = script.world, script.cluster, [watch]
    scenario._converge()
    assert ["the watch reached only" in each for each in watch.check()] == ([True] if is_stuck else [])


@pytest.mark.parametrize(
    ("fate", "limit_s"),
    [("arrives", 2 * HEAL_S), ("is stuck", 2 * HEAL_S), ("starts over and over", HEAL_S + FETCH_S_MAX)],
)
def test_a_slow_snapshot_gets_more_time_while_it_is_fetched(fate: str, limit_s: float) -> None:
    script = Script(
        edit=lambda old: replace(old, snapshot=replace(old.snapshot, bytes_per_s=1000, chunk_bytes=1024))
    )
    script.cluster.maintenance = SHORT_LOGS
    script.start()
    script.lead(N1)
    script.kill(N3)
    script.fill(N1, 60, value="v" * 1000)
    script.run(10.0)

    def start_over() -> None:
        script.cluster.processes[N3].node.replicas.snapshots.receiver.cancel(SHARD)
        script.world.after(20.0, start_over)

    script.restart(N3)
    if fate == "is stuck":
        script.world.after(5.0, script.part, N3)
    elif fate == "starts over and over":
        script.world.after(20.0, start_over)

    scenario, begun_at = Scenario(2), script.world.now
    scenario.world, scenario.cluster, scenario.clients = script.world, script.cluster, []
    scenario._converge()
    assert scenario._has_converged() == (fate == "arrives")
    assert HEAL_S < script.world.now - begun_at < limit_s + 0.1


@pytest.mark.parametrize(("seed", "periods"), [(2, 1), (3, 2)])
def test_a_wait_for_members_is_repeated_once_if_the_simulator_paused_the_apply(
    seed: int, periods: int
) -> None:
    scenario = Scenario(seed)
    assert not scenario._wait_for_members(lambda: False)
    assert scenario.world.now == pytest.approx(periods * HEAL_S, abs=0.1)
    assert not scenario._pauses_apply
