"""Collecting the status of all nodes for operators, without waiting for nodes that do not answer in time."""

from kvstore.base.runtime.promises import Promise
from kvstore.node.replication.status import ASK_S, Status
from kvstore.store import commands
from kvstore.types import NodeId, ReplicaId
from kvstore.wire.peer import StatusReply
from tests.support.host_group import N1, N2, N3, SHARD, HostedNode, HostGroup, ignore


def status_of(node: HostedNode) -> Status:
    return Status(
        node.host,
        node.router,
        node.heartbeats,
        down_s=2.0,
        complete=lambda status: status,
        measures=ignore,
        require_level=lambda level, go_on: go_on(),
    )


class StatusGroup:
    def __init__(self) -> None:
        self.group = HostGroup(shards=2)
        self.group.lead(N1, 0)
        self.group.lead(N2, 1)
        self.statuses = {name: status_of(node) for name, node in self.group.nodes.items()}

    def ask(self, name: NodeId = N1) -> Promise[dict[NodeId, StatusReply]]:
        return self.statuses[name].ask_all()


def test_everybody_names_what_it_leads_and_holds() -> None:
    nodes = StatusGroup()
    nodes.group.write(N1, commands.put(b"a", b"1")).wait()
    promise = nodes.ask(N3)
    nodes.group.run(0.1)
    answers = promise.result()
    assert set(answers) == {N1, N2, N3}
    assert [[led.shard for led in answers[name].led] for name in (N1, N2, N3)] == [[0], [1], []]
    [led] = answers[N1].led
    core = nodes.group[N1].replica().core
    assert (led.term, led.leader, led.keys) == (core.term, "n1/1", 1)
    assert led.voters == ("n1/1", "n2/1", "n3/1")
    assert dict(led.matches)[ReplicaId("n1/1")] == core.last_index
    assert answers[N3].hosted == ((0, "n3/1"), (1, "n3/1"))


def test_damaged_replicas_are_named() -> None:
    nodes = StatusGroup()
    nodes.group[N2].host.damaged_replicas[SHARD] = ReplicaId("n2/1")
    promise = nodes.ask()
    nodes.group.run(0.1)
    assert promise.result()[N2].damaged == ((0, "n2/1"),)


def test_a_silent_node_costs_no_more_than_the_timeout() -> None:
    nodes = StatusGroup()
    nodes.group.part(N3)
    promise = nodes.ask()
    nodes.group.run(ASK_S - 0.05)
    assert not promise.is_done
    nodes.group.run(0.1)
    assert set(promise.result()) == {N1, N2}


def test_a_node_that_is_down_is_not_waited_for() -> None:
    nodes = StatusGroup()
    nodes.group[N3].stop()
    promise = nodes.ask()
    nodes.group.run(0.05)
    assert set(promise.result()) == {N1, N2}


def test_alone_it_answers_at_once() -> None:
    group = HostGroup(nodes=1)
    group.lead(N1)
    answers = status_of(group[N1]).ask_all().result()
    assert list(answers) == [N1]


def test_late_answers_are_nobodys() -> None:
    nodes = StatusGroup()
    nodes.group.part(N3)
    promise = nodes.ask()
    nodes.group.run(2 * ASK_S)
    nodes.statuses[N1]._pending.on_reply(N3, nodes.statuses[N3].mine(1))
    assert set(promise.result()) == {N1, N2}
    assert nodes.statuses[N1]._pending._open == {}
