"""A node was down while others joined, and the recovery goes through it."""

import errno

import pytest

from kvstore.store.engine.memory import load
from kvstore.store.format import keys
from kvstore.types import META_SHARD, NodeId, ShardId
from tests.sim.stages.recovering import REVISION, ask, done, lose, move, recover
from tests.sim.stages.script import N1, N2, N3, Script

N4, N5 = NodeId("n4"), NodeId("n5")


def _moved_without_n3(*moves: tuple[NodeId, NodeId]) -> tuple[Script, dict[str, str]]:
    script = Script()
    script.start()
    script.run(0.5)
    script.kill(N3)
    for source, target in moves:
        assert script.join(target) == 201
        move(script, 0, source, target)
    written = script.fill(N1, 5)
    script.run(0.5)
    lose(script, N1, N2)
    return script, written


def _put_aside(script: Script, name: NodeId) -> str:
    return dict(script.process(name).node.health.troubles()).get("put_aside", "")


def _keys_aside(script: Script, name: NodeId, copy: str) -> set[str]:
    records = load(script.cluster.machines[name].files, f"/data/aside/{copy}")
    return {key[1:].decode() for key in records if key.startswith(keys.HEAD)}


def _recover_without(script: Script, *late: NodeId) -> None:
    script.kill(*late)
    script.restart(N3)
    recover(script, N3, [N1, N2])


def test_a_node_that_only_dials_the_endpoint_is_asked_and_becomes_a_member_again() -> None:
    script, written = _moved_without_n3((N3, N4))
    script.cluster.reset_links(N3, N4, 2.0)
    script.restart(N3)
    recover(script, N3, [N1, N2])
    assert script.values(N3, written) == written
    script.run_until(lambda: N4 in script.process(N3).node.cluster_map.running(), 10.0, "n4 is a member")


@pytest.mark.slow
def test_a_node_that_only_another_survivor_knows_is_named() -> None:
    script, _ = _moved_without_n3((N3, N4), (N2, N5))
    script.kill(N5)
    script.restart(N3)
    script.run(0.5)
    response = ask(script, "plan", N3, dead=[N1, N2])
    assert (response.status, b"n5 does not answer" in response.body) == (409, True)
    assert done(script, "take", N3, dead=[N1, N2, N5])["shards"][1]["node"] == N4
    assert script.process(N3).node.cluster_map.has_removed(N5)


@pytest.mark.slow
def test_a_majority_that_nobody_knew_of_is_put_aside() -> None:
    script, written = _moved_without_n3((N3, N4), (N2, N5))
    _recover_without(script, N4, N5)
    assert script.put(N3, "since", "v").status == 201
    script.restart(N4, N5)
    script.run_until(lambda: _put_aside(script, N4) and _put_aside(script, N5), 0.9, "both are put aside")
    assert _keys_aside(script, N4, "0-2") == written.keys()
    assert script.value(N4, "since") == "v"


@pytest.mark.slow
def test_a_replica_is_kept_until_there_is_room_to_put_it_aside_and_named_until_it_is_dropped() -> None:
    script, written = _moved_without_n3((N3, N4))
    _recover_without(script, N4)
    files = script.cluster.machines[N4].files
    for _ in range(2):
        files.fail("create", errno.ENOSPC, path_part="/aside/")
        script.restart(N4)
        script.run(2.0)
        assert ShardId(0) not in script.process(N4).node.host.replicas
        assert not _put_aside(script, N4)
        script.cut_power(N4)
    script.restart(N4)
    script.run(2.0)
    assert _put_aside(script, N4) == "1 in /data/aside: 0-2"
    assert _keys_aside(script, N4, "0-2") == written.keys()
    files.remove_tree("/data/aside/0-2")
    script.run_until(lambda: not _put_aside(script, N4), 6.0, "the warning ends")


def _removed_without_knowing() -> tuple[Script, dict[str, str]]:
    """n3 is down while n4 joins and n3 is removed. Then n1 and n2 are lost."""
    script = Script()
    script.start()
    script.run(0.5)
    script.kill(N3)
    assert script.join(N4) == 201
    for shard in (0, META_SHARD):
        move(script, shard, N3, N4)
    assert script.ask(N1, "DELETE", "/v1/nodes/n3?dead=1").status == 200
    script.run_until(lambda: script.process(N4).node.cluster_map.has_removed(N3), 60.0, "n3 is removed")
    written = script.fill(N1, 5)
    script.run(0.5)
    lose(script, N1, N2)
    return script, written


@pytest.mark.slow
def test_a_removal_that_the_recovery_has_missed_stops_no_node() -> None:
    script, written = _removed_without_knowing()
    _recover_without(script, N4)
    assert script.put(N3, "since", "v").status == 201
    script.restart(N4)
    script.run(1.0)
    assert not script.exits, "a node of the recovered cluster has stopped"
    script.run_until(lambda: N4 in script.process(N3).node.cluster_map.running(), 15.0, "n4 is a member")
    assert f"{META_SHARD}-2" in _put_aside(script, N4)
    assert _keys_aside(script, N4, "0-2") == written.keys()
    assert script.value(N4, "since") == "v"
    script.restart(N1)
    script.run(2.0)
    assert [name for name, _ in script.exits] == [N1]


@pytest.mark.slow
def test_a_node_that_was_declared_dead_stays_out_even_after_a_recovery_of_its_own() -> None:
    script, written = _removed_without_knowing()
    recover(script, N4, [N1, N2])
    script.run(0.5)
    script.kill(N4)
    script.restart(N3)
    done(script, "take", N3, dead=[N1, N2], revision=2 * REVISION)
    script.restart(N4)
    script.run(3.0)
    assert script.process(N4).node.cluster_map.has_removed(N3), "the dead node is let in"
    assert script.values(N4, written) == written
