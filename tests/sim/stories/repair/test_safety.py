"""Repairs, moves, conversions and operators' commands do no harm when replicas are wrong, damaged or full.

A replica that a majority contradicts serves nothing and is rebuilt; without a majority, no copy is
dropped.
"""

from unittest.mock import patch

import msgspec
import pytest

from kvstore import levels
from kvstore.node.disk.layouts import Conversion
from kvstore.node.features import SUPPORTED
from kvstore.phrases import DISPUTED
from kvstore.service.diagnosis.checks import FAILED, Finding
from kvstore.store.long_outages import LONG_OUTAGE
from kvstore.types import NodeId
from tests.sim.runs.bad_day.full_disks import leave_free
from tests.sim.stages.rotting import COLD, Rotting, rotting
from tests.sim.stages.script import N1, N2, N3
from tests.sim.world import doctor

N4 = NodeId("n4")
KEY = "cold007"
FOUNDERS = ["n1/1", "n2/1", "n3/1"]
INTACT = dict.fromkeys((N1, N2, N3), "intact")
slow = pytest.mark.slow


def falsify(script: Rotting, node: NodeId) -> None:
    """Changes a value, with valid checksums."""
    engine, key = script.replica(node).machine.engine, b"h" + KEY.encode()
    engine.write({key: engine.get(key)[:-1] + b"!"})
    engine.flush()
    script.flush()


def holders(script: Rotting) -> list[NodeId]:
    """The nodes with the wrong value in a replica that is in service."""
    return [
        node
        for node, process in sorted(script.cluster.processes.items())
        for replica in process.replicas()
        if (replica.machine.engine.get(b"h" + KEY.encode()) or b"").endswith(b"!")
    ]


def finding(script: Rotting, check: str) -> Finding:
    return doctor.findings(doctor.sample(script.cluster, N2))[check]


def set_free(script: Rotting, node: NodeId, byte_count: int) -> None:
    leave_free(script.cluster, node, byte_count)
    script.run(2.0)


def rebuild(script: Rotting, node: NodeId) -> int:
    return script.ask(N2, "POST", "/v1/shards/0/rebuild", b'{"node":"%b"}' % node.encode()).status


def take_tablet_away(script: Rotting, node: NodeId) -> None:
    path = f"/data/tablets/{script.replica(node).directory}"
    script.flush()
    script.kill(node)
    script.cluster.machines[node].files.remove_tree(path)
    script.restart(node)


def assert_right_answers(script: Rotting) -> None:
    for node in sorted(script.cluster.processes):
        for consistency in ("stale", "lease", "linearizable"):
            assert script.value(node, KEY, consistency) == COLD[KEY], "a wrong value is served"


def add_many_keys(script: Rotting) -> None:
    """Makes a conversion due, without reading a cold key."""
    for prefix in "yz":
        puts = [{"op": "put", "key": f"{prefix}{number}", "value": "v"} for number in range(500)]
        assert script.ask(N1, "POST", "/v1/batch", msgspec.json.encode({"ops": puts})).status == 200


def move_n3_to_a_new_node(script: Rotting) -> None:
    assert script.join(N4) == 201
    script.run(2.0)
    assert script.ask(N1, "POST", "/v1/shards/0/move", b'{"from":"n3","to":"n4"}').status == 202


# ---- wrong replicas


def test_a_wrong_leader_answers_nothing_and_is_rebuilt_and_put_aside() -> None:
    with rotting() as script:
        falsify(script, N1)
        assert script.verify(N2) == INTACT | {N1: "differs"}
        assert_right_answers(script)
        script.run(10.0)
        assert (holders(script), script.verify()) == ([], INTACT)
        assert "0-1-" in script.trouble(N1, "put_aside")


@slow
def test_a_verdict_outlasts_a_power_cut_and_the_wrong_replica_keeps_its_vote() -> None:
    with rotting() as script:
        falsify(script, N1)
        script.verify(N2)
        script.cut_power(N1, N3)
        script.restart(N1)
        script.run(8.0)
        assert_right_answers(script)
        assert script.put(N1, "zebra", "1").status == 201
        assert "n3 does not answer" in finding(script, "scrubs").found
        assert finding(script, "state hashes").next.startswith("wait")


@slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_wrong_replica_with_the_longest_log_passes_it_on_and_hands_over(is_damaged: bool) -> None:
    with rotting() as script:
        falsify(script, N3)
        script.verify()
        if is_damaged:
            script.rot(N2)
            script.get(N2, "cold060")
        script.part(N2)
        assert script.put(N1, "zebra", "1").status == 201
        script.kill(N1)
        script.mend()
        script.run(12.0)
        assert (script.leader(), script.value(N3, "zebra")) == (N2, "1")
        assert_right_answers(script)


@slow
def test_a_wrong_leader_gives_no_snapshot_even_if_the_shard_must_wait() -> None:
    with rotting() as script:
        falsify(script, N3)
        script.verify()
        script.kill(N2)
        script.fill(N1, 3)
        script.run(1.0)
        script.flush()
        script.kill(N1)
        script.restart(N2)
        script.run(12.0)
        assert holders(script) == [N3], "the wrong value was copied"
        assert script.get(N3, KEY).status >= 500
        assert script.put(N3, "zebra", "1").status == 503
        script.restart(N1)
        script.run(20.0)
        assert (holders(script), script.verify()) == ([], INTACT)


@slow
def test_a_learner_that_was_copied_from_a_wrong_leader_gets_no_vote() -> None:
    with rotting() as script:
        falsify(script, N1)
        move_n3_to_a_new_node(script)
        script.run_until(lambda: N4 in holders(script), 10.0, "the copy")
        script.verify()
        script.run(25.0)
        assert holders(script) == [], "the wrong value was copied"
        assert script.verify() == dict.fromkeys((N1, N2, N4), "intact")


@slow
def test_the_children_of_a_wrong_replica_are_wrong() -> None:
    with rotting() as script:
        script.world.after_event = lambda: None  # The simulator would find that the children differ.
        falsify(script, N3)
        status = script.process(N3).node.replication.status
        mine = status.mine
        script.process(N3).node.integrity.repair.sweep = lambda: None
        with patch.object(
            status, "mine", lambda *a, **k: msgspec.structs.replace(mine(*a, **k), ready_to_seal=())
        ):
            script.set_cluster(shards=2)
            script.run_until(lambda: script.replica(N3).is_ready_to_seal, 10.0, "the halves")
            script.verify()
        assert status.mine().ready_to_seal == ()
        # The balancer acts on a report from before the verdict.
        with patch.object(
            status, "mine", lambda *a, **k: msgspec.structs.replace(mine(*a, **k), ready_to_seal=(0,))
        ):
            script.wait_for_splits(2)
        assert_right_answers(script)
        del script.process(N3).node.integrity.repair.sweep
        script.run(15.0)
        assert holders(script) == []


@slow
def test_a_move_finds_a_wrong_leader_before_its_copy_votes() -> None:
    with rotting() as script:
        falsify(script, N1)
        move_n3_to_a_new_node(script)
        script.run(30.0)
        assert (holders(script), script.verify()) == ([], dict.fromkeys((N1, N2, N4), "intact"))


@slow
def test_the_sealed_parent_of_a_disputed_replica_gives_no_snapshot() -> None:
    with rotting() as script:
        script.world.after_event = lambda: None  # The simulator would find that the children differ.
        falsify(script, N1)
        script.set_cluster(shards=2)
        script.world.run_while(lambda: not script.replica(N1).may_be_sealed, 20.0)
        script.cut_power(N3)
        script.run(3.0)
        script.flush()
        assert script.verify(shard=script.cluster.shard_of(KEY))[N1] == "differs"
        script.restart(N3)
        script.run(10.0)
        assert {*holders(script)} == {N1}, "the wrong value was copied"
        script.cut_power(N1)  # The final check expects equal replicas.


@slow
@pytest.mark.always
def test_a_stored_difference_without_a_verdict_leads_only_to_a_new_comparison() -> None:
    with rotting() as script:
        falsify(script, N3)
        for node in (N2, N3):
            findings = script.process(node).node.integrity.scrubber.findings
            findings.of(script.replica(node)).differs = True
            findings.save()
        script.run(1.0)
        script.kill(N2, N3)
        script.restart(N2, N3)
        script.run(20.0)
        assert (script.voters(), holders(script)) == (["n1/1", "n2/1", "n3/2"], [])
        assert finding(script, "state hashes").state == "ok"


# ---- disputes


def test_nothing_is_dropped_while_no_majority_agrees() -> None:
    with rotting() as script:
        falsify(script, N1)
        script.rot(N2)
        assert script.get(N2, "cold060").status == 503
        script.run(6.0)
        assert (holders(script), script.damaged()) == ([N1], {}), "a copy was given up uncompared"
        assert DISPUTED in finding(script, "scrubs").found
        assert finding(script, "state hashes").next.startswith("replace no replica")
        assert rebuild(script, N2) == 503
        assert b"last right one" in script.ask(N2, "POST", "/v1/shards/0/rebuild", b'{"node":"n3"}').body
        assert script.put(N1, "zebra", "1").status == 201


@slow
def test_an_operator_ends_a_dispute_by_taking_one_tablet_away() -> None:
    with rotting() as script:
        script.fill(N1, 3)  # With a complete log, the node would just build the tablet again.
        script.run(1.0)
        falsify(script, N1)
        script.rot(N2)
        assert script.verify() == {N1: "differs", N2: "damaged", N3: "differs"}
        take_tablet_away(script, N1)
        script.run(6.0)
        assert rebuild(script, N1) == 202
        script.run(20.0)
        assert (holders(script), script.verify()) == ([], INTACT)


@slow
def test_a_rebuilt_replica_does_not_give_a_wrong_leader_the_majority() -> None:
    with rotting() as script:
        falsify(script, N1)
        script.rot(N2)
        assert script.put(N1, "cold060", "halts n2").status == 200
        script.run(12.0)
        assert script.voters() == FOUNDERS, "the wrong value has two votes"
        assert DISPUTED in finding(script, "replicas").found


@slow
def test_a_dispute_outlasts_the_absence_of_one_side() -> None:
    with rotting() as script:
        falsify(script, N1)
        script.rot(N2)
        script.verify()
        script.kill(N3)
        move_n3_to_a_new_node(script)
        script.fill(N1, 3)
        script.run(12.0)
        script.flush()
        script.restart(N3)
        script.run(8.0)
        assert (script.voters(), N3 in holders(script)) == (FOUNDERS, False)


@slow
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_dispute_outlasts_the_quarantine_of_one_side(is_restarted: bool) -> None:
    with rotting() as script:
        falsify(script, N1)
        script.rot(N2)
        script.verify()
        script.process(N3).node.host.halt(script.replica(N3), "a bad block", is_lost=True)
        script.run(2.0)
        if is_restarted:
            script.kill(N3)
            script.restart(N3)
        script.run(6.0)
        rebuild(script, N3)
        script.run(20.0)
        assert script.voters() == FOUNDERS, "the right copies were replaced"
        assert DISPUTED in script.trouble(N3, "state_hash")


@slow
def test_a_rebuild_is_refused_if_a_lower_replication_would_undo_it() -> None:
    with rotting() as script:
        script.process(N3).node.host.halt(script.replica(N3), "a bad block", is_lost=True)
        with patch.object(script.process(N2).node.cluster_map, "desired_nodes", lambda *_: [N1]):
            answer = script.ask(N2, "POST", "/v1/shards/0/rebuild", b'{"node":"n3"}')
        assert (answer.status, b"--replication 3" in answer.body) == (400, True)


@slow
def test_a_third_replica_settles_a_dispute_when_it_returns() -> None:
    with rotting() as script:
        falsify(script, N1)
        script.kill(N3)
        assert script.verify() == {N1: "differs", N2: "differs", N3: "unchecked"}
        script.restart(N3)
        script.run(15.0)
        assert (holders(script), script.voters()) == ([], ["n1/2", "n2/1", "n3/1"])


@slow
def test_a_lower_replication_does_not_keep_the_wrong_copy() -> None:
    for node in (N1, N2, N3):
        with rotting(moves_max=2) as script:
            falsify(script, node)
            script.set_cluster(replication=1, force=True)
            script.run_until(lambda: len(script.voters()) == 1, 60.0, "one copy")
            script.run(5.0)
            assert holders(script) == [], "the last copy is wrong"


@slow
def test_a_higher_replication_does_not_multiply_a_wrong_leader() -> None:
    with rotting(nodes=5, moves_max=2) as script:
        script.set_cluster(replication=3)
        script.run_until(lambda: len(script.voters()) == 3, 60.0, "three copies")
        script.run(3.0)
        falsify(script, script.leader())
        script.set_cluster(replication=5)
        script.run_until(lambda: len(script.voters()) == 5 and not holders(script), 40.0, "five right copies")


@slow
def test_the_level_is_not_raised_while_replicas_differ() -> None:
    with rotting(level=levels.OLDEST) as script:
        falsify(script, N1)
        script.rot(N2)
        script.verify()
        for process in script.cluster.processes.values():
            process.node.features.supported = SUPPORTED
        assert b"replicas of shard 0 differ" in script.ask(N3, "POST", "/v1/cluster/upgrade").body


# ---- room


@slow
def test_a_voter_is_given_up_only_when_its_rebuild_fits() -> None:
    with rotting() as script:
        set_free(script, N3, 32 << 20)
        script.rot(N3)
        script.verify()
        script.run(6.0)
        assert script.damaged() == {}, "a vote was given up without room"
        assert "MiB more on n3's disk" in finding(script, "scrubs").found
        assert rebuild(script, N3) == 507
        set_free(script, N3, 1 << 40)
        script.run(8.0)
        assert script.verify() == INTACT


@slow
def test_doctor_fails_while_a_lost_replica_has_no_room_for_its_rebuild() -> None:
    with rotting() as script:
        set_free(script, N3, 32 << 20)
        script.rot(N3)
        assert script.put(N1, "cold060", "halts n3").status == 200
        script.run(20.0)
        found = finding(script, "replicas")
        assert (found.state, found.next.startswith("make room")) == (FAILED, True)


@slow
def test_a_node_cannot_stop_if_writes_need_its_disk_but_can_once_they_are_refused() -> None:
    with rotting() as script:

        def can_stop(node: NodeId) -> bool:
            return msgspec.json.decode(script.ask(N1, "GET", f"/v1/nodes/{node}/can-stop").body)["can_stop"]

        almost = script.process(N1).node.config.storage.free_bytes_min // 2
        set_free(script, N2, almost)
        assert [*map(can_stop, (N1, N2, N3))] == [False, True, False], "writes would stop"
        set_free(script, N3, almost)
        assert script.put(N1, "zebra", "1").status == 507
        assert all(map(can_stop, (N1, N2, N3)))


@slow
def test_a_move_waits_while_it_would_leave_no_linked_majority_with_room() -> None:
    with rotting() as script:
        assert script.join(N4) == 201
        set_free(script, N2, script.process(N1).node.config.storage.free_bytes_min // 2)
        script.run(2.0)
        script.part(N4, N1)
        script.run(5.0)
        script.lead(N3)
        assert script.ask(N3, "POST", "/v1/shards/0/move", b'{"from":"n3","to":"n4"}').status == 202
        script.run(10.0)
        assert (script.voters(), script.put(N3, "zebra", "1").status) == (FOUNDERS, 201)
        script.mend()
        script.run_until(lambda: "n4/2" in script.voters(), 20.0, "the move")


@slow
def test_a_lower_replication_does_not_keep_two_voters_whose_link_has_just_broken() -> None:
    """Found by seed 800008 of `--together`."""
    with rotting() as script:
        set_free(script, N2, script.process(N1).node.config.storage.free_bytes_min // 2)
        script.part(N1, N3)
        with patch.object(script.process(N1).node.replicas.moves, "_desired_nodes_of", {0: [N1]}.get):
            script.run(12.0)
        assert script.put(N1, "zebra", "1").status == 201


# ---- background work


@slow
def test_a_conversion_waits_for_a_scrub_and_for_the_repair() -> None:
    with rotting() as script:
        script.kill(N3)
        script.rot(N2)
        add_many_keys(script)
        script.run(6.0)
        assert script.damaged() == {}, "a conversion has halted a replica"
        assert script.process(N1).node.disk.layouts.conversions == {0: Conversion.PAUSED}
        script.restart(N3)
        script.run_until(lambda: script.replica(N1).machine.has_key_index, 20.0, "the conversion")


@slow
def test_history_is_not_compacted_over_known_damage() -> None:
    with rotting() as script:
        script.kill(N3)
        script.rot(N2)
        script.verify()
        script.run(1.0)
        leader = script.replica(N1)
        last_index = leader.core.last_index
        with patch.object(
            type(leader.machine), "has_overdue", lambda machine, _: machine.applied <= last_index
        ):
            script.run(61.0)
        assert leader.core.last_index == last_index, "background work was proposed"


@slow
def test_a_restart_starts_no_conversion() -> None:
    with rotting() as script:
        add_many_keys(script)
        script.run(3.0)
        script.flush()
        last_index = script.replica(N1).core.last_index
        script.kill(N1, N2, N3)
        script.restart(N1, N2, N3)
        script.run(6.0)
        core = script.replica(N1).core
        payloads = [core.log.entry(index).payload for index in range(last_index + 1, core.last_index + 1)]
        tags = [msgspec.msgpack.decode(payload)[1][1][0] for payload in payloads if payload]
        assert tags == [LONG_OUTAGE], "a restart proposes the downtime, and no needless conversion"
