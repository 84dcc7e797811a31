"""Every node follows the meta shard's records, and keeps its copy of them across a restart."""

import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.errors import Compacted
from kvstore.node.meta.cluster_map import ClusterMap, DesiredPlacement, encode, placement_key
from kvstore.node.meta.map_updater import FILE
from kvstore.store.kv import queries
from kvstore.types import META_SHARD, NodeId, ShardId
from tests.sim.stages.script import N1, Script

SHARD = ShardId(0)


@pytest.fixture
def script() -> Script:
    found = Script(nodes=4)
    found.start()
    found.run(1.0)
    return found


def map_of(script: Script, name: NodeId) -> ClusterMap:
    return script.process(name).node.cluster_map


def without_meta(script: Script) -> NodeId:
    """The node that has no replica of the meta shard."""
    [name] = [
        name
        for name, process in script.cluster.processes.items()
        if META_SHARD not in process.node.host.replicas
    ]
    return name


def set_placement(script: Script, *nodes: str) -> DesiredPlacement:
    desired = DesiredPlacement(tuple(NodeId(node) for node in nodes))
    records, deadline = script.process(N1).node.control.records, script.world.now + 5
    written = spawn(records.replace(placement_key(SHARD), lambda held: encode(desired), deadline))
    script.run_until(lambda: written.is_done, 5.0, "the desired placement is written")
    return desired


def test_every_node_learns_of_a_change_at_once(script: Script) -> None:
    desired = set_placement(script, "n1", "n2", "n4")
    script.run(0.5)
    assert [map_of(script, name).desired_placements for name in script.cluster.processes] == [
        {SHARD: desired}
    ] * 4


@pytest.mark.slow
def test_a_node_that_was_cut_off_learns_what_it_has_missed(script: Script) -> None:
    name = without_meta(script)
    script.part(name)
    desired = set_placement(script, "n3", "n2", "n1")
    script.run(20.0)
    assert map_of(script, name).desired_placements == {}
    script.mend()
    script.run(8.0)
    assert map_of(script, name).desired_placements == {SHARD: desired}


def test_a_node_that_starts_alone_knows_what_it_knew(script: Script) -> None:
    name = without_meta(script)
    desired = set_placement(script, "n1", "n2", "n4")
    script.run(0.5)
    script.kill(*script.cluster.processes)
    script.restart(name)
    assert map_of(script, name).desired_placements == {SHARD: desired}


@pytest.mark.slow
def test_a_damaged_copy_is_left_out_and_made_again(script: Script) -> None:
    name = without_meta(script)
    desired = set_placement(script, "n1", "n2", "n4")
    script.run(0.5)
    script.kill(name)
    files = script.cluster.machines[name].files
    files.write_atomic(f"/data/{FILE}", files.read(f"/data/{FILE}")[:-1])
    script.restart(name)
    assert map_of(script, name).desired_placements == {}
    script.run(3.0)
    assert map_of(script, name).desired_placements == {SHARD: desired}


@pytest.mark.slow
def test_a_node_reads_all_pages_of_the_meta_shard(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "KEYS_MAX", 2)
    name = without_meta(script)
    desired = set_placement(script, "n1", "n2", "n4")
    script.kill(name)
    script.cluster.machines[name].files.write_atomic(f"/data/{FILE}", b"")
    script.restart(name)
    script.run(3.0)
    assert map_of(script, name).desired_placements == {SHARD: desired}


@pytest.mark.slow
def test_a_desired_placement_that_is_not_in_a_new_scan_is_forgotten(script: Script) -> None:
    """The node has missed the deletion, and the history that contains it has been compacted."""
    node = script.process(without_meta(script)).node
    node.cluster_map.desired_placements[SHARD] = DesiredPlacement((N1,))
    node.member.map_updater._failed(Compacted("the history is gone"))
    script.run(8.0)
    assert node.cluster_map.desired_placements == {}
