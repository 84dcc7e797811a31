"""Small writes at a leader that can apply only 100 of them a second."""

import json
from collections import Counter
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.node.replication.overload import adds_data, only_deletes
from kvstore.ports.http import batch
from kvstore.store import commands
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdLargeShrink
from kvstore.store.ops import OPS, Runs
from kvstore.store.queues.ops import COMPLETE
from kvstore.store.txn.ops import PREPARE, Txn
from tests.sim.stages.script import N1, N2, SHARD, Script
from tests.sim.stages.secured import JSON
from tests.sim.world import slow_apply
from tests.sim.world.redis_link import Link

VALUE = bytes(1000)
CAPACITY = 100
SECOND = {"KV-Timeout": "1s"}
LARGE_PUT = {"op": "put", "key": "a", "value": "v" * 3 * len(VALUE)}
LARGE_DELETE = {"op": "delete", "key": "k" * len(VALUE)}


def started(**limits):
    script = Script(edit=lambda config: replace(config, limits=replace(config.limits, **limits)))
    script.start()
    script.run(2.0)
    script.lead(N1)
    slow_apply.slow_down(script.process(N1), CAPACITY * (len(VALUE) + 20))
    return script


def offer(script, load, seconds, headers=SECOND, via=N1):
    puts = []
    for number in range(int(load * CAPACITY * seconds)):
        puts.append(script.send(via, "PUT", f"/v1/kv/{number % 50}", VALUE, headers))
        script.run(1 / (load * CAPACITY))
    return puts


def outcomes(puts):
    return Counter(200 if each.status == 201 else each.status for each in puts)


def check_five_times_the_load(via):
    script = started()
    offer(script, 5, 2.0, via=via)
    puts = offer(script, 5, 2.0, via=via)
    script.run(1.0)
    assert outcomes(puts)[200] >= 0.8 * 2 * CAPACITY, f"too few finish in time: {outcomes(puts)}"
    assert outcomes(puts).keys() == {200, 429}
    script.run(1.0)
    assert script.put(N1, "later", "v", KV_Timeout="20ms").status == 201
    script.run(0.2)
    assert not script.process(N1).node.host.overload.lines
    script.check()


def test_at_five_times_the_load_most_of_the_capacity_is_used_and_no_backlog_is_left():
    check_five_times_the_load(N1)


@pytest.mark.slow
def test_also_if_the_writes_are_forwarded():
    check_five_times_the_load(N2)


@pytest.mark.slow
def test_refused_writes_are_absent():
    script = started()
    puts = offer(script, 5, 2.0)
    script.run(3.0)
    assert outcomes(puts)[429]
    assert script.replica(N1).machine.revision == len(puts) - outcomes(puts)[429]


def check_a_burst_is_served(script):
    puts = offer(script, 5, 1.1, {"KV-Timeout": "5s"})
    script.run(5.0)
    revisions = [json.loads(each.response.body).get("revision") for each in puts]
    assert revisions == [*range(1, len(puts) + 1)], "writes were refused or reordered"


@pytest.mark.slow
def test_a_burst_that_just_fits_into_its_deadline_is_served_whole_and_in_order():
    check_a_burst_is_served(started())


@pytest.mark.slow
def test_also_beyond_the_bound_of_the_line():
    check_a_burst_is_served(started(shard_queue_ops_max=100))


@pytest.mark.parametrize("line_ops_max", [2048, 50])
def test_one_impatient_caller_gets_no_other_refused(line_ops_max):
    script = started(shard_queue_ops_max=2 * line_ops_max)
    puts = offer(script, 5, 0.5, {"KV-Timeout": "5s"})
    impatient = script.send(N1, "PUT", "/v1/kv/impatient", VALUE, {"KV-Timeout": "5ms"})
    puts += offer(script, 5, 0.5, {"KV-Timeout": "5s"})
    script.run(5.0)
    assert impatient.status == 429
    assert outcomes(puts).keys() == {200}


@pytest.mark.slow
@pytest.mark.parametrize("stall", ["tablet", "disks", "process"])
def test_one_stall_refuses_nothing(stall):
    script = started()
    slow_apply.recover(script.process(N1))
    puts = offer(script, 1, 0.5)
    if stall == "disks":
        for machine in script.cluster.machines.values():
            machine.disk.hung_until = script.world.now + 1.5
    elif stall == "process":
        script.process(N1).runtime.paused_until = script.world.now + 0.9
    with patch.object(script.replica(N1).machine.engine, "is_stalled", lambda: stall == "tablet"):
        puts += offer(script, 1, 3.0, {"KV-Timeout": "500ms"})
    puts += offer(script, 1, 1.0)
    script.run(1.0)
    assert 429 not in outcomes(puts)
    assert 504 in outcomes(puts) or stall == "process"


def test_nor_does_a_pause_of_a_leader_that_has_a_line():
    script = started()
    puts = offer(script, 5, 0.2) + offer(script, 0.5, 0.1)
    assert script.process(N1).node.host.overload.lines[SHARD].waiting
    script.process(N1).runtime.paused_until = script.world.now + 0.9
    puts += offer(script, 0.5, 2.0)
    script.run(1.0)
    assert outcomes(puts).keys() == {200, 504}
    assert script.replica(N1).machine.revision < len(puts), "writes entered the log after their deadline"


@pytest.mark.slow
def test_nor_does_one_long_entry():
    script = started()
    script.send(N1, "PUT", "/v1/kv/long", 2 * CAPACITY * VALUE)
    puts = offer(script, 0.1, 4.0, {"KV-Timeout": "500ms"})
    assert outcomes(puts).keys() == {200, 504}


@pytest.mark.slow
def test_a_leader_that_needs_a_second_for_an_entry_is_protected_too():
    script = started()
    for _ in range(8):
        puts = [script.send(N1, "PUT", f"/v1/kv/{each}", VALUE, SECOND) for each in range(2 * CAPACITY)]
        script.run(1.0)
    assert outcomes(puts)[429]
    assert script.replica(N1).lag.delay_s < 1


@pytest.mark.slow
def test_small_writes_renewals_deletes_and_redis_pass_an_overload():
    script, replies = started(), []
    link = Link(script.process(N2), script.world.rng, replies.append)
    script.ask(N1, "POST", "/v1/leases", b'{"id": "l", "ttl": 60}', JSON)
    offer(script, 5, 3.0)
    link.send(["SET", "r", "v" * 5000])
    others = [
        script.send(N2, "PUT", "/v1/kv/small", b"v", SECOND),
        script.send(N2, "PUT", "/v1/leases/l/keepalive", b"", SECOND),
        script.send(N2, "DELETE", "/v1/kv/1", b"", SECOND),
    ]
    assert outcomes(offer(script, 5, 1.5))[429]
    assert (outcomes(others), replies) == ({200: 3}, ["OK"])


def hurry(script):
    """One caller keeps missing its short deadline."""
    script.send(N1, "PUT", "/v1/kv/impatient", b"v", {"KV-Timeout": "5ms"})
    script.world.after(0.07, lambda: hurry(script))


def delete_batch(script, then=lambda _: None):
    """Takes a fiftieth of a second to apply."""
    body = json.dumps({"ops": [{"op": "delete", "key": f"{each:0>100}"} for each in range(20)]})
    script.cluster.request(N1, "POST", "/v1/batch", {}, body.encode(), then)


@pytest.mark.slow
@pytest.mark.parametrize("has_impatient_caller", [False, True])
def test_callers_that_keep_up_a_backlog_of_deletes_do_not_starve_the_line(has_impatient_caller):
    def go_on(_=None):
        delete_batch(script, go_on)

    script = started()
    for _ in range(50):
        go_on()
        script.run(0.002)
    if has_impatient_caller:
        hurry(script)
    puts = offer(script, 0.4, 10.0, {"KV-Timeout": "3s"})
    script.run(3.0)
    assert outcomes(puts) == {200: len(puts)}


@pytest.mark.slow
def test_smaller_writes_overtake_no_patient_ones_for_an_impatient_callers_sake():
    def go_on(_=None):
        script.cluster.request(N1, "PUT", "/v1/kv/small", {}, bytes(300), go_on)

    script = started()
    for _ in range(200):
        go_on()
        script.run(0.001)
    hurry(script)
    puts = offer(script, 0.2, 6.0, {"KV-Timeout": "3s"})
    script.run(3.0)
    assert outcomes(puts) == {200: len(puts)}


@pytest.mark.slow
@pytest.mark.parametrize("load", [0.2, 3])
def test_nor_do_deletes_of_ranges_which_are_never_refused(load):
    def go_on(response=None):
        statuses.add(response.status if response else 200)
        script.cluster.request(N1, "DELETE", "/v1/kv?prefix=old/&confirm=*", {}, b"", go_on)

    def size_of(payload):
        return len(payload) + 5 * len(VALUE) * payload.count(b"old/")

    script, statuses = started(), set()
    slow_apply.slow_down(script.process(N1), CAPACITY * len(VALUE), size_of=size_of)
    for _ in range(12):
        go_on()
        script.run(0.02)
    puts = offer(script, load, 6.0, {"KV-Timeout": "2s"})
    script.run(2.0)
    assert statuses == {200}
    assert outcomes(puts)[429] if load > 1 else outcomes(puts) == {200: len(puts)}


@pytest.mark.slow
def test_an_overload_is_noticed_beside_many_deletes():
    script, puts = started(), []
    for _ in range(120):
        delete_batch(script)
        puts += offer(script, 3, 0.06)
    script.run(1.0)
    last = outcomes(puts[-2 * 3 * CAPACITY :])
    assert last.keys() == {200, 429}
    assert last[200] > CAPACITY


@pytest.mark.slow
def test_a_batch_of_writes_is_refused_as_a_whole_and_one_with_gets_in_part():
    script = started()
    offer(script, 5, 2.0)
    put, delete = {"op": "put", "key": "a", "value": "v" * 2000}, {"op": "delete", "key": "b"}
    whole, mixed, deletes = (
        script.send(N1, "POST", "/v1/batch", json.dumps({"ops": ops}).encode(), {"KV-Timeout": "200ms"})
        for ops in ([put, delete], [put, {"op": "get", "key": "b"}], [delete])
    )
    script.run(1.0)
    assert (whole.status, mixed.status, deletes.status) == (429, 200, 200)
    assert json.loads(mixed.response.body)["results"][0]["status"] == 429


@pytest.mark.parametrize("others", [[], [{"op": "delete", "key": "b"}, {"op": "incr", "key": "c"}]])
@pytest.mark.parametrize("do_leave", [False, True])
def test_late_batches_are_served_unless_their_callers_leave(do_leave, others):
    script = started()
    offer(script, 5, 0.1)
    body = json.dumps({"ops": [LARGE_PUT, *others]}).encode()
    batches = [script.send(N1, "POST", "/v1/batch", body, SECOND) for _ in range(40)]
    script.run(1.0)
    late = [each for each in batches if not each.is_done]
    for each in late if do_leave else ():
        script.cluster.hang_up(N1, each.request)
    script.run(1.0)
    assert len(late) > 10
    assert bool(outcomes(late)[429]) == do_leave
    assert do_leave or all(json.loads(each.response.body)["results"][0]["status"] == 200 for each in late)


def test_a_burst_of_batches_may_take_many_timeouts_and_small_writes_go_on_meanwhile():
    script, puts = started(), []
    offer(script, 5, 0.1)
    large, small = (json.dumps({"ops": [op]}).encode() for op in (LARGE_PUT, {**LARGE_PUT, "value": "v"}))
    batches = [script.send(N1, "POST", "/v1/batch", large, SECOND) for _ in range(150)]
    for _ in range(10):
        batches.append(script.send(N1, "POST", "/v1/batch", small, SECOND))
        puts += offer(script, 0.04, 0.5)
        assert all(each.is_done for each in batches[150:-1])
    script.run(1.0)
    assert outcomes(puts + batches).keys() == {200}
    assert {json.loads(each.response.body)["results"][0]["status"] for each in batches} == {200, 201}


@pytest.mark.slow
@pytest.mark.parametrize("ops", [None, [LARGE_PUT]], ids=["puts", "smaller batches"])
def test_a_crowd_that_is_just_in_time_does_not_pass_a_batch(ops):
    def go_on(response=None):
        statuses.add(response.status if response else 200)
        script.cluster.request(N1, *request, {"KV-Timeout": "2s"}, body, go_on)

    script, statuses = started(), set()
    request = ("POST", "/v1/batch") if ops else ("PUT", "/v1/kv/a")
    body = json.dumps({"ops": ops}).encode() if ops else 3 * VALUE
    for _ in range(48):
        go_on()
        script.run(0.01)
    for _ in range(5):
        larger = json.dumps({"ops": 2 * [LARGE_PUT]}).encode()
        batches = [script.send(N1, "POST", "/v1/batch", larger, {"KV-Timeout": "2s"}) for _ in range(3)]
        script.run(2.0)
        assert outcomes(batches) == {200: 3}
    assert statuses <= {200, 201}


@pytest.mark.slow
def test_transactions_that_pass_the_line_starve_no_put_of_their_key():
    def go_on(method, target, body, response=None):
        statuses.add(response.status if response else 200)
        again = partial(go_on, method, target, body)
        script.world.after(0.002, script.cluster.request, N1, method, target, JSON, body, again)

    script, statuses = Script(shards=2), set()
    script.start()
    script.run(2.0)
    script.lead(N1, 0, 1)
    slow_apply.slow_down(script.process(N1), CAPACITY * len(VALUE), shard=0)
    keys = [script.cluster.key_in(shard, "hot") for shard in (0, 1)]
    txn = json.dumps({"then": [{"op": "put", "key": key, "value": "1"} for key in keys]}).encode()
    for _ in range(70):
        go_on("PUT", f"/v1/kv/{script.cluster.key_in(0, 'bulk')}", VALUE)
        script.run(0.003)
    for _ in range(2):
        go_on("POST", "/v1/txn", txn)
        script.run(0.05)
    script.run(0.4)
    go_on("PUT", f"/v1/kv/{keys[0]}", b"v")
    script.run(20.0)
    assert statuses == {200, 201}


@pytest.mark.slow
def test_a_lasting_crowd_of_batches_is_refused_after_two_timeouts():
    def go_on(response=None):
        statuses.add(response.status if response else 200)
        script.world.after(0.1, lambda: script.cluster.request(N1, "POST", "/v1/batch", SECOND, body, go_on))

    script, statuses, body = started(), set(), json.dumps({"ops": [LARGE_PUT]}).encode()
    offer(script, 5, 0.1)
    for _ in range(90):
        go_on()
    script.run(2.0)
    assert statuses == {200}
    script.run(0.6)
    assert statuses == {200, 429}


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_large_value_keeps_its_place_and_is_refused_under_overload(is_batch):
    def send_large():
        value = "v" * 17 * len(VALUE)
        if not is_batch:
            return script.send(N1, "PUT", "/v1/kv/large", value.encode(), SECOND)
        body = json.dumps({"ops": [{"op": "put", "key": "large", "value": value}]}).encode()
        return script.send(N1, "POST", "/v1/batch", body, SECOND)

    script = started()
    puts = offer(script, 5, 0.2)
    large = send_large()
    script.run_until(lambda: large.is_done, 1.0, "the large put is answered")
    assert b'"revision"' in large.response.body
    assert puts[-1].is_done
    offer(script, 5, 2.0)
    large = send_large()
    offer(script, 5, 0.5)
    assert b"than it can apply in time" in large.response.body


def test_the_error_of_a_forwarded_batch_is_formatted_once():
    script = started()
    offer(script, 5, 2.0)
    with patch.object(batch, "outcome_fields", wraps=batch.outcome_fields) as formatting:
        [refused] = send_batches(script, 1, 3 * [LARGE_PUT], {"KV-Timeout": "200ms"})
        script.run(0.5)
    assert [each["status"] for each in json.loads(refused.response.body)["results"]] == 3 * [429]
    assert formatting.call_count == 1


def test_a_follower_that_lags_applies_two_slices_in_a_pass():
    script = started()
    host, follower = script.process(N2).node.host, script.replica(N2)
    follower.limits = follower.limits._replace(apply_bytes_max=1)
    with patch.object(follower.machine.engine, "is_stalled", lambda: True):
        offer(script, 0.5, 1.5)
    pass_count, applied = host.pass_count, follower.machine.applied
    script.run(0.03)
    assert follower.machine.applied - applied > 1.5 * (host.pass_count - pass_count)


@contextmanager
def slow_building(script):
    """N2 needs 10 ms to build a batch, and its event loop does nothing else meanwhile."""
    runtime, run = script.process(N2).runtime, batch._run

    def run_slowly(*arguments):
        runtime.paused_until = runtime.busy_until = max(script.world.now, runtime.busy_until) + 0.01
        run(*arguments)

    with patch.object(batch, "_run", run_slowly):
        yield


def send_batches(script, count, ops, headers=SECOND):
    body = json.dumps({"ops": ops}).encode()
    return [script.send(N2, "POST", "/v1/batch", body, headers) for _ in range(count)]


@pytest.mark.parametrize("ops", [[LARGE_PUT], [LARGE_PUT, {"op": "get", "key": "b"}]], ids=["puts", "mixed"])
def test_a_follower_refuses_a_crowd_of_batches_unbuilt_and_serves_others_meanwhile(ops):
    script = started()
    with slow_building(script):
        crowd = send_batches(script, 400, ops)
        deletes = send_batches(script, 1, 3 * [LARGE_DELETE])
        script.run(0.1)
        others = [script.send(N2, "PUT", "/v1/kv/small", b"v")]
        others += send_batches(script, 1, [{"op": "put", "key": "b", "value": "v"}], {})
        script.run(3.0)
    assert outcomes(others + deletes) == {200: 3}
    assert outcomes(crowd).keys() == {200, 429}
    assert outcomes(crowd)[429] > len(crowd) / 3


@pytest.mark.slow
@pytest.mark.parametrize(("count", "connections_max", "timeout"), [(4300, 5000, "400ms"), (60, 10, "5s")])
def test_neither_the_wait_for_building_nor_its_bound_causes_an_error(count, connections_max, timeout):
    script = started(connections_max=connections_max)
    ops = [{"op": "put", "key": "a", "value": "v"}]
    with slow_building(script):
        crowd = send_batches(script, count, ops, {"KV-Timeout": timeout})
        script.run(2.0 + count / 100)
    assert {json.loads(each.response.body)["results"][0]["status"] for each in crowd} == {200, 201}


@pytest.mark.slow
def test_a_key_does_not_expire_while_the_put_that_renews_it_waits():
    script = started()
    script.ask(N1, "PUT", "/v1/kv/a?ttl=1s", b"1")
    offer(script, 5, 0.8, {"KV-Timeout": "5s"})
    assert script.ask(N1, "PUT", "/v1/kv/a?ttl=10s", b"2").status == 200


@pytest.mark.slow
def test_waiting_writes_follow_the_leadership():
    script = started()
    puts = offer(script, 5, 0.8, {"KV-Timeout": "5s"})
    assert script.process(N1).node.host.overload.lines[SHARD].waiting
    script.lead(N2)
    script.run(2.0)
    assert outcomes(puts) == {200: len(puts)}
    assert script.replica(N2).machine.revision == len(puts)


def packed(ops):
    return commands.decode(commands.encode(None, ops))[1]


def test_only_the_writes_of_clients_that_add_data_wait():
    put = commands.put(b"k", b"v")
    assert adds_data(packed([Txn([], [put], [])]))
    assert not adds_data(packed([Txn([], [put, [COMPLETE]], [])]))
    assert not adds_data(packed([Txn([], [commands.delete(b"k")], [])]))
    passing = [code for code, op in OPS.items() if Runs.ON_FULL_DISK in op.shape.SPEC.runs]
    assert not adds_data(packed([[code] for code in (PREPARE, *passing)]))


def test_only_deletes_keep_their_place():
    delete, root = commands.delete(b"k"), tree.Txn([], [tree.Delete(b"k", b"l")], [])
    assert only_deletes(packed([delete, Txn([], [delete], []), EtcdLargeShrink(root)]))
    assert not only_deletes(packed([Txn([], [delete, [COMPLETE]], [])]))
