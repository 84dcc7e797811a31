"""The calls for a lease go to the leader of its home shard, if the client knows that node."""

import pytest

from kvstore.client import AsyncClient, Client
from kvstore.errors import OutcomeUnknown
from kvstore.reserved import LEASE_HOMES
from tests.support.either_client import client_of
from tests.support.live_cluster import Answer, LiveCluster, problem
from tests.support.processes import until


@pytest.fixture
def cluster():
    with LiveCluster(3) as made:
        yield made


@pytest.fixture(params=[Client, AsyncClient], ids=["blocking", "asyncio"])
def kv(request, cluster, monkeypatch):
    monkeypatch.setattr("kvstore.client.transport.plan.ATTEMPT_S_MIN", 600)
    with client_of(request.param, *cluster.endpoints, timeout=600) as client:
        client.get("routes")
        yield client


def home_of(cluster, lease):
    return cluster.map.shard_of(LEASE_HOMES + lease.encode())


def use(kv, cluster, lease):
    """Return the nodes that were asked."""
    cluster.seen.clear()
    with kv.grant(600, id=lease) as held:
        held.keep_alive()
    return [seen.node for seen in cluster.requests(path="/v1/leases")]


def test_a_grant_with_an_id_a_renewal_and_a_revoke_are_not_forwarded(kv, cluster):
    for lease in "abcdefgh":
        assert use(kv, cluster, lease) == [cluster.leaders[home_of(cluster, lease)]] * 3


def test_a_former_leader_forwards_them(kv, cluster):
    home = home_of(cluster, "a")
    former = cluster.leaders[home]
    cluster.transfer(home, successor := next(name for name in cluster.names if name != former))
    until(lambda: cluster.leaders[home] == successor)
    assert use(kv, cluster, "a") == [former] * 3


def test_a_leader_that_is_cut_off_is_no_longer_preferred(kv, cluster):
    leader = cluster.leaders[home_of(cluster, "a")]
    kv.grant(600, id="a")
    cluster.before = lambda seen: problem(503, "no-leader") if seen.node == leader else None
    cluster.seen.clear()
    for _ in range(6):
        kv.keep_alive("a")
    assert [seen.node for seen in cluster.requests(path="/v1/leases")].count(leader) < 6


def test_a_revoke_asks_again_until_the_keys_are_deleted(kv, cluster):
    pending = Answer(202, {"lease": "big", "revoked": True, "pending_shards": [1]})
    answers = [pending, pending]
    kv.grant(30, "big")
    cluster.before = lambda seen: answers.pop() if seen.method == "DELETE" and answers else None
    assert kv.revoke("big")
    assert len(cluster.requests("DELETE", "/v1/leases/big")) == 3
    cluster.before = lambda seen: pending if seen.method == "DELETE" else None
    with pytest.raises(OutcomeUnknown):
        kv.revoke("big", timeout=1)
