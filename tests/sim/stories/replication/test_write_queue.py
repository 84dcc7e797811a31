"""Small writes at a leader that can apply only 100 of them a second."""

import json
import math
from collections import Counter
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.node.flow import rules
from kvstore.node.replication.calls import WriteCall
from kvstore.ports.http import batch
from kvstore.service.keys import batch as batches
from kvstore.store import commands
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdLargeShrink
from kvstore.store.kv.ops import Touch
from kvstore.store.txn.ops import Decide, Txn
from kvstore.types import META_SHARD
from tests.sim.stages.bank import OPENING, Bank
from tests.sim.stages.script import N1, N2, N3, SHARD, Script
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
    assert not script.process(N1).node.host.write_queues.of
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
def test_a_leader_that_needs_a_second_for_an_entry_is_protected_too():
    script = started()
    for _ in range(8):
        puts = [script.send(N1, "PUT", f"/v1/kv/{each}", VALUE, SECOND) for each in range(2 * CAPACITY)]
        script.run(1.0)
    assert outcomes(puts)[429]
    assert script.replica(N1).lag.delay_s < 1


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
def test_callers_that_keep_up_a_backlog_of_deletes_do_not_starve_puts(has_impatient_caller):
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
def test_transactions_in_the_queue_starve_no_put_of_their_key():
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
    assert script.process(N1).node.host.write_queues.of[script.replica(N1)].waiting
    script.lead(N2)
    script.run(2.0)
    assert outcomes(puts) == {200: len(puts)}
    assert script.replica(N2).machine.revision == len(puts)


@pytest.mark.slow
def test_a_burst_that_needs_longer_than_its_timeout_is_refused_in_part():
    script = started()
    puts = offer(script, 5, 1.0, {"KV-Timeout": "2s"})
    script.run(3.0)
    assert outcomes(puts).keys() == {200, 429}
    assert outcomes(puts)[200] > 2 * CAPACITY
    assert all(b"Retry-After: 1" in each.response.head for each in puts if each.status == 429)


@pytest.mark.slow
def test_the_queue_has_a_bound():
    script = started(shard_queue_ops_max=100)
    puts = offer(script, 5, 0.5, {"KV-Timeout": "30s"})
    assert len(script.process(N1).node.host.write_queues.of[script.replica(N1)].waiting) <= 100
    script.run(3.0)
    assert outcomes(puts).keys() == {200, 429}


def test_one_impatient_caller_gets_no_other_refused():
    script = started()
    puts = offer(script, 5, 0.5, {"KV-Timeout": "5s"})
    impatient = script.send(N2, "PUT", "/v1/kv/impatient", VALUE, {"KV-Timeout": "200ms"})
    script.run(0.3)
    crowd = send_batches(script, 10, [LARGE_PUT], {"KV-Timeout": "5s"})
    script.run(5.0)
    assert impatient.status == 429
    assert outcomes(puts).keys() == statuses_in(crowd).keys() == {200}


@pytest.mark.slow
def test_renewals_releases_and_redis_pass_an_overload():
    script, replies = started(), []
    link = Link(script.process(N2), script.world.rng, replies.append)
    for name in ("kept", "ended"):
        script.ask(N1, "POST", "/v1/leases", b'{"id": "%b", "ttl": 60}' % name.encode(), JSON)
    offer(script, 5, 3.0, {"KV-Timeout": "5s"})
    link.send(["SET", "r", "v" * 5000])
    others = [
        script.send(N2, "PUT", "/v1/leases/kept/keepalive", b"", {"KV-Timeout": "2s"}),
        script.send(N2, "DELETE", "/v1/leases/ended", b"", {"KV-Timeout": "2s"}),
    ]
    delete = script.send(N2, "DELETE", "/v1/kv/1", b"", SECOND)
    offer(script, 5, 2.0, {"KV-Timeout": "5s"})
    assert (outcomes(others), replies, delete.status) == ({200: 2}, ["OK"], 429)


@pytest.mark.slow
def test_writes_that_pass_and_keep_the_log_full_starve_no_put():
    def go_on(_=None):
        node.router.write_then(SHARD, renewal, True, node.runtime.now() + 5, lambda *_: go_on())

    script = started()
    node, renewal = script.process(N1).node, commands.encode(None, [Touch(b"k" * 1000, 1000)])
    for _ in range(80):
        go_on()
        script.run(0.002)
    script.run(0.5)
    puts = offer(script, 0.3, 8.0, {"KV-Timeout": "5s"})
    script.run(5.0)
    assert outcomes(puts) == {200: len(puts)}, "puts are starved"


@pytest.mark.slow
def test_a_far_quorum_does_not_shrink_the_window():
    script = started()
    slow_apply.slow_down(script.process(N1), 10 * CAPACITY * len(VALUE))
    puts = offer(script, 30, 0.2, {"KV-Timeout": "5s"})
    for follower in (N2, N3):
        script.network.delays[N1, follower] = 0.3
    puts += offer(script, 3, 8.0, {"KV-Timeout": "5s"})
    script.run(5.0)
    assert outcomes(puts) == {200: len(puts)}


WRITES = {
    "put": ("PUT", "/v1/kv/late", b"v"),
    "put with a TTL": ("PUT", "/v1/kv/late?ttl=60", b"v"),
    "large put": ("PUT", "/v1/kv/late", 20 * VALUE),
    "delete": ("DELETE", "/v1/kv/kept", b""),
    "range": ("DELETE", "/v1/kv?prefix=kept&confirm=*", b""),
    "batch": ("POST", "/v1/batch", json.dumps({"ops": [{**LARGE_PUT, "key": "late"}]}).encode()),
    "transaction": ("POST", "/v1/txn", b'{"then": [{"op": "put", "key": "late", "value": "v"}]}'),
    "job": ("POST", "/v1/queues/late/items", b"v"),
    "lease": ("POST", "/v1/leases", b'{"id": "late", "ttl": 60}'),
}


def check_that_a_caller_who_leaves_writes_nothing(name, via):
    script = started()
    script.put(N1, "kept", "v")
    puts = offer(script, 5, 0.5, {"KV-Timeout": "5s"})
    left = script.send(via, *WRITES[name])
    script.run(0.3)
    assert not left.is_done
    script.cluster.hang_up(via, left.request)
    script.run(4.0)
    assert script.replica(N1).machine.revision == 1 + len(puts), "the write of a caller that left was applied"


def test_the_put_of_a_caller_that_has_left_stays_out_of_the_log():
    for via in (N1, N2):
        check_that_a_caller_who_leaves_writes_nothing("put", via)


@pytest.mark.slow
@pytest.mark.parametrize("via", [N1, N2], ids=["at the leader", "forwarded"])
@pytest.mark.parametrize("name", [*WRITES][1:])
def test_so_does_every_other_write(name, via):
    check_that_a_caller_who_leaves_writes_nothing(name, via)


def test_a_later_step_of_a_batch_is_not_logged_after_the_deadline():
    for via in (N1, N2):
        check_a_late_step_of_a_batch(via)


def check_a_late_step_of_a_batch(via):
    script, run_levels = started(), batches._Run.run_levels

    def pause_before_the_last_level(run):
        if run.next_level == 2:
            script.process(via).runtime.call_later(1.0, run_levels, run)
        else:
            run_levels(run)

    ops = [
        {"op": "put", "key": "a", "value": "1"},
        {"op": "get", "key": "a"},
        {"op": "put", "key": "a", "value": "2"},
    ]
    with patch.object(batches._Run, "run_levels", pause_before_the_last_level):
        answer = script.ask(via, "POST", "/v1/batch", json.dumps({"ops": ops}).encode(), SECOND)
    script.run(0.5)
    assert script.replica(N1).machine.revision == 1, "a write was logged after its deadline"
    assert [each["status"] for each in json.loads(answer.body)["results"]] == [201, 200, 429]


def test_a_renewal_is_logged_even_after_its_deadline():
    script = started()
    node, last_index = script.process(N1).node, script.replica(N1).core.last_index
    node.router.write(SHARD, commands.encode(None, [Touch(b"k", 1000)]), True, node.runtime.now())
    script.run(0.1)
    assert script.replica(N1).core.last_index == last_index + 1


def statuses_in(sent):
    """Of each batch's first operation, or of the batch if it was refused as a whole."""
    firsts = (json.loads(each.response.body).get("results", [{"status": each.status}])[0] for each in sent)
    return Counter(200 if each["status"] == 201 else each["status"] for each in firsts)


@pytest.mark.slow
def test_a_follower_refuses_most_batches_unbuilt_and_the_shard_stays_busy():
    for ops in ([LARGE_PUT], [LARGE_PUT, {"op": "get", "key": "b"}]):
        check_five_times_the_batches(ops)


def check_five_times_the_batches(ops):
    script, crowd, per_s = started(), [], CAPACITY // 3
    for _ in range(5 * 5 * per_s):
        crowd += send_batches(script, 1, ops)
        script.run(1 / (5 * per_s))
    reads = send_batches(script, 1, 3 * [{**LARGE_DELETE, "op": "get"}])
    script.run(1.0)
    last = crowd[-3 * 5 * per_s :]
    assert outcomes(last)[429] > 0.7 * len(last), "batches are built in vain"
    assert statuses_in(last)[200] > 0.8 * 3 * per_s
    assert outcomes(reads) == {200: 1}
    script.run(1.0)
    assert not script.process(N2).node.router.shedding.overloads


@pytest.mark.slow
def test_the_wait_for_building_counts_against_the_timeout():
    script = started()
    slow_apply.recover(script.process(N1))
    with slow_building(script):
        crowd = send_batches(script, 400, [LARGE_PUT])
        script.run(0.1)
        small = script.send(N2, "PUT", "/v1/kv/small", b"v")
        script.run(1.0)
    assert (small.status, statuses_in(crowd).keys()) == (201, {200, 429})


@pytest.mark.slow
def test_a_prepare_waits_for_a_second_at_most_and_then_unlocks_the_other_shards():
    bank = Bank()
    script = bank.script
    script.lead(N1, 1)
    slow_apply.slow_down(script.process(N1), CAPACITY * len(VALUE), shard=1)
    for _ in range(5 * CAPACITY):
        script.send(N1, "PUT", f"/v1/kv/{bank.key_in(1, 'bulk')}", VALUE, {"KV-Timeout": "30s"})
        script.run(0.002)
    transaction = bank.transfer(N3, KV_Timeout="30s")
    bank.wait_until_held(0)
    script.run(1.5)
    assert (transaction.status, bank.is_held(0)) == (429, False)
    script.run(5.0)
    assert bank.balances() == [OPENING] * 3


PUT, DELETE = commands.put(b"k", b"v"), commands.delete(b"k")


@pytest.mark.parametrize(
    ("op", "waits"),
    [
        (PUT, True),
        (DELETE, True),
        (Txn([], [PUT], []), True),
        (EtcdLargeShrink(tree.Delete(b"k", b"l")), True),
        (Touch(b"k", 1000), False),
        (Decide(b"t" * 16, commit=True, branch=True), False),
    ],
)
def test_which_writes_wait(op, waits):
    write = partial(WriteCall, done=None, command=commands.encode(None, [op]))
    assert rules.is_exempt(write(SHARD, 5.0)) != waits
    assert rules.is_exempt(write(META_SHARD, 5.0))
    assert rules.is_exempt(write(SHARD, math.inf))
