"""A node's part in a split: the copy, the creation of the children, their election, and the parent's end.

A split ends after a power cut at any step; a child is never created twice; a failed copy does not harm its
shard.
"""

import errno
from collections.abc import Callable
from contextlib import suppress
from itertools import count, pairwise
from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.errors import Corrupt, Overloaded
from kvstore.files import join
from kvstore.node.meta.cluster_map import DesiredPlacement, encode, placement_key
from kvstore.node.splits.copy import UNFLUSHED_RECORDS_MAX, Step
from kvstore.node.splits.driver import TURN_S_MAX, LocalSplits
from kvstore.raft.membership import Change
from kvstore.store import commands
from kvstore.store.splits.copier import Copier
from kvstore.store.splits.ops import Seal
from kvstore.types import META_SHARD, NodeId, ReplicaId, ShardId
from kvstore.wal.batch import nonce_of, parse, starts
from kvstore.wal.segment import HEADER_BYTES, number_of
from kvstore.wire import peer
from tests.sim.faults.rot import WAL
from tests.sim.stages.script import N1, N2, N3, SHARD, Script
from tests.sim.stages.split_stages import (
    CHILDREN,
    HIGH,
    LOW,
    copy_ahead,
    holding,
    hosted,
    is_ready,
    order,
    seal,
    started,
    step_at,
    stray_tablets,
    voters,
    wait_for_children,
)
from tests.support.sim_files import Crashed


def check_end(script: Script, written: dict[str, str], shards: int = 2) -> None:
    """The split ends by itself. Then every replica is in service and complete, and no debris is left."""
    script.wait_for_splits(shards)
    script.run(1.0)
    assert not script.exits
    assert not script.damaged()
    assert script.values(min(script.cluster.processes), written) == written
    for shard in script.cluster.shard_map.shards:
        keys = [key for key in written if script.cluster.shard_of(key) == shard]
        counts = [script.replica(name, shard).machine.key_count for name in voters(script, shard)]
        assert counts == [len(keys)] * script.cluster.config.replication
    assert not any(stray_tablets(script, name) for name in script.cluster.processes)
    script.check()


def cut_logs(script: Script, shard: ShardId, *names: NodeId) -> None:
    """Compact the logs, so that a replica that lags needs a snapshot."""
    for name in names:
        script.process(name).node.maintenance.flush(script.replica(name, shard))
    script.run(0.3)
    for name in names:
        replica = script.replica(name, shard)
        replica.core.compact(replica.machine.durable_applied)


def move(script: Script, shard: ShardId, source: NodeId) -> NodeId:
    """Move a replica to the one node that has none, and return that node."""
    (target,) = {*script.cluster.processes} - {*voters(script, shard)}
    nodes = (target, *(name for name in voters(script, shard) if name != source))
    process, record = script.process(N1), encode(DesiredPlacement(nodes))
    spawn(
        process.node.control.records.replace(
            placement_key(shard), lambda _: record, process.runtime.now() + 5
        )
    )
    script.world.run_while(lambda: voters(script, shard) != sorted(nodes), 20.0)
    script.check()
    assert voters(script, shard) == sorted(nodes)
    return target


def slices_of_one_record() -> object:
    step = Copier.step
    return patch.object(Copier, "step", lambda copier: step(copier, 1))


# ---- the copy


def test_writes_during_and_after_the_copy_reach_the_children() -> None:
    script, written = started()
    with slices_of_one_record(), holding("seal"):
        written |= script.fill(N1, 40, prefix="many")
        order(script)
        script.run_until(lambda: step_at(script, N1) is Step.COPYING, 10.0, "the copy begins")
        written |= script.fill(N1, 3, prefix="during")
        assert step_at(script, N1) is Step.COPYING
        copy_ahead(script)
        written |= script.fill(N1, 8, value="changed")
    check_end(script, written)


def test_all_copies_of_a_node_take_a_fifth_of_its_time_until_the_seal() -> None:
    script, _ = started(nodes=1, shards=2)
    runtime, step, began_at = script.process(N1).runtime, Copier.step, []

    def slow_step(copier: Copier) -> None:
        began_at.append(runtime.now())
        runtime.offset += 0.002
        step(copier, 1)

    with patch.object(Copier, "step", slow_step):
        script.split(4)
    assert len(began_at) > 10
    assert min(later - earlier for earlier, later in pairwise(began_at)) == pytest.approx(0.010)


@pytest.mark.parametrize(("late_s", "turn_s"), [(0.2, 0.05), (0.6, TURN_S_MAX)])
def test_a_copy_gets_its_fifth_of_a_busy_loop_in_bounded_turns(late_s: float, turn_s: float) -> None:
    script, _ = started(nodes=1)
    script.fill(N1, 50, prefix="many")
    runtime, step, take_turn, turns = script.process(N1).runtime, Copier.step, LocalSplits._take_turn, []

    def slow_step(copier: Copier) -> None:
        runtime.offset += 0.004
        turns[-1] += 0.004
        step(copier, 1)

    def late_turn(splits: LocalSplits) -> None:
        runtime.offset += late_s
        turns.append(0.0)
        take_turn(splits)

    with patch.object(Copier, "step", slow_step), patch.object(LocalSplits, "_take_turn", late_turn):
        script.split(2)
    assert turns[:3] == pytest.approx([turn_s] * 3, abs=0.0041)


def test_a_ready_copy_is_flushed_again_after_many_writes() -> None:
    script, _ = started(nodes=1)
    with holding("seal"):
        copy_ahead(script)
        script.replica(N1).machine.written_count += UNFLUSHED_RECORDS_MAX + 1
        script.run_until(lambda: step_at(script, N1) is Step.FLUSHING, 1.0, "the halves are flushed")
        assert is_ready(script, N1)


def test_a_snapshot_drops_the_copy_and_a_new_one_is_made() -> None:
    script, written = started()
    with holding("seal"):
        copy_ahead(script)
        first = stray_tablets(script, N3)
        script.part(N3)
        written |= script.fill(N1, 8, prefix="late")
        script.run(3.0)
        written |= script.fill(N1, 2, prefix="later")
        cut_logs(script, SHARD, N1, N2)
        script.mend()
        script.run_until(lambda: script.process(N3).node.replicas.snapshots.installed > 0, 10.0, "a snapshot")
        assert not is_ready(script, N3)
        script.run_until(lambda: is_ready(script, N3), 5.0, "n3 is ready again")
        assert not first & stray_tablets(script, N3)
    check_end(script, written)


def test_a_nearly_full_disk_drops_the_copy_and_says_so() -> None:
    script, written = started()
    files, node = script.cluster.machines[N3].files, script.process(N3).node
    with holding("seal"):
        copy_ahead(script)
        files.capacity_bytes = 100 << 20
        script.run(2.0)
    script.run(3.0)
    assert not stray_tablets(script, N3)
    assert script.cluster.shard_map.sealed == 0
    assert "shard 0 cannot be copied to split: the disk has" in dict(node.health.troubles())["placement"]
    assert ("placement", "copy-failed") in node.health.trouble_codes()
    files.capacity_bytes = None
    check_end(script, written)
    assert not node.health.troubles()


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EIO])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_failed_write_of_a_half_harms_neither_parent_nor_node(error: int, is_sealed: bool) -> None:
    script, written = started(nodes=1)
    if is_sealed:
        copy_ahead(script)
    script.cluster.machines[N1].files.fail("create", error, path_part="tablets/2-")
    order(script)
    script.run_until(lambda: bool(script.process(N1).node.replicas.splits.problems()), 10.0, "the copy fails")
    assert script.cluster.shard_map.sealed == is_sealed
    check_end(script, written)


def test_a_damaged_block_that_the_copy_meets_has_the_parent_rebuilt_before_it_splits() -> None:
    script, written = started()

    def damaged(*_range: bytes) -> None:
        raise Corrupt("a wrong checksum")

    with holding("seal"), slices_of_one_record():
        order(script)
        script.run_until(lambda: step_at(script, N3) is Step.COPYING, 10.0, "the copy begins")
        script.replica(N3).machine.engine.scan = damaged
        script.run_until(lambda: script.replica(N3).damage == "a wrong checksum", 1.0, "the damage is noted")
    assert step_at(script, N3) is None
    script.wait_for_splits(2)
    assert script.damaged() == {}
    assert script.values(N3, written) == written
    script.check()


# ---- the seal and the election


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_a_split_holds_up_the_callers_of_every_node_for_less_than_250_ms(seed: int) -> None:
    script, _ = started(seed=seed)
    copy_ahead(script)
    script.fill(N1, 4)
    keys = [script.cluster.key_in(child, "k") for child in CHILDREN]
    with holding("seal"):
        seal(script)
        script.wait_for_seal()
    calls = [
        script.send(name, method, f"/v1/kv/{key}", b"v" * (method == "PUT"))
        for name in (N1, N2, N3)
        for key in keys
        for method in ("PUT", "GET")
    ]
    script.run_until(lambda: all(call.is_done for call in calls), 0.25, "all calls are answered")
    assert {call.status for call in calls} <= {200, 201, 404}
    assert [script.leader(child) for child in CHILDREN] == [script.leader()] * 2


def test_a_restarted_child_waits_before_it_votes() -> None:
    script, _ = started()
    script.split(2)
    assert not script.replica(N3, LOW).core.is_fresh
    script.kill(N3)
    script.restart(N3)
    script.run_until(lambda: LOW in hosted(script, N3), 1.0, "n3 hosts its replicas")
    assert script.replica(N3, LOW).core.is_fresh


def test_members_do_not_change_once_a_seal_is_in_the_log() -> None:
    script, _ = started()
    copy_ahead(script)
    leader = script.leader()
    moves, parent = script.process(leader).node.replicas.moves, script.replica(leader)
    change = Change(removed=(next(each for each in parent.core.configuration.voters if each != parent.me),))
    with holding("seal"), holding("advance"):
        last_index = parent.core.last_index
        seal(script)
        script.run_until(lambda: parent.core.last_index > last_index, 1.0, "the seal is proposed")
        for is_applied in (False, True):
            assert (parent.machine.seal is not None) == is_applied
            with pytest.raises(Overloaded, match="its members are fixed"):
                moves.propose(parent, change)
            script.run(1.0)


def test_a_sealed_shard_proposes_nothing_and_its_children_expire_its_keys() -> None:
    script, _ = started()
    copy_ahead(script)
    with holding("seal"), holding("advance"):
        assert script.ask(N1, "PUT", "/v1/kv/brief?ttl=2s", b"v").status in (200, 201)
        seal(script)
        wait_for_children(script)
        assert script.value(N1, "brief") == "v"
        last_index = script.replica(N1).core.last_index
        script.run(3.0)
        assert script.value(N1, "brief") is None
        assert script.replica(N1).core.last_index == last_index


# ---- crashes


def _is_ending(script: Script, name: NodeId) -> bool:
    return any(script.process(name).node.replicas.hosting.ending())


KILL_POINTS: dict[str, Callable[[Script, NodeId], bool]] = {
    "the halves are opened": lambda script, name: step_at(script, name) is Step.OPENING,
    "records are copied": lambda script, name: step_at(script, name) is Step.COPYING,
    "the halves are flushed": lambda script, name: step_at(script, name) is Step.FLUSHING,
    "the copy is ready": is_ready,
    "the seal is in the log": lambda script, name: script.replica(name).may_be_sealed,
    "the seal is applied": lambda script, name: script.replica(name).machine.seal is not None,
    "the halves are finished": lambda script, name: step_at(script, name) is Step.FINISHING,
    "the children are logged": lambda script, name: (
        script.process(name).node.replicas.quarantine.newest(LOW) > 0
    ),
    "the children are hosted": lambda script, name: LOW in hosted(script, name),
    "a child has voted": lambda script, name: (
        LOW in hosted(script, name) and bool(script.replica(name, LOW).core.vote)
    ),
    "the tombstone is logged": _is_ending,
    "the parent is removed": lambda script, name: (
        SHARD not in hosted(script, name) and not _is_ending(script, name)
    ),
}


@pytest.mark.parametrize("kill_point", KILL_POINTS)
@pytest.mark.parametrize(
    ("nodes", "victims"),
    [
        (1, (N1,)),
        pytest.param(3, (N1,), marks=pytest.mark.slow),
        pytest.param(3, (N3,), marks=pytest.mark.slow),
        pytest.param(3, (N1, N2, N3), marks=pytest.mark.slow),
    ],
)
def test_a_split_ends_after_a_power_cut_at(kill_point: str, nodes: int, victims: tuple[NodeId, ...]) -> None:
    script, written = started(nodes=nodes)
    order(script)
    script.run_until(lambda: KILL_POINTS[kill_point](script, victims[0]), 15.0, kill_point)
    script.cut_power(*victims)
    script.run(0.5)
    script.restart(*victims)
    check_end(script, written)


@pytest.mark.slow
def test_a_split_ends_after_a_power_cut_at_each_change_of_a_file() -> None:
    for step in count():
        script, written = started(nodes=1, seed=step)
        order(script)
        script.run_until(lambda script=script: step_at(script, N1) is not None, 5.0, "the copy begins")
        missed = script.crash_at_step(N1, step)
        with suppress(Crashed):
            script.wait_for_splits(2)
        if not missed:
            break
        script.cluster.kill(N1, power_loss=True)
        script.restart(N1)
        check_end(script, written)
    assert step > 20


def test_a_node_that_has_had_a_child_knows_of_the_seal_from_its_start() -> None:
    script, _ = started()
    copy_ahead(script)
    with holding("seal"), holding("advance"):
        seal(script)
        script.run_until(lambda: LOW in hosted(script, N3), 1.0, "n3 has the children")
        script.cut_power(N3)
        script.part(N3)
        script.restart(N3)
        assert script.process(N3).node.shard_map.sealed == 1
        script.run(3.0)
        assert script.replica(N3).machine.seal is None, "the seal was not flushed"
        assert step_at(script, N3) is None


def test_a_node_without_a_replica_hears_of_a_seal_at_once_or_when_it_connects() -> None:
    script, _ = started(nodes=5)
    present, absent = sorted({*script.cluster.processes} - {*voters(script)})
    copy_ahead(script)
    with holding("seal"), holding("advance"):
        script.kill(absent)
        seal(script)
        script.run(0.1)
        assert script.process(present).node.shard_map.sealed == 1
        script.restart(absent)
        script.run(0.1)
        router = script.process(absent).node.router
        assert router.shard_map.sealed == 1
        assert router.desired_nodes[LOW] == router.desired_nodes[HIGH] == router.desired_nodes[SHARD]


def test_a_notice_of_more_seals_than_can_exist_is_ignored() -> None:
    script, _ = started(nodes=1, shards=2)
    script.process(N1).node.host.send_control(N1, peer.ShardsSealed(4095))
    assert script.process(N1).node.shard_map.sealed == 0


# ---- voters that are late


@pytest.mark.slow
def test_a_voter_that_gets_the_seal_with_a_snapshot_has_children() -> None:
    script, written = started()
    copy_ahead(script)
    with holding("seal"):
        script.kill(N3)
        written |= script.fill(N1, 4, prefix="late")
        seal(script)
        wait_for_children(script)
    script.run(3.0)
    cut_logs(script, SHARD, N1, N2)
    script.restart(N3)
    script.run_until(lambda: script.process(N3).node.replicas.snapshots.installed > 0, 10.0, "a snapshot")
    script.kill(N2)
    script.run(4.0)
    for child in CHILDREN:
        key = script.cluster.key_in(child, "after")
        assert script.put(N1, key, "v").status in (200, 201), "the children have lost their majority"
        written[key] = "v"
    script.restart(N2)
    check_end(script, written)


def test_children_are_created_without_any_copy_ahead() -> None:
    script, written = started()
    seal(script)
    check_end(script, written)


@pytest.mark.slow
@pytest.mark.parametrize("has_seal", [False, True])
def test_a_node_that_was_away_for_several_splits_destroys_what_is_retired(has_seal: bool) -> None:
    script, written = started(nodes=4)
    away = max({*voters(script)} - {N1, script.leader()})
    copy_ahead(script)
    with holding("seal"):
        seal(script)
        if has_seal:
            script.run_until(lambda: script.replica(away).machine.seal is not None, 1.0, "the seal")
        script.kill(away)
        wait_for_children(script)
    for child in CHILDREN:
        move(script, child, away)
    script.split(8)
    written |= script.fill(N1, 8, value="changed")
    script.restart(away)
    script.run(3.0)
    assert script.values(away, written) == written
    assert hosted(script, away) <= {META_SHARD}
    script.kill(away)
    script.restart(away)
    check_end(script, written, 8)


@pytest.mark.slow
def test_a_node_that_has_lost_its_log_does_not_keep_a_retired_founder_in_quarantine() -> None:
    script, written = started()
    script.split(2)
    script.kill(N3)
    script.cluster.machines[N3].files.remove_tree(WAL)
    script.cluster.declare_lost(N3)
    script.restart(N3)
    script.run(2.0)
    assert {*script.damaged()[N3]} == {META_SHARD, *CHILDREN}, "the tablets of the children are still there"
    assert script.values(N3, written) == written


# ---- never twice


def test_a_child_that_has_voted_is_not_created_again_when_its_node_restarts_with_the_parent() -> None:
    script, written = started()
    copy_ahead(script)
    with holding("seal"), holding("advance"):
        seal(script)
        wait_for_children(script)
        written |= script.fill(N1, 8, value="changed")
        script.cut_power(N3)
        script.restart(N3)
        script.run(3.0)
        script.check()
        assert script.replica(N3).machine.seal is not None
    check_end(script, written)


@pytest.mark.slow
def test_a_child_that_was_moved_away_is_not_created_again() -> None:
    script, _ = started(nodes=4)
    source = max({*voters(script)} - {N1, script.leader()})
    copy_ahead(script)
    with holding("seal"), holding("advance"):
        seal(script)
        wait_for_children(script)
        move(script, LOW, source)
        script.run(0.5)
        script.kill(source)
        script.restart(source)
        script.world.run_while(lambda: not script.violations, 3.0)
        script.check()
        assert not script.exits
        assert script.replica(source).machine.seal is not None
    script.check()
    assert hosted(script, source) - {META_SHARD} == {SHARD, HIGH}


def erase_children_from_log(script: Script, name: NodeId) -> None:
    """Damage the head of every batch with a record of a child, so that even its shard is unknown."""
    files = script.cluster.machines[name].files
    for path in (join(WAL, each) for each in files.list(WAL) if number_of(each) is not None):
        content = files.read(path)
        nonce = nonce_of(content, HEADER_BYTES)
        for offset in starts(content, HEADER_BYTES, nonce):
            batch = parse(content, offset, nonce)
            if batch is not None and any(row[1] in CHILDREN for row in batch.rows):
                files.flip(path, batch.payload_at - 1)


@pytest.mark.slow
def test_a_child_that_the_log_has_lost_is_quarantined_and_not_created_again() -> None:
    script, _ = started()
    copy_ahead(script)
    with holding("seal"), holding("advance"):
        seal(script)
        wait_for_children(script)
        script.fill(N1, 8, value="changed")
        for _ in range(3):
            # These seals are refused, but their entries show that the damage has spared the parent.
            script.run(0.3)
            seal(script)
        script.run(0.3)
        script.kill(N3)
        erase_children_from_log(script, N3)
        files = script.cluster.machines[N3].files
        for name in files.list("/data/tablets"):
            # Children that have moved away leave no tablets either.
            if int(name.partition("-")[0]) in CHILDREN:
                files.remove_tree(f"/data/tablets/{name}")
        script.restart(N3)
        script.run(3.0)
        assert script.replica(N3).machine.seal is not None
    script.check()
    assert [script.damaged()[N3][child] for child in CHILDREN] == ["the log may have lost this replica"] * 2


@pytest.mark.slow
def test_a_log_that_lost_track_before_the_seal_does_not_prevent_the_children() -> None:
    script, written = started()
    script.process(N3).node.wal.lose_track()
    script.kill(N3)
    script.restart(N3)
    order(script)
    check_end(script, written)
    assert script.replica(N3, LOW).incarnation == 1


def test_halves_that_a_start_kept_for_a_damaged_log_go_when_the_children_are_created() -> None:
    script, written = started(nodes=1)
    with holding("seal"):
        copy_ahead(script)
        halves = stray_tablets(script, N1)
        script.process(N1).node.wal.lose_track()
        script.kill(N1)
        script.restart(N1)
        script.run(3.0)
        assert len(halves & stray_tablets(script, N1)) == 2
    check_end(script, written)


def test_a_refused_seal_in_a_log_that_lost_track_does_not_prevent_the_children() -> None:
    script, written = started(nodes=1)
    node = script.process(N1).node
    node.wal.lose_track()
    refused = commands.encode(None, [Seal((ReplicaId("n2/1"),))])
    node.runtime.call_soon(lambda: node.router.write(SHARD, refused, False, node.runtime.now() + 5))
    script.run(0.3)
    script.kill(N1)
    script.restart(N1)
    script.run(3.0)
    order(script)
    check_end(script, written)


# ---- where a child starts


@pytest.mark.slow
def test_a_new_replica_of_a_child_gets_the_parents_keys() -> None:
    script, written = started(nodes=4)
    script.split(2)
    target = move(script, LOW, max(voters(script, LOW)))
    keys = [key for key in written if script.cluster.shard_of(key) == LOW]
    assert script.replica(target, LOW).machine.key_count == len(keys) > 0
    script.check()


def test_a_late_copy_of_a_cache_put_does_not_undo_a_put_to_the_child() -> None:
    script, _ = started()
    target = "/v1/caches/pages/k"
    assert script.ask(N1, "PUT", "/v1/caches/pages", b'{"capacity":"64KiB"}').status == 200
    since = script.ask(N1, "PUT", target, b"first").headers["KV-Clock"]
    identity = {"KV-Session": "ab" * 16, "KV-Sequence": "1", "KV-Since": since}
    assert script.ask(N1, "PUT", target, b"old", identity).status == 200
    script.split(2)
    assert script.ask(N1, "PUT", target, b"new").status == 200
    script.ask(N1, "PUT", target, b"old", identity)
    assert script.ask(N1, "GET", target).body == b"new", "an old value is back"
