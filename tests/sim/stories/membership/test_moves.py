"""Replicas move from node to node while the cluster serves, whatever crashes meanwhile."""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest

from chaos.checkers.linearizability import check
from chaos.history import History
from kvstore.node.meta.cluster_map import DesiredPlacement
from kvstore.node.scrub import reading
from kvstore.node.snapshots.receiver import SnapshotReceiver
from kvstore.node.snapshots.transfer import Throttle
from kvstore.raft.membership import Change
from kvstore.types import META_SHARD, NodeId, node_of
from tests.sim.clients.key_clients import Client
from tests.sim.stages.move_story import MoveStory
from tests.sim.stages.rebuild_story import SHARD, cut_logs
from tests.sim.world.slices import slices
from tests.sim.world.slow_apply import without_write_queues
from tests.support.shares import always, few_slow


@pytest.fixture
def story() -> MoveStory:
    return MoveStory()


# ---- without faults


@pytest.mark.slow
@pytest.mark.parametrize("is_cut", [False, True], ids=["by log", "by snapshot"])
@pytest.mark.parametrize("does_lead", [False, True], ids=["a follower", "the leader"])
def test_a_replica_moves_to_another_node(is_cut: bool, does_lead: bool) -> None:
    story = MoveStory(does_victim_lead=does_lead)
    if is_cut:
        cut_logs(story)
    story.set_placement(story.goal)
    story.check_complete()
    assert story.process(story.target).node.replicas.snapshots.installed == int(is_cut)
    for node in story.cluster.config.node_ids():
        assert story.reply(node, "GET", "/v1/kv/key-20").body == b"needle-20"


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_copy_slows_down_for_clients_unless_it_replaces_a_lost_voter(story, is_lost, monkeypatch):
    rests = []
    monkeypatch.setattr(Throttle, "rest_s", lambda *_: rests.append(0.0) or 0.0)
    pace, pauses = reading.paced, set()
    monkeypatch.setattr(reading, "paced", lambda *given: pauses.add(given[2]) or pace(*given))
    cut_logs(story)
    if is_lost:
        story.stop(story.victim)
    story.set_placement(story.goal)
    story.until(story.has_swapped)
    assert story.process(story.target).node.replicas.snapshots.installed == 1
    assert bool(rests) != is_lost
    assert pauses - {reading.BACKGROUND} == {reading.NONSTOP if is_lost else reading.URGENT}


@pytest.mark.slow
def test_a_sender_pauses_for_clients_again_once_the_lost_voter_is_removed(monkeypatch):
    monkeypatch.setattr(Throttle, "rest_s", lambda *_: 1.0)
    monkeypatch.setattr(SnapshotReceiver, "on_chunk", lambda *_: None)
    story = MoveStory()
    cut_logs(story)
    story.stop(story.victim)
    story.set_placement(story.goal)
    replicas, leader = story.leader().node.replicas, story.leader().node.host.replicas[SHARD]
    sender = replicas.snapshots.sender
    story.until(lambda: sender.checkpoint(SHARD) is not None)
    checkpoint = sender.checkpoint(SHARD)
    assert sender._rest_s(0.0) == 0.0
    lost = tuple(each for each in checkpoint.configuration.voters if node_of(each) == story.victim)
    story.leader().runtime.call_soon(replicas.moves.propose, leader, Change(removed=lost))
    story.until(lambda: story.victim not in story.voters())
    assert (sender.checkpoint(SHARD), sender._rest_s(0.0)) == (checkpoint, 1.0)


def test_an_only_replica_moves() -> None:
    """Regression: the only replica led, had no peer to transfer leadership to, and never moved."""
    story = MoveStory(nodes=2, replication=1, does_victim_lead=True)
    story.set_placement(story.goal)
    story.check_complete()
    assert story.hosts() == [story.target]


@without_write_queues
def test_a_move_ends_although_the_leader_always_has_entries_to_apply() -> None:
    def write(_answer: object = None) -> None:
        if not story.has_swapped():
            story.cluster.request(leader.name, "PUT", "/v1/kv/key-1", {}, b"v", write)

    def has_swapped() -> bool:
        assert replica.machine.applied < replica.core.commit
        return story.has_swapped()

    replica = None
    with slices(1, lambda each: 0.1 if each is replica else 0):
        story = MoveStory()
        leader = story.leader()
        replica = leader.node.host.replicas[SHARD]
        for _ in range(4):
            write()
            story.run(0.02)
        story.run(1.0)
        story.set_placement(story.goal)
        story.until(has_swapped)
        story.check_complete()


@pytest.mark.slow
def test_a_move_is_one_request(story: MoveStory) -> None:
    body = msgspec.json.encode({"from": story.victim, "to": story.target})
    nodes = [story.target if node == story.victim else node for node in by_leader(story)]
    answers = [story.reply(node, "POST", "/v1/shards/0/move", body) for node in (story.target, story.victim)]
    assert [answer.status for answer in answers] == [202, 202]
    expected = {"shard": 0, "from": story.victim, "to": story.target, "homes": nodes, "done": False}
    assert msgspec.json.decode(answers[0].body) == expected
    story.until(lambda: bool(moves(story)), 5.0)
    assert (moves(story)[0]["from"], moves(story)[0]["to"]) == (story.victim, story.target)
    story.desired = tuple(nodes)
    story.check_complete()
    assert moves(story) == []
    answer = story.reply(story.target, "POST", "/v1/shards/0/move", body)
    assert (answer.status, msgspec.json.decode(answer.body)["done"]) == (200, True)


def by_leader(story: MoveStory) -> list[NodeId]:
    leader = story.leader()
    assert leader is not None
    return sorted(story.start_nodes, key=lambda node: node != leader.name)


def moves(story: MoveStory) -> list[dict[str, Any]]:
    row = msgspec.json.decode(story.reply(story.target, "GET", "/v1/shards/0").body)
    return list(row["moves"])


@pytest.mark.slow
def test_the_meta_shard_moves_likewise(story: MoveStory) -> None:
    held = story.hosts(META_SHARD)
    (target,) = set(story.cluster.processes) - set(held)
    body = msgspec.json.encode({"from": held[0], "to": target})
    assert story.reply(held[0], "POST", "/v1/shards/meta/move", body).status == 202
    story.until(lambda: story.hosts(META_SHARD) == sorted([*held[1:], target]))
    story.run(3.0)
    # The node that lost its meta replica now follows the cluster's records through other nodes.
    story.set_placement(story.goal)
    story.check_complete()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "target", "refusal"),
    [
        ("{target}", "n9", "shard 0 is not placed on {target}, but on "),
        ("{victim}", "{victim}", "shard 0 is already placed on {victim}, with "),
        ("{victim}", "n9", "there is no node n9 to move to; expected one of n1, n2, n3, n4"),
    ],
)
def test_a_move_that_makes_no_sense_is_refused(
    story: MoveStory, source: str, target: str, refusal: str
) -> None:
    names = {"target": story.target, "victim": story.victim}
    body = msgspec.json.encode({"from": source.format(**names), "to": target.format(**names)})
    answer = story.reply(story.target, "POST", "/v1/shards/0/move", body)
    assert answer.status == 400
    assert refusal.format(**names) in msgspec.json.decode(answer.body)["detail"]


@pytest.mark.slow
def test_a_shard_moves_to_three_other_nodes_and_back_while_clients_write() -> None:
    story = MoveStory(nodes=6)
    others = [node for node in story.cluster.config.node_ids() if node not in story.start_nodes]
    history = History()
    keys = [f"k{number}" for number in range(6)] + ["count-a"]
    clients = [Client(story.cluster, number, history, Random(number), keys) for number in range(6)]
    for client in clients:
        client.start()
    for nodes in (others, story.start_nodes):
        story.set_placement(nodes)
        story.until(story.is_over, 60.0)
    for client in clients:
        client.is_stopped = True
    story.run(6.0)
    history.close()
    assert not check(history.operations).violations
    assert sum(operation.outcome == "ok" for operation in history.operations) > 100
    story.check_complete()


# ---- crashes

STEPS: dict[str, Callable[[MoveStory], bool]] = {
    "the learner is proposed": lambda story: story.is_proposed(),
    "the learner is committed": lambda story: bool(story.configuration().learners),
    "the node is notified": lambda story: story.is_notified(),
    "the new replica is hosted": lambda story: story.hosted(story.target) is not None,
    "the new replica acknowledges": lambda story: story.match_of_target() > 0,
    "the group is joint": lambda story: story.configuration().is_joint,
    "the swap is committed": lambda story: story.has_swapped(),
    "the old replica is out of service": lambda story: story.is_over(),
}

FATES = (
    ("leader", "comes back"),
    ("leader", "is gone for good"),
    ("target", "comes back"),
    ("target", "is gone for good"),
    ("old node", "comes back"),
    ("old node", "is gone for good"),
    ("all", "comes back"),
)


@pytest.mark.slow
@pytest.mark.parametrize("is_cut", [True, False], ids=["by snapshot", "by log"])
@pytest.mark.parametrize("fate", FATES, ids=" ".join)
@pytest.mark.parametrize("step", STEPS)
def test_a_move_survives_a_crash_when(step: str, fate: tuple[str, str], is_cut: bool) -> None:
    victim, does_return = fate[0], fate[1] == "comes back"
    story = MoveStory(seed=sum(map(ord, step + victim)))
    if is_cut:
        cut_logs(story)
    story.set_placement(story.goal)
    story.until(lambda: STEPS[step](story))
    leader = story.leader()
    assert leader is not None
    names: dict[str, list[NodeId]] = {
        "leader": [leader.name],
        "target": [story.target],
        "old node": [story.victim],
        "all": list(story.cluster.config.node_ids()),
    }
    for name in names[victim]:
        story.stop(name, power_loss=True)
    if does_return:
        story.run(1.0)
        for name in names[victim]:
            story.cluster.start(name)
    elif victim == "target":
        story.run(3.0)
        story.set_placement(story.start_nodes)
    story.check_complete()
    alive = sorted(story.cluster.processes)[0]
    for number in range(40):
        assert story.reply(alive, "GET", f"/v1/kv/key-{number}").body == f"needle-{number}".encode()


# ---- replicas that must not be destroyed


def test_pitfall_28_a_map_that_is_older_than_the_move_destroys_no_replica(story: MoveStory) -> None:
    """The new replica's node sees only the old desired placement, and is cut off from the other voters."""
    story.set_placement(story.goal)
    story.until(story.is_over)
    others = [node for node in story.goal if node != story.target]
    cut = {(node, story.target) for node in others}
    story.cluster.network.cut |= cut | {(b, a) for a, b in cut}
    for name in (story.target, story.victim):
        story.process(name).node.cluster_map.desired_placements[SHARD] = DesiredPlacement(
            tuple(story.start_nodes)
        )
    story.run(10.0)
    assert story.hosted(story.target) is not None
    story.cluster.network.cut.clear()
    story.check_complete()


@pytest.mark.slow
def test_a_node_that_slept_through_the_move_learns_of_it_when_it_wakes() -> None:
    story = MoveStory()
    story.stop(story.victim)
    story.set_placement(story.goal)
    story.until(story.has_swapped)
    for number in range(20):
        story.put(f"later-{number}", "x", story.goal[0])
    cut_logs(story)
    story.cluster.start(story.victim)
    story.check_complete()
    story.stop(story.victim)
    story.cluster.start(story.victim)
    story.until(lambda: story.process(story.victim).node.is_ready)
    story.run(3.0)
    assert story.hosted(story.victim) is None, "neither the log nor the founding plan brings it back"


@pytest.mark.slow
def test_a_node_that_left_may_come_back_as_a_later_incarnation() -> None:
    story = MoveStory()
    before = story.hosted(story.victim)
    for nodes in (story.goal, story.start_nodes):
        story.set_placement(nodes)
        story.check_complete()
    after = story.hosted(story.victim)
    assert before is not None
    assert after == f"{story.victim}/3", "2 was the other node's"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["PUT", "GET"])
def test_calls_by_a_replica_that_was_left_behind_reach_the_leader_of_today(method: str) -> None:
    """The removed replica keeps following its last leader until its election timeout."""
    story = MoveStory()
    story.set_placement(story.goal)
    story.until(story.has_swapped)
    leader = story.leader()
    assert leader is not None
    story.run(0.2)
    leader.node.transfers.ask(SHARD, story.target)
    story.until(lambda: (now := story.leader()) is not None and now.name == story.target)
    old = story.process(story.victim).node.host.replicas[SHARD]
    assert old.core.leader is not None
    assert node_of(old.core.leader) == leader.name
    asked_at = story.world.now
    assert story.reply(story.victim, method, "/v1/kv/key-1", b"new").status == 200
    assert story.world.now - asked_at < 0.3
    assert story.hosted(story.victim) is not None


@pytest.mark.slow
def test_no_replica_is_destroyed_without_a_leader() -> None:
    """With all links cut, every replica asks about its membership, and no node may answer."""
    story = MoveStory()
    names = story.cluster.config.node_ids()
    story.cluster.network.cut |= {(a, b) for a in names for b in names if a != b}
    story.set_placement(story.goal)
    story.run(10.0)
    assert story.hosts() == story.start_nodes
    story.cluster.network.cut.clear()
    story.check_complete()


@pytest.mark.slow
def test_reverting_the_desired_placement_destroys_the_new_replica() -> None:
    story = MoveStory()
    story.set_placement(story.goal)
    story.until(lambda: story.hosted(story.target) is not None)
    story.set_placement(story.start_nodes)
    story.check_complete()


# ---- random faults


CORPUS = {205: "an orphaned replica asked only nodes that did not lead, and blocked its successor"}


@pytest.mark.parametrize("seed", [*map(always, CORPUS), *few_slow(range(12), 3)])
def test_moves_under_random_faults_lose_nothing(seed: int) -> None:
    """The desired placement changes amid crashes, cuts and a bad network; the last one is reached."""
    rng = Random(f"moves/{seed}")
    story = MoveStory(seed=2000 + seed, nodes=rng.choice((4, 5)))
    cluster, names = story.cluster, list(story.cluster.config.node_ids())
    history = History()
    clients = [
        Client(cluster, number, history, Random(f"{seed}/{number}"), ["a", "b", "c", "count-a"])
        for number in range(5)
    ]
    for client in clients:
        client.start()
    faults = cluster.network.faults
    faults.loss, faults.repeat, faults.reorder = rng.choice((0.0, 0.05)), 0.05, 0.1
    for _ in range(15):
        if rng.random() < 0.3:
            cut_logs(story)
        if rng.random() < 0.6:
            story.set_placement(rng.sample(names, 3))
        story.run(rng.uniform(0.0, 2.0))
        name, other = rng.sample(names, 2)
        if rng.random() < 0.5:
            story.stop(name, power_loss=rng.random() < 0.5)
            story.run(rng.uniform(0.1, 2.0))
            cluster.start(name)
        else:
            cluster.network.cut |= {(name, other)} if rng.random() < 0.5 else {(name, other), (other, name)}
            story.run(rng.uniform(0.1, 2.0))
            cluster.network.cut.clear()
    faults.loss = faults.repeat = faults.reorder = 0.0
    story.until(lambda: story.leader() is not None)
    if not story.desired:
        story.set_placement(story.goal)
    story.until(story.is_over, 60.0)
    for client in clients:
        client.is_stopped = True
    story.run(8.0)
    history.close()
    assert not check(history.operations).violations
    story.check_complete()
