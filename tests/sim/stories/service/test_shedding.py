"""What must not be refused, dropped or kept, during a backlog and after it."""

import json
from collections import Counter

import pytest

from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.status import RESOURCE_EXHAUSTED
from kvstore.ports.etcd.handlers import kv
from tests.sim.stages.bank import Bank, put
from tests.sim.stages.etcd_ports import Stage
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.secured import JSON
from tests.sim.world import slow_apply
from tests.support.etcd_calls import LocalCall, result_of

pytestmark = pytest.mark.slow

VALUE = bytes(1000)
TXN = json.dumps({"then": [put("t", "1")]}).encode()
PATIENT = {"KV-Timeout": "30s"}


def outcomes(sent):
    return Counter(200 if each.status == 201 else each.status for each in sent)


def started(**options):
    script = Script(**options)
    script.start()
    script.run(2.0)
    script.lead(N1, *range(options.get("shards", 1)))
    return script


def light_load(script, via, seconds):
    """Each second has 20 small puts and 4 small transactions, with the default timeout."""
    puts, txns = [], []
    for number in range(int(20 * seconds)):
        puts.append(script.send(via, "PUT", f"/v1/kv/{number % 50}", b"v" * 100))
        if number % 5 == 0:
            txns.append(script.send(via, "POST", "/v1/txn", TXN, JSON))
        script.run(0.05)
    return puts, txns


@pytest.mark.parametrize("trouble", ["far nodes", "slow disks"])
def test_shedding_ends_after_the_overload_where_a_write_takes_over_a_quarter_second(trouble):
    script = started()
    if trouble == "far nodes":
        for one in (N1, N2, N3):
            for other in {N1, N2, N3} - {one}:
                script.network.delays[one, other] = 0.08
    else:
        for machine in script.cluster.machines.values():
            machine.disk.slow_down(0.3)
    before = light_load(script, N2, 3)[1]
    script.run(2.0)
    assert outcomes(before).keys() == {200}

    slow_apply.slow_down(script.process(N1), 100_000)
    for _ in range(800):  # One burst, of eight seconds' work.
        script.send(N2, "PUT", "/v1/kv/bulk", VALUE)
        script.run(0.001)
    light_load(script, N2, 6)
    slow_apply.recover(script.process(N1))

    light_load(script, N2, 30)
    puts, txns = light_load(script, N2, 10)
    script.run(2.0)
    assert outcomes(puts).keys() == {200}
    assert outcomes(txns) == {200: len(txns)}, "30 s after the burst, an idle cluster refuses transactions"


def backlog(script, key, seconds, shard=None, via=N1):
    """A burst that fits into its timeout many times."""
    slow_apply.slow_down(script.process(N1), 100_000, shard=shard)
    puts = []
    for _ in range(100 * seconds):
        puts.append(script.send(via, "PUT", f"/v1/kv/{key}", VALUE, PATIENT))
        script.run(0.002)
    return puts


def test_a_burst_of_large_values_that_a_fast_leader_stores_in_time_is_not_refused():
    script = started()
    puts = [script.send(N1, "PUT", "/v1/kv/bulk", bytes(100_000)) for _ in range(600)]
    script.run(2.0)
    assert outcomes(puts) == {200: 600}


def test_a_refused_prepare_gets_no_batch_refused_that_has_time():
    bank = Bank()
    script = bank.script
    script.lead(N1, 1)
    puts = backlog(script, bank.key_in(1, "bulk"), 5, shard=1)
    bank.transfer(N3, KV_Timeout="30s")
    script.run(1.3)
    body = json.dumps({"ops": [put(bank.key_in(1, "batch"), "v" * 3000)]}).encode()
    batches = [script.send(N3, "POST", "/v1/batch", body, JSON | {"KV-Timeout": "50s"}) for _ in range(10)]
    script.run(8.0)
    assert outcomes(puts).keys() == {200}
    assert outcomes(batches) == {200: 10}


def test_a_transaction_across_shards_that_acknowledges_a_job_passes():
    script = started(shards=2)
    script.ask(N1, "POST", "/v1/queues/mail/items", b"1")
    token = json.loads(script.ask(N1, "POST", "/v1/queues/mail/take?ttl=3s").body)["token"]
    other = next(shard for shard in (0, 1) if script.replica(N1, shard).machine.revision == 0)
    backlog(script, script.cluster.key_in(other, "bulk"), 4, shard=other)
    work = [put(script.cluster.key_in(other, "result"), "1"), {"op": "ack", "queue": "mail", "token": token}]
    answer = script.ask(N1, "POST", "/v1/txn", json.dumps({"then": work}).encode(), JSON | PATIENT)
    assert answer.status == 200, answer.body


@pytest.mark.parametrize("via", [N1, N2], ids=["at the leader", "forwarded"])
def test_the_release_of_an_etcd_mutex_is_applied_although_its_caller_gives_up(via):
    stage = Stage()
    lease = result_of(stage, LocalCall(stage.ports[via], "LeaseGrant", pb.LeaseGrantRequest(TTL=60))).ID
    stage.call(via, "Put", key=b"mutex/1", lease=lease)
    stage.cluster.machines[N1].disk.hung_until = stage.world.now + 0.5
    stage.send(N1, "PUT", "/v1/kv/other", b"v")
    stage.run(0.05)
    release = stage.begin(via, "DeleteRange", key=b"mutex/1")
    stage.run(0.2)
    release.cancel()
    stage.run(3.0)
    assert not stage.call(via, "Range", key=b"mutex/1").kvs, "the mutex is still held"


def test_an_overloaded_etcd_port_refuses_costly_transactions_before_it_builds_them(monkeypatch):
    stage, built, build = Stage(), [], kv._txn
    monkeypatch.setattr(kv, "_txn", lambda *given: built.append(1) or build(*given))
    slow_apply.slow_down(stage.process(N1), 100_000)
    puts = [{"request_put": {"key": b"%d" % number, "value": bytes(100)}} for number in range(20)]
    calls = []
    for _ in range(1000):  # Four times what the leader applies.
        calls.append(LocalCall(stage.ports[N2], "Txn", pb.TxnRequest(success=puts), timeout_s=1.0))
        stage.run(0.005)
    stage.run(2.0)
    stored_count = sum(call.failure is None for call in calls)
    assert {call.failure.code for call in calls if call.failure} == {RESOURCE_EXHAUSTED}
    assert stored_count > 150
    assert len(built) < 2 * stored_count


def test_a_transaction_with_much_time_survives_a_pause_of_one_leader():
    bank = Bank()
    script = bank.script
    script.cluster.machines[N2].disk.hung_until = script.world.now + 1.5
    script.send(N2, "PUT", f"/v1/kv/{bank.key_in(1, 'x')}", b"v")
    sent = []
    for number in range(20):
        script.run(0.007)
        ops = [put(bank.key_in(shard, f"{number}-"), "v") for shard in (0, 1)]
        sent.append(bank.send(N3, ops, KV_Timeout="30s"))
    script.run(10.0)
    assert {json.loads(each.response.body).get("detail") for each in sent} == {None}


@pytest.mark.parametrize("via", [N1, N2], ids=["at the leader", "forwarded"])
def test_one_caller_that_leaves_gets_no_batch_refused(via):
    script = started()
    puts = backlog(script, "bulk", 3)
    left = script.send(via, "PUT", "/v1/kv/left", b"v", PATIENT)
    script.run(0.1)
    script.cluster.hang_up(via, left.request)
    script.run(0.3)
    body = json.dumps({"ops": [put("batch", "v" * 3000)]}).encode()
    batches = [script.send(via, "POST", "/v1/batch", body, JSON | PATIENT) for _ in range(10)]
    script.run(8.0)
    assert outcomes(puts).keys() == {200}
    assert outcomes(batches) == {200: 10}


def test_one_caller_that_leaves_does_not_stop_the_transactions_of_a_far_cluster():
    script = started()
    for one in (N1, N2, N3):
        for other in {N1, N2, N3} - {one}:
            script.network.delays[one, other] = 0.08
    light_load(script, N2, 2)
    script.cluster.machines[N1].disk.hung_until = script.world.now + 0.4
    light_load(script, N2, 0.1)
    left = script.send(N2, "PUT", "/v1/kv/left", b"v")
    script.run(0.01)
    script.cluster.hang_up(N2, left.request)
    light_load(script, N2, 30)
    puts, txns = light_load(script, N2, 10)
    script.run(2.0)
    assert outcomes(puts).keys() == {200}
    assert outcomes(txns) == {200: len(txns)}


def test_a_transaction_that_only_reads_passes():
    script = started()
    backlog(script, "bulk", 9)
    body = json.dumps({"then": [{"op": "get", "key": "a"}, {"op": "get", "key": "b"}]}).encode()
    assert script.ask(N1, "POST", "/v1/txn", body, JSON).status == 200


def test_a_large_transaction_that_acknowledges_a_job_passes():
    script = started()
    script.ask(N1, "POST", "/v1/queues/mail/items", b"1")
    token = json.loads(script.ask(N1, "POST", "/v1/queues/mail/take?ttl=3s").body)["token"]
    backlog(script, "bulk", 5)
    work = [put("result", "v" * 20_000), {"op": "ack", "queue": "mail", "token": token}]
    answer = script.ask(N1, "POST", "/v1/txn", json.dumps({"then": work}).encode(), JSON | PATIENT)
    assert answer.status == 200, answer.body


def test_no_forwarded_write_is_kept_after_a_split():
    script = started(shards=2)
    slow_apply.slow_down(script.process(N1), 100_000)
    for number in range(1300):
        script.send((N2, N3)[number % 2], "PUT", f"/v1/kv/{number}", VALUE, {"Idempotency-Key": f"i{number}"})
        if number == 600:
            script.set_cluster(N2, shards=4)
        script.run(0.003)
    script.run(8.0)
    slow_apply.recover(script.process(N1))
    script.run(60.0)
    assert not script.process(N1).node.router._receiver._unanswered
