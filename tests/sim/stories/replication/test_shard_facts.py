"""A node without a replica knows what the others know of a shard, and in time."""

import json
from unittest.mock import patch

import pytest

from kvstore.node.replication.shard_facts import ShardFacts
from kvstore.ports.etcd.transport.monitoring import health
from kvstore.types import META_SHARD
from kvstore.wire.peer import ShardReports
from tests.sim.stages.script import SHARD, Script
from tests.sim.states.shapes import OUTSIDER, UnevenCluster, promoted

RETRY = {"KV-Session": "s", "KV-Sequence": "0", "KV-Cluster": "unknown"}


def with_outsider(shard=SHARD):
    """Returns the script, and the shard's leader, its two followers and the node without a replica."""
    script = Script(nodes=4)
    script.start()
    script.run(3.0)
    hosts = {name: each.node.host for name, each in script.cluster.processes.items()}
    return script, *sorted(hosts, key=lambda n: (shard not in hosts[n].replicas, n != script.leader(shard)))


def hang(script, name, seconds=60.0):
    script.process(name).runtime.paused_until = script.cluster.world.now + seconds


def test_a_removed_user_is_gone_within_a_second_although_the_old_leader_hangs():
    script, leader, follower, _, outsider = with_outsider(META_SHARD)
    access = script.process(outsider).node.access
    assert script.ask(follower, "PUT", "/v1/users/ann", b'{"roles": []}').status < 300
    script.run_until(lambda: "ann" in access.directory.users, 1.0, "the user is known")
    hang(script, leader)
    script.run_until(lambda: script.leader(META_SHARD) != leader, 5.0, "another node leads")
    script.send(script.leader(META_SHARD), "DELETE", "/v1/users/ann")
    script.run_until(lambda: "ann" not in access.directory.users, 1.0, "the access ends")


def test_the_first_election_is_no_outage_for_a_node_without_a_replica():
    script = Script(nodes=4)
    *early, last = script.cluster.config.node_ids()
    for name in early:
        script.cluster.start(name)
    script.run(20.0)
    script.cluster.start(last)
    outages = set()
    for _ in range(500):
        script.run(0.01)
        for each in script.cluster.processes.values():
            if each.node.is_ready and SHARD not in each.node.host.replicas:
                outages.add(each.etcd.service.backend.outage_of(SHARD))
    assert outages == {""}


def test_etcd_is_healthy_through_an_election_but_not_without_a_majority():
    script, leader, second, third, outsider = with_outsider()

    def statuses(target="/health"):
        return {health(script.process(name).etcd.service, target).status for name in (third, outsider)}

    hang(script, leader)
    for _ in range(100):
        script.run(0.05)
        assert statuses() == {200}
    script.kill(second)
    script.run(8.0)
    assert (statuses(), statuses("/health?serializable=true")) == ({503}, {200})
    script.restart(second)
    script.run_until(lambda: statuses() == {200}, 5.0, "health returns")


@pytest.mark.slow
def test_etcd_is_healthy_while_an_idle_leader_hands_over():
    script, leader, follower, *_ = with_outsider()
    script.run(10.0)
    script.process(leader).node.transfers.ask(SHARD, follower)
    for _ in range(200):
        script.run(0.0005)
        assert health(script.process(leader).etcd.service, "/health").status == 200
    assert script.leader(SHARD) == follower


@pytest.mark.slow
def test_a_stale_read_leaves_a_replica_that_has_just_hung():
    script, leader, follower, _, outsider = with_outsider()
    assert script.put(outsider, "k", "v").status == 201
    script.run(0.5)
    hang(script, leader)
    hang(script, follower)
    assert script.value(outsider, "k", "stale") == "v"


def test_an_idle_leader_dates_its_stale_reads_by_its_last_quorum():
    script, leader, *_ = with_outsider()
    script.put(leader, "k", "v")
    script.run(10)
    target = "/v1/kv/k?consistency=stale&max_staleness=1s"
    script.part(leader)
    script.run(0.3)
    assert script.ask(leader, "GET", target).status == 200
    script.run(0.8)
    assert script.ask(leader, "GET", target).status != 200


@pytest.mark.slow
def test_the_late_report_of_a_deposed_leader_is_ignored():
    script, leader, follower, _, outsider = with_outsider()
    late, node = script.process(leader).node.replication.shard_facts.to_send(), script.process(outsider).node
    script.lead(follower)
    script.run(0.5)
    node.host.frames.handlers[ShardReports](leader, late)
    assert node.router.leader_node(SHARD) == follower


@pytest.mark.slow
def test_a_node_without_reports_reads_whether_it_was_a_standby_and_never_guesses():
    def retry():
        return json.loads(cluster.exchange(OUTSIDER, "PUT", "/v1/kv/k", RETRY, b"v").body).get("code")

    with patch.object(ShardFacts, "to_send", lambda _: None), UnevenCluster() as cluster:
        assert retry() is None
        with promoted(cluster):
            assert retry() == "outcome-unknown"
            cluster.stop("n1", "n2")
            assert retry() == "not-ready"


def test_a_writable_cluster_names_itself_without_a_look_at_each_shard():
    with UnevenCluster() as cluster, promoted(cluster):
        cluster.advance(1.0)
        with patch.object(ShardFacts, "of", return_value=None) as look:
            for name in cluster.names:
                assert cluster.exchange(name, "GET", "/livez", {"KV-Cluster": "any"}, b"").status == 200
        assert not look.called


@pytest.mark.slow
def test_a_replica_that_has_missed_the_whole_mirroring_applies_no_retry():
    with UnevenCluster() as cluster:
        cluster.stop("n3")
        with promoted(cluster):
            cluster._call(lambda: cluster._start_node("n3"))
            answer = json.loads(cluster.exchange("n3", "PUT", "/v1/kv/k", RETRY, b"v").body)
            assert answer.get("code") == "outcome-unknown"


def test_a_leader_without_its_majority_does_not_keep_a_follower_fresh():
    script = Script(nodes=5, replication=5)
    script.start()
    script.lead("n1")
    script.run(1.0)
    for name in ("n1", "n2"):
        script.part(name, "n3", "n4", "n5")
    script.run(0.9)
    assert float(script.get("n2", "k", "stale").headers["KV-Staleness"]) > 0.85


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [False, True])
def test_one_of_five_voters_is_only_as_fresh_as_its_leaders_quorum(is_busy):
    """The follower itself goes on hearing all nodes."""
    script = Script(nodes=5, replication=5)
    script.start()
    script.lead("n1")
    script.put("n1", "k", "v")
    script.run(1.0)
    for _ in range(60):
        if is_busy:
            script.put("n1", "k", "v")
        script.run(0.03)
        assert float(script.get("n2", "k", "stale").headers["KV-Staleness"]) < 0.7
    script.network.cut |= {("n1", each) for each in ("n3", "n4", "n5")}
    script.run(0.9)
    assert float(script.get("n2", "k", "stale").headers["KV-Staleness"]) > 0.85
