"""The balancer takes splits and changes of the replication to their end, while nodes come, leave and die."""

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.node.features import SPLITS_KEY
from kvstore.node.meta import balancer
from kvstore.node.meta.cluster_map import decode_splits, encode
from kvstore.node.meta.map_updater import FILE
from kvstore.node.txn.resolver import TxnResolver
from kvstore.placement import auto
from kvstore.placement.splits import Splits
from kvstore.store import commands
from kvstore.store.restore.ops import PinHistory
from kvstore.store.txn.ops import Decide, Prepare
from kvstore.types import META_SHARD, NodeId, node_of
from tests.sim.checks.at_rest import unrest
from tests.sim.stages.damaged_log import damage
from tests.sim.stages.resizing import begin, progress, result_of
from tests.sim.stages.script import N1, N2, N3, SHARD, Script

N4, N5 = NodeId("n4"), NodeId("n5")


def wait_for(script: Script, is_reached: Callable[[], bool], limit_s: float = 60.0) -> None:
    """Unlike `Script.run_until`, this may run the world within `is_reached`."""
    until = script.world.now + limit_s
    while not is_reached():
        assert script.world.now < until, unrest(script.cluster)
        script.run(0.25)


def come_to_rest(script: Script, limit_s: float = 60.0) -> None:
    via = min(script.cluster.processes)
    wait_for(script, lambda: progress(script, via).is_done and not unrest(script.cluster), limit_s)
    script.check()


def voters(script: Script, shard: int) -> set[NodeId]:
    leader = script.leader(shard)
    return (
        set() if leader is None else {*map(node_of, script.replica(leader, shard).core.configuration.voters)}
    )


def seal_without(script: Script, name: NodeId) -> None:
    """Split the only shard. `name` dies after it has reported that it is ready, and misses the seal."""
    script.lead(N1, SHARD, META_SHARD)
    splitter = script.process(N1).node.control.splitter
    seal = splitter._seal

    def too_late(*arguments: Any) -> Any:
        del splitter._seal
        script.kill(name)
        return seal(*arguments)

    splitter._seal = too_late  # type: ignore[method-assign]
    script.set_cluster(shards=2)
    script.wait_for_seal()


def write(script: Script, op: commands.Op) -> None:
    script.process(N1).node.router.write(SHARD, commands.encode(None, (op,)), True, script.world.now + 5)


def move(script: Script, shard: int, source: NodeId, target: NodeId) -> None:
    body = f'{{"from":"{source}","to":"{target}"}}'.encode()
    assert script.ask(N1, "POST", f"/v1/shards/{shard}/move", body).status == 202
    wait_for(script, lambda: target in voters(script, shard) and source not in voters(script, shard))


# ---- splits --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_sealed_shard_stays_until_a_voter_that_was_down_has_its_children() -> None:
    script = begin()
    written = script.fill(N1, 10)
    seal_without(script, N3)
    script.run(5.0)
    assert SHARD in script.process(N1).node.host.replicas, "the parent is gone, and n3 cannot get the seal"
    assert progress(script, N2).waiting == ["the split of shard 0 waits for the replica of shard 1 on n3"]
    script.restart(N3)
    script.wait_for_splits(2)
    assert script.process(N1).node.cluster_map.desired_placements.keys() == {1, 2}
    script.kill(N1)
    assert script.values(N3, written) == written
    script.check()


@pytest.mark.slow
def test_a_dead_node_is_not_removed_while_a_child_has_a_voter_there() -> None:
    script = begin(moves_max=0)
    assert script.join(N4) == 201
    seal_without(script, N3)
    script.run(2.0)
    move(script, 1, N3, N4)
    script.kill(N4)
    assert script.ask(N1, "DELETE", "/v1/nodes/n4?dead=1").status == 202
    script.run(3.0)
    cluster_map = script.process(N1).node.cluster_map
    assert not cluster_map.has_removed(N4), "n4 is removed, and shard 1 has a voter there"
    script.restart(N3)
    move(script, 1, N4, N3)
    script.wait_for_splits(2)
    script.run_until(lambda: cluster_map.has_removed(N4), 5.0, "n4 is removed")
    script.check()


@pytest.mark.slow
def test_a_backup_holds_up_a_split_and_a_lower_number_cancels_it() -> None:
    script = begin()
    write(script, PinHistory(None, 60_000))
    script.set_cluster(shards=2)
    script.run(3.0)
    for name in (N1, N2, N3):
        assert progress(script, name).waiting == ["the split of shard 0 waits for the end of a backup"]
    assert not script.replica(N1).machine.intents.pause.id, "transactions were paused in vain"
    script.set_cluster(shards=1)
    assert progress(script).is_done
    script.run(1.0)
    assert not script.replica(N1).is_ready_to_seal


@pytest.mark.slow
def test_transactions_are_paused_for_a_seal_but_not_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TxnResolver, "start", lambda self: None)
    script = begin(shards=2)
    script.lead(N1, SHARD)
    replica, txid = script.replica(N1), b"t" * 16

    def is_paused() -> bool:
        return replica.machine.intents.is_paused(replica.stamp_ms(script.process(N1).runtime.now()))

    put = commands.put(script.cluster.key_in(SHARD, "k").encode(), b"v")
    not_after_ms = replica.machine.clock_ms + 5000
    write(
        script,
        Prepare(txid, not_after_ms, [(0, not_after_ms), (1, not_after_ms)], [], [put], [], None, False),
    )
    script.set_cluster(shards=4)
    script.run_until(is_paused, 5.0, "transactions are paused")
    script.run_until(lambda: not is_paused(), 1.1, "the pause ends")
    assert not script.world.run_while(lambda: not is_paused(), 1.5), "paused again at once"
    assert "the split of shard 0 waits for the end of a transaction" in progress(script).waiting
    script.run_until(is_paused, 5.0, "the seal is tried again")
    write(script, Decide(txid, False, False))
    script.wait_for_seal(limit_s=0.2)
    script.wait_for_splits(4)
    script.check()


@pytest.mark.slow
def test_splits_go_on_after_their_record_has_fallen_back() -> None:
    """As after the meta shard was recovered from an old copy."""
    script = begin()
    script.split(4)
    old = encode(Splits(wanted=2, copy_below=1))
    records = script.process(N1).node.control.records
    result_of(script, records.replace(SPLITS_KEY, lambda stored: old, script.world.now + 5))
    script.split(8)
    come_to_rest(script)


@pytest.mark.slow
@pytest.mark.parametrize("when", ["copy", "seal"])
@pytest.mark.parametrize("fate", ["silent", "declared dead", "removed", "damaged"])
def test_a_split_ends_whatever_becomes_of_a_voter(fate: str, when: str) -> None:
    script = begin(replace_s=6.0)
    written = script.fill(N1, 30)
    script.run(2.0)
    if when == "seal":
        seal_without(script, N3)
    else:
        script.kill(N3)
        wait_for(script, script.cluster.has_all_leaders)
    script.set_cluster(shards=4)
    if fate != "damaged":
        assert script.join(N4) == 201
    if fate in ("removed", "damaged"):
        script.restart(N3)
    if fate == "damaged":
        damage(script, N3)
    elif fate != "silent":
        target = "/v1/nodes/n3" + ("?dead=1" if fate == "declared dead" else "")
        wait_for(script, lambda: script.ask(N1, "DELETE", target).status == 202)
        wait_for(script, lambda: script.process(N1).node.cluster_map.has_removed(N3))
    script.wait_for_splits(4)
    wanted = {N1, N2, N3 if fate == "damaged" else N4}
    wait_for(
        script, lambda: not script.damaged() and all(voters(script, each) == wanted for each in range(3, 7))
    )
    assert script.values(N2, written) == written
    script.check()


@pytest.mark.slow
def test_each_new_leader_of_the_meta_shard_continues_the_splits() -> None:
    script = begin(moves_max=2)
    written = script.fill(N1, 20)
    script.set_cluster(shards=8)
    while script.cluster.shard_map.count < 8:
        script.wait_for_seal(script.cluster.shard_map.sealed)
        leader = script.leader(META_SHARD) or N1
        script.cut_power(leader)
        script.run(0.5)
        script.restart(leader)
    script.wait_for_splits(8)
    come_to_rest(script)
    assert script.values(N2, written) == written


@pytest.mark.slow
def test_a_new_node_waits_for_the_splits_unless_they_have_stalled() -> None:
    script = begin(shards=4, moves_max=1, replace_s=8.0)
    write(script, PinHistory(None, 20_000))
    script.set_cluster(shards=8)
    assert script.join(N4) == 201
    script.run(6.0)
    held = script.process(N4).node.host.replicas
    assert not held
    script.run_until(lambda: bool(held), 10.0, "n4 gets a replica")
    assert (script.cluster.shard_map.sealed, SHARD in held) == (0, False)
    script.wait_for_splits(8)
    come_to_rest(script)


# ---- replication ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_voter_that_dies_while_the_replication_is_lowered_is_dropped() -> None:
    script = begin(nodes=5, shards=2, replication=5)
    script.lead(N1, META_SHARD)
    script.set_cluster(replication=3)
    script.kill(N2)
    wait_for(script, lambda: progress(script).is_done)
    for shard in (0, 1, META_SHARD):
        assert N2 not in voters(script, shard), f"shard {shard} keeps the dead voter"
    script.check()


@pytest.mark.slow
def test_one_node_becomes_five_with_one_three_five_three_and_one_replicas() -> None:
    script = begin(nodes=1, shards=2)
    written = script.fill(N1, 10)
    for name in (N2, N3, N4, N5):
        assert script.join(name) == 201
    script.run(1.0)
    for replication in (3, 5, 3, 1):
        script.set_cluster(replication=replication, force=True)
        come_to_rest(script)
        assert {len(voters(script, shard)) for shard in (0, 1, META_SHARD)} == {replication}
        assert script.values(N5, written) == written


@pytest.mark.slow
def test_nodes_that_join_or_restart_take_the_replication_in_force() -> None:
    script = begin(replication=1)
    script.set_cluster(replication=3)
    come_to_rest(script)
    script.kill(N1, N2, N3)
    for name in (N1, N2):
        script.cluster.machines[name].files.write_atomic(f"/data/{FILE}", b"")
    script.start(N1, N2, N3)
    assert script.process(N3).node.cluster_map.settings.replication == 3
    assert script.join(N4) == 201
    come_to_rest(script)
    assert {each.node.cluster_map.settings.replication for each in script.cluster.processes.values()} == {3}


def test_a_balancer_with_an_outdated_map_drops_no_replica() -> None:
    script = begin()
    script.lead(N1, META_SHARD)
    node = script.process(N1).node
    node.member.map_updater._is_asking = True
    node.cluster_map.take([(b"settings", b'{"replication":1,"virtual_nodes":64}')], 1)
    script.run(balancer.IDLE_CHECK_S + 2.0)
    assert voters(script, SHARD) == {N1, N2, N3}


# ---- auto ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_auto_splits_for_nodes_that_have_stayed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(balancer, "MEMBER_S_MIN", 15.0)
    script = begin(nodes=7, shards=4, is_auto=True)
    stored = result_of(script, script.process(N1).node.control.records.get(SPLITS_KEY, script.world.now + 5))
    assert decode_splits(stored).is_auto
    eighth = NodeId("n8")
    assert script.join(eighth) == 201
    script.run(14.0)
    assert progress(script, eighth)[:3] == (4, 4, True)
    script.wait_for_splits(8)
    come_to_rest(script)


@pytest.mark.slow
def test_a_cluster_keeps_more_shards_than_auto_wants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(balancer, "MEMBER_S_MIN", 1.0)
    script = begin(nodes=4, shards=8, is_auto=True)
    assert script.join(N5) == 201
    come_to_rest(script)
    assert progress(script, N5)[:4] == (8, 8, True, [])


@pytest.mark.slow
def test_auto_splits_large_shards_until_they_are_small(monkeypatch: pytest.MonkeyPatch) -> None:
    script = begin(nodes=1, shards=4)
    written = script.fill(N1, 200, value="v" * 1000)
    size = sum(script.replica(N1, shard).machine.byte_count() for shard in range(4)) // 4
    monkeypatch.setattr(auto, "SHARD_BYTES_MAX", size * 3 // 4)
    script.run(6.0)
    assert script.cluster.shard_map.count == 4, "a cluster stays as it is until it is told"
    script.set_cluster(shards="auto")
    script.wait_for_splits(8)
    script.run(12.0)
    assert progress(script)[:4] == (8, 8, True, [])
    assert script.values(N1, written) == written
