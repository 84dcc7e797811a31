"""Lease reads against what other replicas have already shown."""

import msgspec
import pytest

from kvstore.base.config import Config
from kvstore.base.http.messages import Response
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.replication import leader_lease
from kvstore.types import NodeId, ShardId
from tests.sim.stages.script import N1, N2, N3, Script, with_timeouts
from tests.sim.world.cluster import SimCluster
from tests.sim.world.world import World

SHARD = ShardId(0)


@pytest.fixture
def cluster() -> SimCluster:
    cluster = SimCluster(World(2), shards=1)
    cluster.start_all()
    assert cluster.world.run_while(lambda: not cluster.has_all_leaders(), 20.0)
    cluster.world.run_until(cluster.world.now + 2.0)
    return cluster


def ask(
    cluster: SimCluster, node: NodeId, method: str, target: str, body: bytes = b""
) -> list[Response | None]:
    answers: list[Response | None] = []
    cluster.request(node, method, target, {}, body, answers.append)
    return answers


def wait(cluster: SimCluster, answers: list[Response | None], limit_s: float = 4.0) -> Response:
    assert cluster.world.run_while(lambda: not answers, limit_s), "no answer"
    response = answers[0]
    assert response is not None
    return response


def test_lease_read_never_shows_less_than_a_follower_has_shown(cluster: SimCluster) -> None:
    """The followers commit an entry that the leader's slow disk has not synced, so the leader cannot apply it
    yet. Although the leader holds the lease, it must not serve a read from its older state."""
    leader = cluster.leader_of(SHARD)
    assert leader is not None
    follower = next(name for name in cluster.processes if name != leader.name)
    wait(cluster, ask(cluster, leader.name, "PUT", "/v1/kv/a", b"old"))
    # A confirmed round gives the lease.
    wait(cluster, ask(cluster, leader.name, "GET", "/v1/kv/a?consistency=lease"))
    cluster.machines[leader.name].disk.hung_until = cluster.world.now + 0.4

    ask(cluster, leader.name, "PUT", "/v1/kv/a", b"new")
    seen = b"old"
    while seen == b"old":
        seen = wait(cluster, ask(cluster, follower, "GET", "/v1/kv/a")).body
    replica = leader.node.host.replicas[SHARD]
    assert replica.machine.applied < replica.core.commit, "the leader lags behind its own commit"
    assert replica.holds_lease(leader.node.runtime.now())

    answer = wait(cluster, ask(cluster, leader.name, "GET", "/v1/kv/a?consistency=lease"))
    assert (answer.status, answer.body) == (200, b"new")


def test_lease_read_is_answered_without_a_round(cluster: SimCluster) -> None:
    leader = cluster.leader_of(SHARD)
    assert leader is not None
    created = wait(cluster, ask(cluster, leader.name, "PUT", "/v1/kv/a", b"1"))
    assert msgspec.json.decode(created.body)["created"] is True
    wait(cluster, ask(cluster, leader.name, "GET", "/v1/kv/a?consistency=lease"))
    # The slower follower's answers are still on their way.
    cluster.world.run_until(cluster.world.now + 0.02)
    sent = cluster.network.counts["sent"]
    answers = ask(cluster, leader.name, "GET", "/v1/kv/a?consistency=lease")
    cluster.world.run_until(cluster.world.now + 0.0001)
    assert answers, "answered at once"
    assert cluster.network.counts["sent"] == sent


# --- nodes that would elect another leader before the lease ends

PATIENT = with_timeouts(election_ms_min=3000, election_ms_max=4000, lease_ms=2000)
HASTY = with_timeouts(election_ms_min=300, election_ms_max=600, lease_ms=200)


def _restart(script: Script, config: Config, *names: NodeId) -> None:
    script.kill(*names)
    script.cluster.config = config
    script.restart(*names)


def _read_at_a_leader_that_is_cut_off(script: Script) -> None:
    """Others elect a leader and write, while the old one may still believe in its lease."""
    script.run_until(lambda: script.leader() in (N2, N3), 1.8, "another leader within the lease")
    written = script.send(script.leader() or N2, "PUT", "/v1/kv/a", b"new")
    script.run_until(lambda: written.is_done, 0.1, "a write")
    assert written.status == 200
    read = script.send(N1, "GET", "/v1/kv/a?consistency=lease")
    script.run(0.01)
    assert not read.is_done, "the old value was read after the new one was written"


def the_others_run_a_shorter_timeout() -> None:
    script = Script(edit=PATIENT)
    script.start()
    _restart(script, HASTY(script.cluster.config), N2, N3)
    script.run(5.0)
    script.lead(N1)
    script.put(N1, "a", "old")
    assert script.value(N1, "a", "lease") == "old"
    script.part(N1)
    _read_at_a_leader_that_is_cut_off(script)


def the_others_are_started_anew_with_a_shorter_timeout() -> None:
    script = Script(edit=PATIENT)
    script.start()
    script.lead(N1)
    script.put(N1, "a", "old")
    assert script.value(N1, "a", "lease") == "old"
    script.part(N1)
    _restart(script, HASTY(script.cluster.config), N2, N3)
    script.run(1.8)
    assert script.leader() == N1, "a leader was elected within the lease of another"
    script.run(5.0)
    assert script.leader() in (N2, N3)


def test_no_lease_rests_on_nodes_that_elect_another_leader_sooner() -> None:
    the_others_run_a_shorter_timeout()


@pytest.mark.slow
def test_a_lease_that_rests_on_hasty_nodes_is_caught_without_its_guard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader_lease, "_is_vouched_for", lambda core, number, doubted: True)
    with pytest.raises(AssertionError, match="the old value was read"):
        the_others_run_a_shorter_timeout()


@pytest.mark.slow
def test_a_node_keeps_the_promise_of_its_earlier_life_that_had_a_longer_timeout() -> None:
    the_others_are_started_anew_with_a_shorter_timeout()


@pytest.mark.slow
def test_a_forgotten_promise_is_caught_without_its_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DataDirectory, "save_with", lambda directory, **fields: None)
    with pytest.raises(AssertionError, match="a leader was elected within the lease"):
        the_others_are_started_anew_with_a_shorter_timeout()


@pytest.mark.slow
def test_leases_hold_while_one_node_differs_and_it_is_named() -> None:
    script = Script(edit=PATIENT)
    script.start()
    _restart(script, HASTY(script.cluster.config), N3)
    script.run(5.0)
    script.lead(N1)
    script.run(0.5)
    script.put(N1, "a", "1")
    assert script.value(N1, "a", "lease") == "1"
    node = script.process(N1).node
    assert N3 not in node.replication.peer_settings.vouched
    assert (
        "n3: timeouts.election_ms_min is 300 there and 3000 here" in node.replication.peer_settings.describe()
    )
    held = []
    for _ in range(20):
        script.value(N1, "a", "lease")
        held.append(script.replica(N1).holds_lease(node.runtime.now()))
        script.run(0.05)
    assert held.count(True) > 10
