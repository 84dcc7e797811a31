"""A copy counts towards no verdict until it is confirmed, and a dispute loses neither side."""

from contextlib import closing
from unittest.mock import AsyncMock, patch

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.errors import Unavailable
from kvstore.node.repair.writing import TabletWriter
from kvstore.node.scrub.scheduler import ComparisonScheduler
from kvstore.node.scrub.scrubber import Scrubber
from kvstore.store.format import records
from kvstore.types import META_SHARD, NodeId, node_of
from tests.sim.stages.rotting import Rotting
from tests.sim.stages.script import N1, N2, N3
from tests.sim.world import doctor
from tests.sim.world.bad_blocks import RIGHT, WRONG, mark_of, set_mark

ALL = N1, N2, N3
N4, N5 = NodeId("n4"), NodeId("n5")
slow = pytest.mark.slow


class Story(Rotting):
    """Its tablets are in memory."""

    def __init__(self, nodes: int = 3, moves_max: int = 0) -> None:
        def edit(config):
            return replace(config, placement=replace(config.placement, moves_max=moves_max))

        super().__init__(nodes=nodes, replication=nodes, edit=edit)
        self.start()
        self.lead(N1)
        self.put(N1, "cold", RIGHT.decode())
        self.run(1.0)
        self.world.after_event = lambda: None  # The simulator would find the difference first.

    @property
    def shard(self) -> int:
        return self.cluster.shard_of("cold")

    def falsify(self, node: NodeId) -> None:
        set_mark(self.replica(node, self.shard), "cold", WRONG)

    def leave_behind(self, node: NodeId) -> None:
        """Restarts the node, which then needs a snapshot."""
        if node in self.cluster.processes:
            self.kill(node)
        self.fill(self.leader(), 3)
        self.run(1.0)
        self.flush()
        self.restart(node)

    def copy_to(self, node: NodeId) -> None:
        self.leave_behind(node)
        self.run_until(lambda: self.installed(node), 15.0, "the snapshot")

    def installed(self, node: NodeId) -> int:
        return self.process(node).node.replicas.snapshots.installed

    def marks(self) -> list[bytes]:
        return [mark_of(self.replica(node_of(each), self.shard), "cold") for each in self.voters(self.shard)]

    def aside(self, node: NodeId) -> list[str]:
        files = self.cluster.machines[node].files
        return files.list("/data/aside") if files.exists("/data/aside") else []

    def trust(self, node: NodeId, shard: int = 0) -> None:
        answer = {"run": None, "replicas": None}
        while answer["replicas"] is None:
            body = msgspec.json.encode({"run": answer["run"], "trust": node})
            answer = msgspec.json.decode(self.ask(N1, "POST", f"/v1/shards/{shard}/verify", body).body)

    def obstacles_to_stop(self, node: NodeId) -> set[str]:
        answer = msgspec.json.decode(self.ask(N1, "GET", f"/v1/nodes/{node}/can-stop").body)
        return {each["detail"] for each in answer["shards"]}

    def assert_dispute(self, shard: int = 0) -> None:
        self.verify(shard=shard)
        replicas = [self.replica(node, shard) for node in self.cluster.processes]
        assert not any(each.is_wrong for each in replicas), "a replica is condemned"
        assert all(each.is_disputed for each in replicas)

    def assert_repairs(self, node: NodeId) -> None:
        before = self.replica(node, self.shard).me
        self.falsify(node)
        self.put(
            node, "cold", RIGHT.decode()
        )  # It keeps the wrong value as an old version, so hashes differ.
        self.run(20.0)
        assert before not in self.voters(self.shard), "the wrong replica stays"
        self.check()


def without_confirmations():
    return patch.object(ComparisonScheduler, "_awaits_confirmation", lambda *_: False)


def with_wrong_copy(**how: int) -> Story:
    story = Story(**how)
    story.falsify(N1)
    story.copy_to(N3)
    return story


def disputed_without_n3(wrong: NodeId = N1) -> Story:
    story = Story()
    story.kill(N3)
    story.falsify(wrong)
    story.assert_dispute()
    return story


# ---- copies


def test_a_copy_of_a_wrong_leader_outvotes_nobody_and_the_operator_decides() -> None:
    story = with_wrong_copy()
    story.assert_dispute()
    story.run(2.0)
    assert (
        "verify SHARD --trust NODE" in doctor.findings(doctor.sample(story.cluster, N2))["state hashes"].next
    )
    story.trust(N2)
    assert [story.value(node, "cold", "stale") for node in ALL] == [RIGHT.decode()] * 3
    assert story.ask(N2, "POST", "/v1/shards/0/rebuild", b'{"node":"n1"}').status == 202
    story.run(12.0)
    assert story.marks() == [RIGHT] * 3


@slow
@pytest.mark.parametrize("loses_file", [False, True])
def test_a_copy_is_still_one_after_a_power_cut(loses_file: bool) -> None:
    with without_confirmations():
        story = with_wrong_copy()
        story.process(N3).node.integrity.scrubber.findings.save()
        story.run(1.0)
    story.cut_power(*ALL)
    if loses_file:
        story.cluster.machines[N3].files.remove("/data/scrubs")
    story.start()
    story.run_until(lambda: story.replica(N2).is_disputed, 10.0, "a comparison that nobody asked for")
    story.assert_dispute()


@slow
def test_the_children_of_a_copy_are_copies() -> None:
    with without_confirmations():
        story = with_wrong_copy()
        story.split(2)
        story.assert_dispute(story.shard)


@slow
def test_the_children_of_witnesses_are_witnesses_after_a_restart() -> None:
    with without_confirmations():
        story = Story()
        story.split(2)
        story.cut_power(*ALL)
        story.start()
        story.assert_repairs(N1)


@slow
def test_copies_of_copies_do_not_confirm_each_other() -> None:
    with without_confirmations():
        story = with_wrong_copy(nodes=5)
        story.run(1.0)
        story.lead(N3)
        story.copy_to(N4)
        story.kill(N2, N5)
    story.verify()
    assert not story.replica(N4).is_disputed
    assert story.process(N4).node.integrity.scrubber.findings.is_unconfirmed(story.replica(N4))
    story.restart(N2, N5)
    story.run(3.0)
    story.assert_dispute()


@slow
def test_a_copy_of_the_meta_shard_is_no_witness() -> None:
    story = Story()
    story.lead(N2, META_SHARD)
    story.kill(N3)
    story.lead(N1, META_SHARD)
    story.replica(N1, META_SHARD).machine.engine.write({b"\xfestray": b"record"})
    story.copy_to(N3)
    story.run(5.0)
    assert story.replica(N3, META_SHARD).machine.engine.get(b"\xfestray")
    story.assert_dispute(META_SHARD)


@slow
@pytest.mark.parametrize("wrong", ALL)
def test_a_right_copy_soon_becomes_a_witness(wrong: NodeId) -> None:
    story = Story()
    story.copy_to(N3)
    story.run(3.0)
    assert not story.aside(N3)
    story.assert_repairs(wrong)


@slow
def test_a_cluster_that_has_grown_split_and_replaced_nodes_repairs_itself() -> None:
    story = Story(nodes=1, moves_max=2)
    story.flush()
    assert [story.join(N2), story.join(N3)] == [201, 201]
    story.run(3.0)
    story.set_cluster(replication=3)
    story.run_until(lambda: len(story.voters()) == len(story.voters(META_SHARD)) == 3, 60.0, "the growth")
    story.split(2)
    for old, new in (N1, N4), (N2, N5):
        assert story.join(new, N3) == 201
        story.run(3.0)
        story.flush()
        story.kill(old)
        story.run(3.0)
        assert story.ask(N3, "DELETE", f"/v1/nodes/{old}?dead=true").status < 300
        story.run(40.0)
    assert [*map(node_of, story.voters(story.shard))] == [N3, N4, N5]
    for node in N3, N4, N5:
        story.assert_repairs(node)


@slow
def test_a_recovered_shard_repairs_itself() -> None:
    story = Story(moves_max=2)
    story.kill(N2, N3)
    story.run(5.0)
    for step in ("take", "settle", "open"):
        body = msgspec.json.encode({"step": step, "dead": [N2, N3], "revision": 1 << 40})
        assert story.ask(N1, "POST", "/v1/cluster/recover", body).status == 200
    assert [story.join(N4), story.join(N5)] == [201, 201]
    story.run_until(lambda: len(story.voters()) == 3, 60.0, "three voters")
    story.run(3.0)
    story.assert_repairs(N1)


@pytest.mark.parametrize("is_wrong", [True, pytest.param(False, marks=slow)])
def test_a_rolling_restart_waits_until_the_last_copy_is_compared(is_wrong: bool) -> None:
    story = Story()
    if is_wrong:
        story.falsify(N1)
    with patch("kvstore.node.scrub.scheduler.compare", AsyncMock(return_value=None)):
        story.copy_to(N3)
        story.run(5.0)
        assert story.obstacles_to_stop(N2) == {"the new copy on n3 is being compared"}
        assert not story.obstacles_to_stop(N3)
    story.run(5.0)
    assert bool(story.obstacles_to_stop(N2)) == story.replica(N2).is_disputed == is_wrong


def test_a_restart_waits_a_while_for_a_copy_that_has_not_reached_all_voters() -> None:
    story = Story()
    story.network.cut |= {(N2, N3), (N3, N2)}
    story.copy_to(N3)
    story.run(2.0)
    assert story.obstacles_to_stop(N2) == {"the new copy on n3 is being compared"}
    story.run(20.0)
    assert not story.obstacles_to_stop(N2)


@slow
def test_a_comparison_that_keeps_failing_holds_up_no_restart() -> None:
    story = Story()
    with patch.object(Scrubber, "scrub", AsyncMock(side_effect=Unavailable("no checkpoint"))):
        story.copy_to(N3)
        story.run(3.0)
        assert story.obstacles_to_stop(N2)
        story.run(30.0)
        assert not story.obstacles_to_stop(N2)


# ---- catching up during a dispute


@pytest.mark.parametrize("wrong", [N1, pytest.param(N2, marks=slow)])
def test_a_returning_voter_puts_its_tablet_aside_once_and_catches_up(wrong: NodeId) -> None:
    story = disputed_without_n3(wrong)
    for _ in range(2):
        story.copy_to(N3)
        story.assert_dispute()
    [name] = story.aside(N3)
    tablet = story.process(N3).node.resources.tablets.open_read_only(f"/data/aside/{name}")
    assert tablet.get(b"hcold").endswith(RIGHT)
    story.kill(N2)
    assert story.put(N1, "zebra", "1").status == 201
    story.assert_dispute()


@slow
def test_a_tablet_that_cannot_be_put_aside_stays() -> None:
    story = disputed_without_n3()
    with patch.object(TabletWriter, "write_out", side_effect=OSError("no room")):
        story.leave_behind(N3)
        story.run(10.0)
        assert not story.installed(N3)
    story.run_until(lambda: story.installed(N3), 60.0, "the snapshot")
    assert story.aside(N3)


@slow
def test_a_dispute_that_begins_during_a_fetch_has_the_tablet_put_aside() -> None:
    story = Story()
    story.falsify(N1)
    story.leave_behind(N3)
    story.process(N3).node.replicas.snapshots.receiver._verify = lambda *_: story.world.sleep(45.0)
    story.run(2.0)
    story.verify()
    story.run_until(lambda: story.installed(N3), 120.0, "the snapshot")
    assert story.aside(N3)


@slow
def test_the_last_replica_of_a_side_is_overwritten_only_after_the_decision() -> None:
    story = with_wrong_copy()
    story.assert_dispute()
    story.leave_behind(N2)
    story.run(40.0)
    assert story.marks() == [WRONG, RIGHT, WRONG], "the right replica is overwritten"
    story.trust(N1)
    story.run_until(lambda: story.installed(N2), 60.0, "the snapshot")
    assert story.aside(N2)
    assert {*story.verify().values()} == {"intact"}


@slow
def test_trust_overrules_no_majority_of_witnesses() -> None:
    story = Story()
    story.falsify(N3)
    assert story.ask(N1, "POST", "/v1/shards/0/verify", b'{"trust":"n9"}').status == 400
    story.trust(N3)
    assert [story.replica(node).is_wrong for node in ALL] == [False, False, True]


# ---- after the decision


@slow
def test_the_rebuild_of_a_leader_waits_until_it_has_handed_over() -> None:
    story = with_wrong_copy()
    story.assert_dispute()
    # A comparison that began before the decision would dispute n2 again, until the next one a second later.
    with patch.object(ComparisonScheduler, "_compare"):
        story.run(0.5)
        story.trust(N2)
    assert story.leader() == N1
    assert story.ask(N2, "POST", "/v1/shards/0/rebuild", b'{"node":"n1"}').status == 202
    story.run(20.0)
    assert story.marks() == [RIGHT] * 3


def disputed_split() -> Story:
    """n3 has missed the seal, and has no children until it gets the parent's snapshot."""
    story = Story()
    story.falsify(N1)
    story.set_cluster(shards=2)
    story.run_until(lambda: story.replica(N1).may_be_sealed, 60.0, "the seal")
    story.kill(N3)
    story.wait_for_seal()
    story.run(3.0)
    story.assert_dispute(story.shard)
    story.flush()
    story.restart(N3)
    story.run(5.0)
    return story


@slow
def test_a_rebuild_does_not_count_on_a_voter_that_has_no_replica_yet() -> None:
    story = disputed_split()
    story.trust(N2, story.shard)
    story.run(5.0)
    answer = story.ask(N2, "POST", f"/v1/shards/{story.shard}/rebuild", b'{"node":"n1"}')
    story.run(5.0)
    assert story.put(N2, "cold", "new").status == 200
    assert (answer.status, b"n3 has no healthy replica" in answer.body) == (503, True)


@slow
@pytest.mark.parametrize("is_child_first", [False, True])
def test_the_operator_decides_the_dispute_of_a_sealed_parent(is_child_first: bool) -> None:
    story = disputed_split()
    if is_child_first:
        story.trust(N2, story.shard)
    story.trust(N2)
    story.run(60.0)
    assert story.marks() == [RIGHT] * 3
    assert [story.trouble(node, "state_hash") for node in ALL] == [""] * 3
    assert story.ask(N1, "POST", "/v1/shards/0/verify", b'{"trust":"n2"}').status == 404


# ---- a snapshot against the tablet that it replaces


def with_wrong_leader() -> Story:
    story = Story()
    story.flush()  # A killed node's tablet has only what was flushed.
    story.falsify(N1)
    return story


def with_only_copies_of_n1(story: Story) -> None:
    with without_confirmations():
        story.copy_to(N2)
        story.copy_to(N3)
    story.run(6.0)


def test_snapshots_that_replace_all_right_values_are_noticed_until_the_old_tablets_are_dropped() -> None:
    story = with_wrong_leader()
    with_only_copies_of_n1(story)
    assert story.marks() == [WRONG] * 3
    assert story.verify() == {N1: "intact", N2: "differs", N3: "differs"}, "the wrong value goes unnoticed"
    story.cut_power(*ALL)
    story.start()
    story.run(2.0)
    assert story.verify()[N2] == "differs"
    assert "has-replaced-values" in doctor.findings(doctor.sample(story.cluster, N1))["state hashes"].next
    for node in (N2, N3):
        [name] = story.aside(node)
        machine = story.cluster.machines[node]
        with closing(story.process(node).node.resources.engines.open_read_only(f"/data/aside/{name}")) as old:
            assert RIGHT in old.get(b"hcold")
        machine.files.remove_tree(f"/data/aside/{name}")
    story.run(6.0)
    assert {*story.verify().values()} == {"intact"}


@slow
@pytest.mark.parametrize("is_wrong", [False, True])
def test_large_values_are_compared_and_later_writes_contradict_nothing(is_wrong: bool) -> None:
    story = Story()
    for key in ("a-gone", "changed", "large", "z-gone"):
        story.put(N1, key, "v" * 5000)
    story.run(1.0)
    story.flush()
    story.kill(N3)
    story.put(N1, "changed", "w" * 5000)
    for key in ("a-gone", "z-gone"):
        story.ask(N1, "DELETE", f"/v1/kv/{key}")
    if is_wrong:
        engine = story.replica(N1).machine.engine
        engine.write({records.reference_of(engine.get(b"hlarge")).place: b"v" * 4999 + b"?"})
    with without_confirmations():
        story.copy_to(N3)
    assert bool(story.aside(N3)) == is_wrong


@slow
@pytest.mark.parametrize("lost", ["a", "m", "z"])
@pytest.mark.parametrize("is_written_again", [False, True])
def test_a_snapshot_that_has_lost_a_key_is_noticed(lost: str, is_written_again: bool) -> None:
    story = Story()
    for key in ("a", "deleted", "m", "z"):
        story.put(N1, key, "v")
    story.run(1.0)
    story.flush()
    story.kill(N2, N3)
    machine = story.replica(N1).machine
    machine.engine.write({b"h" + lost.encode(): None})
    machine.clear_caches()
    story.restart(N2)
    story.run_until(story.cluster.has_all_leaders, 10.0, "a leader")
    story.lead(N1)
    story.ask(N1, "DELETE", "/v1/kv/deleted")
    for key in ("b", "zz", *[lost] * is_written_again):
        story.put(N1, key, "new")
    with without_confirmations():
        story.copy_to(N3)
    assert story.aside(N3)


@slow
def test_a_contradicted_tablet_that_cannot_be_put_aside_stays() -> None:
    story = with_wrong_leader()
    story.cluster.machines[N3].files.refuse("/aside")
    with without_confirmations():
        story.leave_behind(N3)
        story.run(10.0)
        assert (story.installed(N3), mark_of(story.replica(N3), "cold")) == (0, RIGHT)
        story.cluster.machines[N3].files.admit()
        story.run_until(lambda: story.installed(N3), 30.0, "the snapshot")
    assert story.aside(N3)
