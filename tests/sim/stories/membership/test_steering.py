"""Leaders leave nodes that are slow, far or flapping, and stay in `placement.leader_zones`."""

from collections import Counter

import pytest
from msgspec.structs import replace

from kvstore.base.config import Config
from kvstore.base.config.settings import PlacementSettings
from kvstore.types import META_SHARD, NodeId
from tests.sim.stages.script import N1, N2, N3, Script

SHARDS = (0, 1, 2, 3, META_SHARD)


def begin(*zones: str, moves_max: int = 4, transfer_s: float = 60.0) -> Script:
    def edit(config: Config) -> Config:
        placement = PlacementSettings(moves_max=moves_max, transfer_s=transfer_s, leader_zones=zones)
        nodes = tuple(replace(node, zone=zone) for node, zone in zip(config.nodes, "abc", strict=True))
        return replace(config, placement=placement, nodes=nodes)

    script = Script(shards=4, edit=edit)
    script.start()
    script.run(1.0)
    return script


def keep_writing(script: Script) -> None:
    script.send(N2, "PUT", "/v1/kv/load", b"1")
    script.world.after(0.5, keep_writing, script)


def leaders(script: Script) -> Counter[NodeId | None]:
    return Counter(map(script.leader, SHARDS))


def wait_for_leaders(script: Script, nodes: set[NodeId], limit_s: float = 30.0) -> None:
    script.world.run_while(lambda: leaders(script).keys() != nodes, limit_s, 0.1)
    assert leaders(script).keys() == nodes, "the wrong nodes lead"


def terms(script: Script) -> list[int]:
    return [script.replica(N2, shard).core.term for shard in SHARDS]


def set_sync(script: Script, node: NodeId, seconds: float) -> None:
    disk = script.process(node).runtime.disk
    disk.low = disk.high = seconds


def set_round_trip(script: Script, node: NodeId, seconds: float) -> None:
    for other in (N1, N2, N3):
        script.network.delays[node, other] = script.network.delays[other, node] = seconds / 2


@pytest.mark.parametrize(
    ("harm", "seconds"),
    [
        (set_sync, 0.8),
        (set_round_trip, 0.04),
        pytest.param(set_sync, 0.05, marks=pytest.mark.slow),
        pytest.param(set_round_trip, 0.6, marks=pytest.mark.slow),
    ],
)
def test_writes_are_fast_again_within_30_s(harm, seconds: float) -> None:
    script = begin()
    script.lead(N1, 0, 1, META_SHARD)
    keep_writing(script)
    harm(script, N1, seconds)
    wait_for_leaders(script, {N2, N3}, 25.0)
    script.run(1.0)
    began = script.world.now
    script.fill(N2, 20)
    assert script.world.now - began < 20 * 0.015
    script.check()


@pytest.mark.slow
def test_nothing_moves_if_all_nodes_are_slow_and_far() -> None:
    script = begin()
    keep_writing(script)
    script.run(15.0)
    before = terms(script)
    for node, sync_s in ((N1, 0.3), (N2, 0.15), (N3, 0.001)):
        set_sync(script, node, sync_s)
        set_round_trip(script, node, 0.15)
    script.run(40.0)
    assert terms(script) == before


@pytest.mark.slow
def test_a_short_hiccup_moves_nothing() -> None:
    script = begin()
    keep_writing(script)
    script.run(10.0)
    before = terms(script)
    set_sync(script, N1, 0.2)
    script.run(6.0)
    set_sync(script, N1, 0.001)
    script.run(15.0)
    assert terms(script) == before, "a leader has moved"


@pytest.mark.slow
def test_leaders_return_later_after_a_relapse_although_the_balancer_has_moved() -> None:
    script = begin(transfer_s=2.0)
    for delay_s in (30.0, 60.0):
        script.lead(N1, META_SHARD)
        set_round_trip(script, N1, 0.1)
        wait_for_leaders(script, {N2, N3})
        set_round_trip(script, N1, 0.0)
        healed_at = script.world.now
        wait_for_leaders(script, {N1, N2, N3}, delay_s + 15.0)
        assert script.world.now - healed_at > delay_s - 5.0, "leaders have returned too soon"
        script.run(10.0)


@pytest.mark.slow
def test_a_flapping_node_regains_no_leadership() -> None:
    script = begin(transfer_s=2.0)
    for lapse in range(6):
        restarts = lapse % 2
        script.kill(N1) if restarts else script.part(N1)
        script.run(0.5 if restarts else 3.0)
        script.restart(N1) if restarts else script.mend()
        script.run(12.0)
        assert lapse < 2 or leaders(script).keys() == {N2, N3}, "the wrong nodes lead"
    wait_for_leaders(script, {N1, N2, N3}, 60.0)


def test_leaders_go_to_the_node_that_reaches_all_voters() -> None:
    script = begin()
    script.lead(N1, META_SHARD)
    script.run(1.5)
    script.part(N1, N2)
    wait_for_leaders(script, {N3})


@pytest.mark.slow
def test_leaders_stay_off_a_node_whose_large_packets_are_lost() -> None:
    script = begin(transfer_s=2.0)
    script.lead(N1, script.cluster.shard_of("large"), META_SHARD)
    script.network.frame_bytes_max |= dict.fromkeys(script.cluster.links_from(N1), 1400)
    script.send(N1, "PUT", "/v1/kv/large", bytes(5000))
    for _ in range(2):
        script.run(25.0)
        assert leaders(script).keys() == {N2, N3}
    assert max(terms(script)) <= 4


@pytest.mark.parametrize("moves_max", [0, pytest.param(4, marks=pytest.mark.slow)])
def test_leaders_stay_in_their_zone_while_it_is_up(moves_max: int) -> None:
    script = begin("c", moves_max=moves_max)
    wait_for_leaders(script, {N3})
    script.kill(N3)
    script.fill(N1, 10)
    script.restart(N3)
    wait_for_leaders(script, {N3})


@pytest.mark.slow
def test_leaders_spread_over_their_zones_and_come_to_rest() -> None:
    script = begin("a", "b", "typo", transfer_s=2.0)
    script.run(30.0)
    before = terms(script)
    script.run(30.0)
    assert Counter(map(script.leader, range(4))) == {N1: 2, N2: 2}
    assert terms(script) == before
    assert b"'typo', where no node is: expected one of a, b, c" in script.ask(N1, "GET", "/v1/cluster").body
