"""A standby serves only reads that ask for stale data, and is not promoted beside a running source."""

import pytest
from msgspec.structs import replace

from kvstore.backup_format.changes import Records
from kvstore.errors import KvError
from kvstore.ports.etcd.api.status import UNAVAILABLE
from kvstore.ports.etcd.transport.monitoring import health
from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.stages.copied_standby import all_at, copied, etcd, redis_row
from tests.sim.stages.script import N1, N2, N3
from tests.sim.stages.standby import CHECKED, Standby, age_of, content_of, cut, keys
from tests.sim.stages.two_sites import TwoSites
from tests.support.redis_calls import PortClient
from tests.support.shares import few_slow

GET = {"op": "get", "key": "k0"}
STALE = {"KV-Stale": "1"}


@pytest.fixture(scope="module")
def standby():
    found = copied()
    found.asks_for_stale = False
    return found


def test_http_refuses_other_reads_and_names_the_way(standby):
    for target in (
        *("kv/k0", "kv/k0?consistency=lease", "kv?prefix=", "kv/k0?wait=1s", "watch?key=k0"),
        *("locks/a", "leases/a", "queues/q", "caches/c/k", "experiments", "redis/0/keys"),
    ):
        problem = standby.json("GET", f"/v1/{target}")
        assert (problem["reason"], "consistency=stale" in problem["detail"]) == ("standby", True), target
    for ops in ([GET], [GET, {"op": "delete", "key": "k1"}]):
        assert standby.json("POST", "/v1/batch", {"ops": ops})["reason"] == "standby"
    assert standby.json("PUT", "/v1/kv/k0", "2")["code"] == "read-only"


def test_http_serves_stale_reads_health_checks_and_administrators(standby):
    assert standby.value(N1, "k0", "stale") == "1"
    assert standby.ask(N1, "GET", "/v1/kv/k0", b"", STALE).body == b"1"
    batch = b'{"ops": [{"op": "get", "key": "k0"}]}'
    assert content_of(standby.ask(N1, "POST", "/v1/batch", batch, STALE))["results"][0]["value"] == "1"
    for target, headers in (("/v1/watch?key=k0", STALE), ("/v1/watch?key=k0&consistency=stale", {})):
        assert standby.ask(N1, "HEAD", target, b"", headers).status == 200
    for target in ("/readyz", "/metrics", "/v1/routes", "/v1/info", "/v1/cluster", "/v1/users"):
        assert standby.ask(N1, "GET", target).status == 200, target


@pytest.mark.parametrize("read", ["kv/k0?", "kv/absent?", "kv?", "kv?count_only=1&", "locks/a?"])
def test_the_age_of_a_stale_read_counts_from_the_last_cut_at_every_node(read):
    standby = Standby(nodes=4, shards=1)
    standby.claim()
    now_ms = round(standby.process(N1).node.host.runtime.wall_s() * 1000)
    standby.feed(all_at("1"), replace(cut(1), begun_ms=now_ms, time_ms=now_ms))
    standby.run(6.0)
    for name in standby.cluster.processes:
        unbounded, loose, tight = (
            standby.ask(name, "GET", f"/v1/{read}consistency=stale{bound}")
            for bound in ("", "&max_staleness=60s", "&max_staleness=5s")
        )
        assert all(5.5 < age_of(each) < 60 for each in (unbounded, loose))
        assert (tight.status, content_of(tight)["reason"]) == (503, "standby")
        assert "max_staleness" in content_of(tight)["detail"]


def test_the_etcd_port_serves_serializable_reads_and_health_checks(standby):
    get = {"request_range": {"key": b"k"}}
    for name, fields in (("Range", {"key": b"k"}), ("Txn", {"success": [get]}), ("Watch", {})):
        failure = etcd(standby, name, **fields).failure
        assert (failure.code, "serializable" in failure.text) == (UNAVAILABLE, True)
    assert etcd(standby, "Range", key=b"k", serializable=True).failure is None
    assert etcd(standby, "Range", key=b"health").failure is None
    assert health(standby.process(N1).etcd.service, "/health").status == 200


def test_the_redis_port_serves_a_connection_that_is_named_for_it(standby):
    process = standby.process(N1)
    port = process.redis_port or RedisPort(process.api.service.backend, process.redis.service)
    client = PortClient(port, lambda: standby.run(0.2))
    for command in ("GET k", "KEYS *", "SUBSCRIBE c"):
        assert "MASTERDOWN this cluster is a standby" in str(client.send(command)), command
    assert "PONG" in str(client.send("PING"))
    assert "READONLY" in str(client.send("SET k 1"))
    assert client.send("CLIENT SETNAME stale-reads", "STRLEN k")[1] == 0


def test_a_promotion_ends_the_refusals_at_once_at_every_node():
    standby = Standby(nodes=4, shards=1)
    standby.asks_for_stale = False
    standby.claim()
    standby.feed(all_at("1"), cut(1))
    standby.run(0.5)
    assert {standby.get(name, "k0").status for name in standby.cluster.processes} == {503}
    standby.promote()
    reads = [standby.send(name, "GET", "/v1/kv/k0") for name in standby.cluster.processes]
    standby.run(0.5)
    assert [each.status for each in reads] == [200] * 4


@pytest.mark.parametrize("is_promoted", [False, True])
def test_a_started_node_without_data_serves_no_default_read_before_it_knows_its_site(is_promoted):
    standby = Standby(nodes=4, shards=1)
    standby.asks_for_stale = False
    standby.claim()
    standby.feed(all_at("1"), Records([]), cut(1))
    if is_promoted:
        standby.promote()
    standby.run(3.0)
    [name] = (each for each in standby.cluster.processes if 0 not in standby.process(each).node.host.replicas)
    standby.kill(name)
    standby.restart(name)
    early = [standby.send(name, "GET", target) for target in ("/v1/kv/k0", "/v1/watch?key=k0")]
    stale = standby.send(name, "GET", "/v1/kv/k0?consistency=stale")
    standby.run(2.0)
    assert [each.status for each in (*early, stale)] == [503, 503, 200]
    # Clients stay with a node that calls itself a standby, and leave one that is only not ready.
    assert not any("reason" in content_of(each.response) for each in early)
    assert standby.get(name, "k0").status == (200 if is_promoted else 503)


def with_unaware_n3(was_down, rows, seed=1):
    standby = Standby(seed=seed, shards=2)
    standby.asks_for_stale = False
    standby.lead(N1, 0, 1)
    standby.kill(N3) if was_down else standby.part(N3, N1, N2)
    standby.run(3.0)
    standby.claim()
    standby.feed(rows, cut(1))
    if was_down:
        standby.restart(N3)
    return standby


@pytest.mark.parametrize("seed", few_slow(range(6), 1))
@pytest.mark.parametrize("was_down", [True, False])
def test_a_node_that_was_away_when_its_cluster_became_a_standby_serves_no_default_read(was_down, seed):
    standby, reads = with_unaware_n3(was_down, all_at("1"), seed), []
    for step in range(300):
        if step == 20 + 7 * seed:
            standby.mend()
        reads += [standby.send(N3, "GET", f"/v1/{each}") for each in ("kv/k0", "kv?prefix=", "locks/a")]
        standby.run(0.005)
    standby.run(6.0)
    assert {each.status for each in reads} == {503}


@pytest.mark.parametrize("was_down", [True, False])
def test_such_a_node_serves_no_redis_read_either(was_down):
    standby = with_unaware_n3(was_down, keys(redis_row(b"r", b"old")))
    process = standby.process(N3)
    port = process.redis_port or RedisPort(process.api.service.backend, process.redis.service)
    listed = standby.send(N3, "GET", "/v1/redis/0/keys")
    client = PortClient(port, lambda: (standby.run(0.1), standby.mend(), standby.run(2.0)))
    assert "MASTERDOWN" in str(client.send("GET r"))
    assert listed.status == 503


@pytest.mark.parametrize("name", few_slow([N1, N2, N3], 1))
def test_any_node_finishes_a_promotion_whose_node_has_crashed(name):
    standby = Standby(shards=16)
    standby.claim()
    standby.feed(all_at("1"), cut(1))
    standby.run(2.0)

    def following_count():
        return sum(standby.replica(standby.leader(each), each).machine.is_standby for each in range(16))

    standby.send(N1, "POST", f"/v1/cluster/promote?after={CHECKED}")
    standby.run_until(lambda: following_count() < 16, 5.0, "a shard is promoted")
    standby.kill(N1)
    standby.restart(N1)
    standby.run(10.0)
    assert following_count()
    assert content_of(standby.ask(name, "POST", "/v1/cluster/promote"))["done"]
    assert not following_count()


def test_the_route_promotes_only_once_the_sources_changes_have_stopped():
    sites = TwoSites()
    ask, answers = sites._site(sites.standby), [{"after": ""}]

    def promote():
        while not answers[-1].get("done"):
            answers.append(ask("POST", f"/v1/cluster/promote?after={answers[-1]['after']}", None))

    with pytest.raises(KvError, match="changes still arrive"):
        promote()
    assert not sites.is_writable(sites.standby)
    sites.mirror.kill()
    sites.is_writable = lambda site: False  # A source behind a dead mirror cannot be noticed.
    promote()
    began_s = sites.standby.world.now
    assert sites.standby.json("POST", "/v1/cluster/promote")["done"]
    assert sites.standby.world.now - began_s < 1, "a promoted cluster has made the check"
