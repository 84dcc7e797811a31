"""A command that names a main node means its machine, and cores never count as machines."""

import pytest

from kvstore.types import NodeId, machine_of
from tests.sim.checks.at_rest import desired_nodes_of
from tests.sim.stages import recovering
from tests.sim.stages.bank import JSON
from tests.sim.stages.cores import Machines
from tests.sim.stages.script import N1, N2, N3

N4 = NodeId("n4")


def wait_until_n4_is_removed(story: Machines) -> None:
    story.world.run_while(lambda: story.members() != [N1, N2, N3], 25.0, 0.2)
    assert story.rest().members() == [N1, N2, N3]


@pytest.mark.slow
def test_a_machine_is_drained_refilled_and_removed_with_all_its_cores() -> None:
    story = Machines(1, 1, 1, 2).rest()
    assert story.order("POST", "/v1/nodes/n4/drain")[0] == 202
    assert story.world.run_while(lambda: story.replica_count(N4) > 0, 20.0, 0.2), "a core keeps replicas"
    status, problem = story.order("POST", "/v1/nodes/n4+2/drain?undo=1")
    assert (status, problem["detail"]) == (409, "the whole machine n4 is draining: name n4, not n4+2")
    assert story.order("POST", "/v1/nodes/n4/drain?undo=1")[0] < 300
    assert story.rest().replica_count(N4) == 3
    assert story.order("DELETE", "/v1/nodes/n4")[0] == 202
    wait_until_n4_is_removed(story)
    assert [name for name, _ in story.exits] == ["n4+2", N4]


@pytest.mark.slow
def test_a_machine_whose_removal_is_undone_at_the_last_moment_gets_its_cores_back() -> None:
    story = Machines(1, 1, 1, 2).rest()
    story.order("DELETE", "/v1/nodes/n4")
    story.run_until(lambda: "n4+2" not in story.members(), 25.0, "the extra node is removed")
    assert story.order("POST", "/v1/nodes/n4/drain?undo=1")[0] < 300
    assert story.rest().of[N4].nodes() == [N4, "n4+3"]


@pytest.mark.slow
def test_a_machine_is_declared_dead_only_when_none_of_its_nodes_answers() -> None:
    story = Machines(1, 1, 1, 2).rest()
    story.of[N4].held.add(N4)
    story.kill(N4)
    status, problem = story.order("DELETE", "/v1/nodes/n4?dead=1")
    assert (status, "answers" in problem["detail"]) == (409, True)
    story.of[N4].lose()
    assert story.order("DELETE", "/v1/nodes/n4?dead=1")[0] == 202
    wait_until_n4_is_removed(story)


@pytest.mark.slow
@pytest.mark.parametrize("is_dead", [False, True])
def test_a_core_that_is_being_added_goes_with_its_machine(is_dead: bool) -> None:
    story = Machines(1, 1, 1, 1)
    story.of[N4].restart(3)
    story.run_until(lambda: "n4+2" in story.members(), 10.0, "the first core is admitted")
    if is_dead:
        story.of[N4].lose()
    assert story.order("DELETE", "/v1/nodes/n4" + "?dead=1" * is_dead)[0] == 202
    wait_until_n4_is_removed(story)


def test_cores_are_no_substitute_for_machines() -> None:
    story = Machines(3, 1, 1, shards=1).rest()
    for method, target in (("POST", "/v1/nodes/n3/drain"), ("DELETE", "/v1/nodes/n1")):
        status, problem = story.order(method, target)
        assert (status, "there are 2" in problem["detail"]) == (409, True)
    with pytest.raises(AssertionError, match="needs 5 members, and there are 3"):
        story.set_cluster(replication=5)
    move = story.ask(N1, "POST", "/v1/shards/0/move", b'{"from": "n2", "to": "n1+2"}', JSON)
    assert (move.status, b"same machine" in move.body) == (400, True)


def test_two_moves_at_once_give_no_machine_two_votes() -> None:
    story = Machines(1, 2, 2, shards=1).rest()
    story.lead(N1)
    story.part(NodeId("n2+2"), N1)
    story.network.astray.add((N1, NodeId("n2+2")))
    for main in (b"n2", b"n3"):
        body = b'{"from": "%b", "to": "%b+2"}' % (main, main)
        assert story.ask(N1, "POST", "/v1/shards/0/move", body, JSON).status == 202
    story.run(3.0)
    story.check()
    assert sorted(each.split("/")[0] for each in story.replica(N1).core.configuration.voters) == [
        N1,
        N2,
        "n3+2",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("is_moving", [False, True], ids=["at rest", "during a move between cores"])
def test_a_recovery_removes_the_dead_machines_with_all_their_cores(is_moving: bool) -> None:
    story = Machines(1, 2, 2).rest()
    story.of[N1].restart(2)
    if is_moving:
        story.run_until(lambda: "n1+2" in str(story.process(N1).node.router.desired_nodes), 20.0, "a move")
    else:
        story.rest()
    recovering.lose(story)
    story.of[N2].lose()
    story.of[N3].lose()
    recovering.done(story, "take", dead=recovering.DEAD)
    for nodes in desired_nodes_of(story.cluster).values():
        assert [*map(machine_of, nodes)] == [N1]
    recovering.recover(story)
    assert story.rest().members() == [N1, "n1+2"]


@pytest.mark.slow
def test_whether_a_machine_can_stop_depends_on_all_its_cores() -> None:
    story = Machines(2, 1, 1, shards=4).rest()
    assert story.order("GET", "/v1/nodes/n1/can-stop")[1]["can_stop"]
    story.part(N3)
    story.run(4.0)
    machine, core = (story.order("GET", f"/v1/nodes/{node}/can-stop")[1]["shards"] for node in ("n1", "n1+2"))
    assert 0 < len(core) < len(machine) == 5
