"""A site that a switchover has replaced sends its clients away, and still serves its operators."""

import pytest

from kvstore.backup.switchover import SOURCE, TELL_S, Unconfirmed
from kvstore.errors import Unavailable
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.api.status import UNAVAILABLE
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.transport.monitoring import health
from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.stages.copied_standby import copied, etcd
from tests.sim.stages.script import N1, N2, N3
from tests.sim.stages.standby import age_of, cut
from tests.sim.stages.two_sites import TwoSites
from tests.support.api_node import ListStream
from tests.support.etcd_calls import LocalCall
from tests.support.redis_calls import PortClient

GET = {"op": "get", "key": "k"}


def switch(sites):
    sites.switchover().run(30.0, ignores_locks=True)


def redis_client(site):
    process = site.process(N1)
    process.redis_port = process.redis_port or RedisPort(process.api.service.backend, process.redis.service)
    return PortClient(process.redis_port, lambda: site.run(0.2))


def statuses(site, node=N1):
    return site.ask(node, "GET", "/readyz").status, site.get(node, "absent").status


@pytest.fixture(scope="module")
def old():
    sites = TwoSites()
    sites.source.put(N1, "k", "v")
    sites.source.say(N1, "SET k v")
    etcd(sites.source, "Put", key=b"k", value=b"v")
    switch(sites)
    assert sites.warnings == []
    return sites.source


@pytest.mark.slow
def test_the_old_site_refuses_reads_that_are_not_stale(old):
    for target in (
        *("kv/k", "kv/k?consistency=lease", "kv?prefix=", "kv/k?wait=1s", "watch?key=k"),
        *("locks/a", "leases/a", "queues/q", "caches/c/k", "experiments", "redis/0/keys"),
    ):
        assert old.ask(N1, "GET", f"/v1/{target}").status == 503, f"the old site answers {target}"
    assert old.json("PUT", "/v1/caches/c/k", "v")["reason"] == "switched-away"
    assert old.json("POST", "/v1/batch", {"ops": [GET]})["reason"] == "switched-away"
    assert old.json("POST", "/v1/txn", {"then": [GET]})["code"] == "read-only"
    for shard in (0, 1):
        ops = [GET, {"op": "delete", "key": old.cluster.key_in(shard, "other")}]
        assert old.json("POST", "/v1/batch", {"ops": ops})["results"][0]["status"] in (409, 503)


def test_stale_reads_and_administration_stay(old):
    assert old.value(N1, "k", "stale") == "v"
    assert old.ask(N1, "GET", "/v1/kv/k", b"", {"KV-Stale": "1"}).body == b"v"
    for target in ("/livez", "/metrics", "/v1/routes", "/v1/info", "/v1/nodes", "/v1/users"):
        assert old.ask(N1, "GET", target).status == 200, target
    assert old.ask(N1, "POST", "/v1/backup?format=3").status == 200
    assert "use that cluster, and remove this one" in str(old.json("GET", "/v1/overview")["findings"])


@pytest.mark.parametrize("read", ["kv/k?", "kv?", "kv?count_only=1&", "locks/a?"])
def test_the_old_site_does_not_know_the_age_of_its_data(old, read):
    target = f"/v1/{read}consistency=stale"
    assert age_of(old.ask(N1, "GET", target)) == 1e9
    assert old.json("GET", f"{target}&max_staleness=1h")["reason"] == "switched-away"


def test_the_etcd_port_serves_only_serializable_reads(old):
    service = old.process(N1).etcd.service
    assert [health(service, f"/health{query}").status for query in ("", "?serializable=true")] == [503, 200]
    for name, fields in (("Range", {"key": b"k"}), ("Txn", {}), ("Watch", {}), ("LeaseLeases", {})):
        failure = etcd(old, name, **fields).failure
        assert (failure.code, "has replaced" in failure.text) == (UNAVAILABLE, True)
    assert etcd(old, "Range", key=b"k", serializable=True).messages[0].kvs[0].value == b"v"
    assert etcd(old, "Status").failure is None


def test_the_redis_port_hangs_up_after_a_refusal(old):
    for command, code in {
        "GET k": "MASTERDOWN",
        "PING": "MASTERDOWN",
        "SUBSCRIBE c": "MASTERDOWN",
        "SET k 2": "READONLY",
        "SENTINEL MASTERS": "LOADING",
    }.items():
        client = redis_client(old)
        assert (code in str(client.send(command)), client.ending) == (True, "closed"), command
    client = redis_client(old)
    assert client.send("ROLE", "CLIENT SETNAME stale-reads", "STRLEN k")[2] == 1
    assert client.ending is None


@pytest.mark.slow
def test_waits_end_when_the_site_is_told_and_not_before():
    sites = TwoSites()
    source, stream = sites.source, ListStream(b"")
    source.json("POST", "/v1/locks/a", {"ttl": "60s"})
    waits = [
        source.send(N1, "GET", "/v1/kv/k?wait=60s", b"", {"If-None-Match": '"0"'}),
        sites.send(source, N1, "POST", "/v1/locks/a", {"ttl": "5s", "wait": "60s"}),
        sites.send(source, N1, "POST", "/v1/queues/q/take?wait=60s", None),
    ]

    class Sink:
        def open_stream(self, request, response):
            return stream

    source.cluster.open(source.process(N1), "GET", "/v1/watch?key=k", {}, Sink())
    watch = LocalCall(EtcdPort(source.process(N1).etcd.service), "Watch")
    watch.write(METHODS["Watch"].request(create_request={"key": b"k"}))
    subscriber, reader = redis_client(source), redis_client(source)
    subscriber.send("SUBSCRIBE c")
    reader.send("XREAD BLOCK 0 STREAMS s $")

    def ended():
        others = stream.is_ended, watch.is_ended, subscriber.ending, reader.ending
        return [*(each.is_done for each in waits), *map(bool, others)]

    before = {}
    sites.on_request = lambda site, node, step: before.setdefault(step, ended())
    switch(sites)
    sites.sleep(0.5)
    assert (before["retire"], ended()) == ([False] * 7, [True] * 7)
    assert [each.status for each in waits] == [503, 409, 503]


@pytest.mark.slow
def test_a_node_that_was_down_is_named_and_learns_it_later_for_good():
    sites = TwoSites(nodes=3)
    source = sites.source
    source.kill(N3)
    sites.sleep(4.0)
    with pytest.raises(Unconfirmed, match="old data: n3"):
        switch(sites)
    assert statuses(source, N1) == statuses(source, N2) == (503, 503)
    source.start(N3)
    sites.sleep(3.0)
    source.cut_power(N1, N2, N3)
    source.cluster.start(N3)
    source.run(1.0)
    assert b"has replaced" in source.ask(N3, "GET", "/readyz?verbose=1").body


def test_the_old_site_refuses_reads_before_the_new_one_takes_writes():
    sites, found = TwoSites(), []
    sites.on_request = lambda site, node, step: step == "promote" and found.append(statuses(sites.source))
    switch(sites)
    assert found[0] == (503, 503)


@pytest.mark.slow
def test_a_source_that_cannot_be_told_is_named_after_the_promotion_and_can_be_told_later():
    sites, waits_s = TwoSites(), []
    switchover = sites.switchover()
    ask = switchover._source

    def unless_retiring(method, target, body, timeout_s=None):
        if body and body["step"] == "retire":
            waits_s.append(timeout_s)
            sites.sleep(timeout_s)
            raise Unavailable("no answer")
        return ask(method, target, body)

    switchover._source = unless_retiring
    with pytest.raises(Unconfirmed, match="old data: n1"):
        switchover.run(30.0)
    assert sum(waits_s) <= TELL_S
    assert sites.standby.put(N1, "k", "v").status == 201
    assert statuses(sites.source) == (200, 404)
    switch(sites)
    assert statuses(sites.source) == (503, 503)


@pytest.mark.slow
def test_a_reopened_site_serves_again_despite_a_late_retirement():
    sites = TwoSites()
    switch(sites)
    retire = next(body for *_, body in sites.requests if body and body["step"] == "retire")
    sites.is_writable = lambda site: False
    assert sites.switchover().cancel_alone()
    assert sites.source.json("POST", SOURCE, retire)["reason"] == "superseded"
    assert statuses(sites.source) == (200, 404)


def test_the_new_site_refuses_a_retry_from_an_unknown_cluster_while_it_may_have_that_write():
    standby = copied()
    runtime, unknown = standby.process(N1).runtime, {"KV-Cluster": "unknown"}
    standby.promote()
    runtime.wall_s = lambda: cut(1).time_ms / 1000 + 10
    assert standby.put(N1, "k", "v", **unknown).status == 504
    runtime.wall_s = lambda: cut(1).time_ms / 1000 + standby.cluster.config.sessions.lifetime_s + 1
    assert standby.put(N1, "k", "v", **unknown).status == 201
