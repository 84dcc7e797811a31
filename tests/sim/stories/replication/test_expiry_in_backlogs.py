"""Expiry at a leader that never has applied everything."""

import json

import pytest

from kvstore.reserved import LEASE_HOMES
from kvstore.wire import peer
from tests.sim.clients.access_clients import bearer
from tests.sim.stages import secured
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world import slow_apply
from tests.sim.world.redis_link import Link

BYTES_PER_S = 10_000
TTL_S = 3


def started():
    script = Script()
    script.start()
    script.run(2.0)
    script.lead(N1)
    return script


def load(script, delay_s, *slow):
    """Keeps the apply delay of N1, and of the other slow nodes, at about `delay_s`."""

    def put(_=None):
        script.cluster.request(N1, "PUT", "/v1/kv/bulk", {"KV-Timeout": "30s"}, bytes(1000), put)

    for name in (N1, *slow):
        slow_apply.slow_down(script.process(name), BYTES_PER_S)
    for _ in range(int(delay_s * BYTES_PER_S / 1000)):
        put()
        script.run(0.005)


def grant(script, name):
    body = json.dumps({"id": name, "ttl": TTL_S}).encode()
    assert script.ask(N1, "POST", "/v1/leases", body, secured.JSON).status == 201
    return script.world.now + TTL_S


def exists(script, name):
    return script.ask(N1, "GET", f"/v1/leases/{name}").status == 200


def test_a_key_expires_during_a_bulk_load():
    script = started()
    script.ask(N1, "PUT", "/v1/kv/a?ttl=1s", b"1")
    load(script, 0.8)
    script.run(3.0)
    assert script.value(N1, "a") is None
    script.check()


def check_a_renewal_in_time_wins(script, via, *slow):
    due_at = grant(script, "kept")
    grant(script, "left")
    load(script, 0.8, *slow)
    script.run(due_at - 0.05 - script.world.now)
    renewal = script.ask(via, "PUT", "/v1/leases/kept/keepalive")
    assert renewal.status == 200, "expiry has overtaken a renewal"
    script.run(1.0)
    assert exists(script, "kept")
    assert not exists(script, "left")


def test_a_renewal_wins_that_waits_at_the_leader():
    check_a_renewal_in_time_wins(started(), N1)


def test_so_does_one_that_waits_at_a_follower():
    check_a_renewal_in_time_wins(started(), N2, N2)
    with slow_apply.without_write_queues:  # Their waiting puts hold expiry back too.
        check_a_renewal_in_time_wins(started(), N2, N2)


@pytest.mark.slow
def test_so_does_one_whose_read_is_forwarded():
    script = started()
    slow_apply.slow_down(script.process(N2), 100)
    script.put(N1, "lag", "x" * 5000)
    check_a_renewal_in_time_wins(script, N2)


@pytest.mark.slow
def test_so_does_one_that_must_be_authorized_first():
    script = secured.secured()
    script.run(2.0)
    script.lead(N1)
    script.cluster.headers = bearer(secured.ANN)
    due_at = grant(script, "kept")
    script.cluster.headers = bearer(secured.ROOT)
    load(script, 0.8, N2)
    script.run(due_at - 0.05 - script.world.now)
    assert script.ask(N2, "PUT", "/v1/leases/kept/keepalive", b"", bearer(secured.ANN)).status == 200


@pytest.mark.slow
def test_a_renewal_counts_although_the_backlog_outlasts_its_timeout():
    script = started()
    due_at = grant(script, "kept")
    script.run(TTL_S - 0.5)
    slow_apply.slow_down(script.process(N1), BYTES_PER_S)
    script.send(N1, "PUT", "/v1/kv/large", bytes(2 * BYTES_PER_S))
    script.run(0.1)
    assert script.ask(N1, "PUT", "/v1/leases/kept/keepalive", b"", {"KV-Timeout": "1s"}).status == 504
    script.run(due_at + 2.5 - script.world.now)
    assert exists(script, "kept")


@slow_apply.without_write_queues
def test_an_early_renewal_is_answered_by_a_read_that_takes_most_of_its_timeout():
    script = started()
    assert script.ask(N1, "POST", "/v1/leases", b'{"id": "kept", "ttl": 600}', secured.JSON).status == 201
    slow_apply.slow_down(script.process(N1), BYTES_PER_S)

    def delete(_=None):
        script.cluster.request(N1, "DELETE", "/v1/kv/" + "k" * 1000, {}, b"", delete)

    for _ in range(7):
        delete()
        script.run(0.005)
    script.run(1.0)
    assert script.replica(N1).lag.delay_s > 0.5
    assert script.ask(N1, "PUT", "/v1/leases/kept/keepalive", b"", {"KV-Timeout": "1s"}).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["dies", "hangs"])
def test_a_node_that_is_lost_during_a_renewal_holds_expiry_up_only_briefly(fate):
    script = started()
    grant(script, "kept")
    script.ask(N1, "PUT", "/v1/kv/a?ttl=1500ms", b"1")
    script.run(1.2)
    script.network.sift = lambda _source, _target, each: None if type(each) is peer.ForwardWrite else each
    script.send(N3, "PUT", "/v1/leases/kept/keepalive")
    script.run(0.5)
    assert script.value(N1, "a") == "1"
    if fate == "dies":
        script.kill(N3)
    else:
        script.process(N3).runtime.paused_until = script.world.now + 60
    script.run(0.3 if fate == "dies" else 2.0)
    assert script.value(N1, "a") is None


def test_a_redis_command_that_has_run_in_time_wins_although_its_entry_waits():
    script, replies = started(), []
    link = Link(script.process(N2), script.world.rng, replies.append)
    link.send(["SET", "kept", "1", "EX", TTL_S], ["SET", "left", "1", "EX", TTL_S])
    due_at = script.world.now + TTL_S
    load(script, 0.8)
    script.run(due_at - 0.05 - script.world.now)
    link.send(["PEXPIRE", "kept", 60_000])
    script.run(2.0)
    link.send(["MGET", "kept", "left"])
    script.run(2.0)
    assert replies == ["OK", "OK", 1, ["1", None]]


def two_secured_leases(ttl_s):
    """Also returns the name of Ann's lease in each shard."""
    script = secured.secured(shards=2)
    secured.put(script, N1, "/v1/roles/reader", {"grants": ["read ann/", "write ann/"]})
    script.run(2.0)
    script.lead(N1, 0, 1)
    homes = {script.cluster.shard_map.shard_of(LEASE_HOMES + each.encode()): each for each in "abcdefgh"}
    for name in homes.values():
        body = json.dumps({"id": name, "ttl": ttl_s}).encode()
        assert script.ask(N1, "POST", "/v1/leases", body, bearer(secured.ANN)).status == 201
    return script, homes


@pytest.mark.slow
def test_a_renewal_wins_that_waits_for_another_shard_while_its_own_has_a_backlog():
    def put(_=None):
        cluster.request(N1, "PUT", f"/v1/kv/{cluster.key_in(0, 'ann/')}", ann, bytes(1000), put)

    script, homes = two_secured_leases(TTL_S)
    cluster, ann, due_at = script.cluster, bearer(secured.ANN), script.world.now + TTL_S
    target = f"/v1/kv/{cluster.key_in(1, 'ann/')}?lease={homes[0]}"
    assert script.ask(N1, "PUT", target, b"1", ann).status == 201
    slow_apply.slow_down(script.process(N1), 2 * BYTES_PER_S, shard=0)
    for _ in range(6):
        put()
        script.run(0.01)
    script.run(due_at - 0.5 - script.world.now)
    back_at = script.world.now + 2.5
    script.network.sift = lambda _source, _target, each: (
        None if getattr(each, "shard", 0) == 1 and script.world.now < back_at else each
    )
    assert script.ask(N2, "PUT", f"/v1/leases/{homes[0]}/keepalive", b"", ann).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["another lease", "its key"])
def test_a_renewal_that_waits_for_another_shard_holds_expiry_up_only_briefly(lost):
    script, homes = two_secured_leases(60)
    cluster, ann = script.cluster, bearer(secured.ANN)
    if lost == "its key":
        del homes[1]
        target = f"/v1/kv/{cluster.key_in(1, 'ann/')}?lease={homes[0]}"
        assert script.ask(N1, "PUT", target, b"1", ann).status == 201
    script.network.sift = lambda _source, _target, each: None if getattr(each, "shard", 0) == 1 else each
    body = json.dumps({"leases": list(homes.values())}).encode()
    renewal = script.send(N2, "POST", "/v1/leases/keepalive", body, {**ann, "KV-Timeout": "20s"})
    key = cluster.key_in(0, "ann/")
    assert script.ask(N1, "PUT", f"/v1/kv/{key}?ttl=1s", b"1", ann).status == 201
    script.run(1.5)
    assert not renewal.is_done
    assert script.ask(N1, "GET", f"/v1/kv/{key}", b"", ann).status == 404
    script.run_until(lambda: renewal.is_done, 20.0, "the renewal is answered")
    if lost == "its key":
        assert renewal.status in (503, 504)
    else:
        results = json.loads(renewal.response.body)["results"]
        assert {each["lease"] for each in results if each["status"] == 200} == {homes[0]}


@pytest.mark.slow
@pytest.mark.parametrize(("slow", "delay_s"), [(N1, 2.0), (N2, 0.7)])
@slow_apply.without_write_queues
def test_a_renewal_wins_that_takes_long_because_of_a_backlog_at_either_end(slow, delay_s):
    script = secured.secured()
    script.run(2.0)
    script.lead(N1)
    script.cluster.headers = bearer(secured.ANN)
    due_at = grant(script, "kept")
    script.cluster.headers = bearer(secured.ROOT)
    script.run(due_at - 0.3 - script.world.now)
    slow_apply.slow_down(script.process(slow), BYTES_PER_S)
    for number in range(80):
        script.world.after(max(0, number / 10 - delay_s), script.send, N1, "DELETE", "/v1/kv/" + "k" * 980)
    script.run(0.25)
    headers = {**bearer(secured.ANN), "KV-Timeout": "20s"}
    assert script.ask(slow, "PUT", "/v1/leases/kept/keepalive", b"", headers).status == 200
