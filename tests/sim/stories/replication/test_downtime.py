"""Time passes while a cluster is stopped: for keys, but not for holds or the identities of retries."""

import json
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.base.config.settings import PlacementSettings
from kvstore.node.leases import expiry
from kvstore.node.replication.shard_clocks import LOG_EVERY_S
from kvstore.raft.messages import AppendRequest, Heartbeat, Message, VoteRequest
from kvstore.types import NodeId
from tests.sim.stages.redis_stages import NIL, OK, RedisScript
from tests.sim.stages.script import N1, N2, N3, Pending, Script

NODES = (N1, N2, N3)
DAY_S = 86_400.0
HOUR_S = 3600


def _started(**how: Any) -> Script:
    """The key `short` lasts 30 s, and `long` an hour."""
    script = Script(**how)
    script.start()
    if script.cluster.config.replication > 1:
        script.lead(N1)
    _put(script, "long", HOUR_S)
    _put(script, "short", 30)
    return script


def _put(script: Script, key: str, ttl_s: float, name: NodeId = N1) -> None:
    assert script.ask(name, "PUT", f"/v1/kv/{key}?ttl={ttl_s}s", b"1").status in (200, 201)


def _stop(script: Script, seconds: float) -> None:
    script.cut_power(*script.cluster.processes)
    script.run(seconds)


def _counted_s(script: Script, name: NodeId = N1) -> float:
    response = script.get(name, "long")
    assert response.status == 200, "the key has ended early"
    return HOUR_S - float(response.headers["KV-TTL"])


def _assert_counted(script: Script, down_s: float, name: NodeId = N1) -> None:
    assert script.value(name, "short") is None, "the key has outlived its TTL"
    counted_s = _counted_s(script, name)
    assert counted_s >= down_s - 1, "the downtime was not counted"
    assert counted_s <= script.world.now, "the key will end early"
    script.check()


def _set_wall(script: Script, name: NodeId, offset_s: float) -> None:
    script.cluster.machines[name].wall_offset_s = offset_s
    if name in script.cluster.processes:
        script.process(name).runtime.wall_offset_s = offset_s


@pytest.mark.parametrize("nodes", [1, 3, pytest.param(5, marks=pytest.mark.slow)])
def test_downtime_counts_against_keys(nodes: int) -> None:
    script = _started(nodes=nodes, replication=nodes)
    _stop(script, 100)
    script.start()
    _assert_counted(script, 100)


@pytest.mark.slow
def test_one_wall_clock_that_is_ahead_ends_nothing_early() -> None:
    for wrong in (N1, N2):  # One of the two is the candidate.
        script = _started()
        _stop(script, 100)
        _set_wall(script, wrong, DAY_S)
        script.start(N1, N2)
        _assert_counted(script, 100)


@pytest.mark.slow
def test_wall_clocks_that_always_differ_count_the_same_downtime() -> None:
    script = _started()
    _set_wall(script, N1, DAY_S)
    _set_wall(script, N2, -DAY_S)
    script.run(1.0)
    _stop(script, 100)
    script.start(N1, N2)
    _assert_counted(script, 100)


@pytest.mark.parametrize("offsets_s", [[-DAY_S], [-DAY_S, -3 * DAY_S, -2 * DAY_S], [-20.0]])
def test_putting_right_a_date_that_was_right_before_ends_nothing_early(offsets_s: list[float]) -> None:
    script = _started(nodes=1, replication=1)
    script.run(25.0)
    for offset_s in offsets_s:
        _stop(script, 1)
        _set_wall(script, N1, offset_s)
        script.start()
        script.run(2.0)
    _stop(script, 100)
    _set_wall(script, N1, 0.0)
    script.start()
    assert 125 <= _counted_s(script) <= script.world.now


def test_downtime_counts_after_a_date_that_was_ahead_and_one_that_was_behind() -> None:
    script = _started(nodes=1, replication=1)
    for offset_s in (365 * DAY_S, 0.0, -DAY_S):
        _set_wall(script, N1, offset_s)
        script.run(2.0)
    _stop(script, 100)
    _set_wall(script, N1, 0.0)
    script.start()
    _assert_counted(script, 100)


@pytest.mark.parametrize("is_voting", [True, False])
def test_a_replica_that_runs_throughout_knows_that_the_dates_were_put_right(is_voting: bool) -> None:
    script = _started()
    script.run(1.0)
    script.cut_power(N1, N2)
    for name in NODES:
        _set_wall(script, name, DAY_S)
    script.run(60.0)
    script.sift(lambda source, _, message: is_voting or source != N3)
    script.restart(*((N1,) if is_voting else (N1, N2)))
    script.run_until(lambda: bool(script.leader()), 15, "a leader")
    assert 59 <= _counted_s(script) <= script.world.now


def test_a_leap_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    script = _started(nodes=1, replication=1)
    _stop(script, 1)
    _set_wall(script, N1, 2 * DAY_S)
    script.start()
    assert "shard=0 clock leaps ahead by 2 days" in caplog.text


@pytest.mark.slow
def test_a_failover_trusts_no_wall_clock() -> None:
    script = _started()
    script.kill(N1)
    for name in (N2, N3):
        _set_wall(script, name, DAY_S)
    script.run_until(script.cluster.has_all_leaders, 15.0, "another leader")
    assert _counted_s(script, N2) < 5


@pytest.mark.slow
def test_a_fresh_key_in_an_idle_shard_is_logged_with_its_pair() -> None:
    """The pairs of the idle shard fit no longer, because all dates have been corrected since."""
    script = Script()
    script.start()
    script.lead(N1)
    script.run(3.0)
    for name in NODES:
        _set_wall(script, name, DAY_S)
    _put(script, "long", HOUR_S)
    _stop(script, 5)
    script.start()
    assert 4 < _counted_s(script) < 10


@pytest.mark.slow
def test_a_voter_that_has_missed_the_first_deadline_reports_the_downtime_too() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    script.run(3.0)
    script.kill(N3)
    _put(script, "long", HOUR_S)
    _put(script, "short", 30)
    _stop(script, 100)
    script.start(N1, N3)
    _assert_counted(script, 100)


@pytest.mark.slow
def test_a_node_that_runs_alone_for_a_while_forgets_no_downtime() -> None:
    script = _started()
    _stop(script, 100)
    script.restart(N1)
    script.run(25.0)
    _stop(script, 100)
    script.start(N1, N2)
    _assert_counted(script, 225)


@pytest.mark.slow
def test_a_voter_that_was_cut_off_and_has_run_reports_the_downtime_too() -> None:
    script = _started()
    script.part(N3)
    script.lead(N2)
    script.cut_power(N1, N2)
    script.run(60.0)
    script.mend()
    script.start(N1)
    _assert_counted(script, 60)


def _crowded() -> Script:
    """Has more keys to expire than one tick allows. `short` is the last."""
    script = _started()
    for first in range(0, 6000, 1000):
        puts = [{"op": "put", "key": f"k{first + each}", "value": "", "ttl": "20s"} for each in range(1000)]
        assert script.ask(N1, "POST", "/v1/batch", json.dumps({"ops": puts}).encode()).status == 200
    return script


def _assert_never_shown(script: Script, *names: NodeId, staleness: str = "1h") -> None:
    asked: list[Pending] = []
    while not any(each.status in (200, 404) for each in asked):
        assert len(asked) < 10_000, "the shard does not serve"
        for name in names:
            for consistency in ("linearizable", "lease", f"stale&max_staleness={staleness}"):
                asked.append(script.send(name, "GET", f"/v1/kv/short?consistency={consistency}"))
            asked.append(script.send(name, "POST", "/v1/keys/short/touch", b'{"ttl":"1h"}'))
        script.run(0.04)
    script.run(1.0)
    assert 200 not in [each.status for each in asked], "an expired key was shown or renewed"


@pytest.mark.slow
def test_no_call_finds_an_expired_key_while_the_leader_catches_up() -> None:
    script = _crowded()
    _stop(script, 100)
    script.restart(*NODES)
    _assert_never_shown(script, *NODES)


@pytest.mark.slow
def test_a_successor_catches_up_although_one_voter_has_never_stopped() -> None:
    script = _crowded()
    script.cut_power(N1, N2)
    script.run(100)
    script.restart(N1, N2)
    script.run_until(lambda: bool(script.leader()), 15, "a leader")
    first = script.leader()
    script.run_until(lambda: script.replica(first).core.has_committed_in_term, 1, "it has committed")
    script.run(0.02)
    assert script.replica(first).catches_up_to_ms
    script.kill(first)
    _assert_never_shown(script, *script.cluster.processes, staleness="1m")


@pytest.mark.slow
@pytest.mark.parametrize("has_applied", [True, False])
def test_a_successor_catches_up_although_it_has_not_applied_the_overdue_key(has_applied: bool) -> None:
    script = Script()
    script.start()
    script.lead(N1)
    survivor = script.replica(N3).core
    if not has_applied:
        script.sift(lambda _, target, message: target != N3 or type(message) is not Heartbeat)
    _put(script, "short", 30)
    script.run(0.1)
    script.cut_power(N1, N2)
    script.run(100)
    script.sift(lambda source, _, message: source != N3 or type(message) is not VoteRequest)
    script.restart(N1, N2)
    script.run_until(lambda: bool(script.leader()), 15, "a leader")
    first = script.leader()
    assert first is not None
    index = script.replica(first).core.last_index
    script.run_until(lambda: survivor.last_index >= index, 1, "n3 has the outage's entry")
    script.kill(first)
    script.sift(lambda source, _, message: source == N3 or type(message) is not VoteRequest)
    script.run_until(lambda: script.leader() == N3, 15, "n3 leads")
    assert (script.replica(N3).machine.first_deadline_ms is not None) == has_applied
    _assert_never_shown(script, *script.cluster.processes, staleness="1m")


@pytest.mark.slow
def test_readiness_and_the_log_name_a_shard_that_only_expires_keys(monkeypatch, caplog) -> None:
    slow = expiry.ExpirySettings(node_max=40)
    monkeypatch.setattr(expiry, "ExpirySettings", lambda: slow)
    script, cause = _crowded(), "shards [0] serve no request until they have deleted the keys that expired"
    _stop(script, 100)
    script.start()
    leader = script.leader()
    script.run(2.5)
    assert cause in script.ask(leader, "GET", "/readyz?verbose=1").body.decode()
    script.run_until(lambda: script.replica(leader).catches_up_to_ms is None, 30, "it serves")
    assert cause not in script.ask(leader, "GET", "/readyz?verbose=1").body.decode()
    assert caplog.text.count(cause) == 1


@pytest.mark.slow
def test_catching_up_does_not_count_against_a_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    slow = expiry.ExpirySettings(node_max=40)
    monkeypatch.setattr(expiry, "ExpirySettings", lambda: slow)
    script = _crowded()
    assert script.ask(N1, "POST", "/v1/queues/jobs/items", b"job").status == 201
    assert script.ask(N1, "POST", "/v1/queues/jobs/take?ttl=5s").status == 200
    _stop(script, 100)
    script.start()
    elected_at = script.world.now
    script.run_until(lambda: script.replica(script.leader()).catches_up_to_ms is None, 30, "it serves")
    assert script.world.now > elected_at + 5
    assert script.ask(N1, "POST", "/v1/queues/jobs/take?ttl=5s").status != 200, "a second worker has the job"
    script.run(7)
    assert script.ask(N1, "POST", "/v1/queues/jobs/take?ttl=5s").status == 200


@pytest.mark.slow
def test_the_successor_of_a_leader_that_catches_up_does_so_too() -> None:
    script = _crowded()
    _stop(script, 100)
    script.start()
    first = script.leader()
    assert first is not None
    # Its outage is committed, and nothing else.
    index = script.replica(first).core.last_index

    def is_early(source: NodeId, _: NodeId, message: Message) -> bool:
        entries = message.entries if source == first and type(message) is AppendRequest else ()
        return all(each.index <= index for each in entries)

    script.sift(is_early)
    script.run(0.5)
    script.kill(first)
    _assert_never_shown(script, *script.cluster.processes)
    _assert_counted(script, 100, next(iter(script.cluster.processes)))


@pytest.mark.slow
def test_an_expired_key_that_a_transaction_has_locked_does_not_close_its_shard() -> None:
    script = _started(shards=2)
    shard = script.cluster.shard_of("short")
    other = script.cluster.key_in(1 - shard)
    puts = [{"op": "put", "key": key, "value": "2"} for key in ("short", other)]
    script.send(N1, "POST", "/v1/txn", json.dumps({"then": puts}).encode())
    script.run_until(lambda: bool(script.replica(N1, shard).machine.intents.locks), 1.0, "it is prepared")
    _stop(script, 100)
    script.start()
    assert _counted_s(script) > 99
    assert script.value(N1, "short") == script.value(N1, other)


@pytest.mark.slow
def test_holds_and_identities_outlast_a_downtime_and_then_end() -> None:
    script = _started()

    def increment() -> int:
        headers = {"Idempotency-Key": "once"}
        return int(json.loads(script.ask(N1, "POST", "/v1/kv/n?op=incr", b"", headers).body)["value"])

    def held() -> list[bool]:
        lease, lock = (script.ask(N1, "GET", path).status for path in ("/v1/leases/w", "/v1/locks/door"))
        job = script.ask(N1, "POST", "/v1/queues/jobs/take?ttl=20s").status
        return [lease == 200, lock == 200, job != 200]

    script.ask(N1, "POST", "/v1/leases", b'{"id":"w","ttl":"20s"}')
    script.ask(N1, "POST", "/v1/locks/door", b'{"ttl":"20s"}')
    assert script.ask(N1, "POST", "/v1/queues/jobs/items", b"job").status == 201
    assert held() == [True, True, False]
    assert increment() == 1
    _stop(script, 3000)
    script.start()
    _assert_counted(script, 3000)
    assert held() == [True] * 3, "a hold has ended in the downtime"
    assert increment() == 1, "the identity has ended in the downtime"
    script.run(22.0)
    assert held() == [False] * 3, "the downtime was made up for twice"


@pytest.mark.slow
def test_an_identity_outlasts_a_downtime_in_a_shard_without_deadlines() -> None:
    script = Script()
    script.start()
    script.ask(N1, "POST", "/v1/kv/n?op=incr", b"", {"Idempotency-Key": "once"})
    _stop(script, 3000)
    script.start()
    script.run(2.0)
    script.put(N1, "other", "1")
    script.ask(N1, "POST", "/v1/kv/n?op=incr", b"", {"Idempotency-Key": "once"})
    assert script.value(N1, "n") == "1"


@pytest.mark.slow
def test_children_that_are_made_after_the_downtime_count_it() -> None:
    script = _started()
    script.set_cluster(shards=2)
    script.run_until(lambda: script.replica(N1).machine.seal is not None, 30.0, "the leader has sealed")
    _stop(script, 100)
    script.restart(*NODES)
    _assert_never_shown(script, *NODES)
    script.wait_for_splits(2)
    _assert_counted(script, 100)


@pytest.mark.slow
def test_replicas_that_were_made_from_snapshots_report_the_downtime() -> None:
    script = _started(replication=1, edit=lambda config: replace(config, placement=PlacementSettings()))
    script.set_cluster(replication=3)
    first = script.leader()
    assert first is not None
    core = script.replica(first).core
    script.run_until(lambda: len(core.configuration.voters) == 3, 25.0, "three voters")
    script.run(1.0)
    _stop(script, 100)
    others = [name for name in NODES if name != first]
    script.start(*others)
    _assert_counted(script, 100, others[0])


@pytest.mark.slow
def test_redis_keys_end_at_their_date_and_its_locks_end_in_a_downtime() -> None:
    script = RedisScript()
    at_s = int(script.process(N1).runtime.wall_s())
    for command in (f"SET soon v EXAT {at_s + 50}", f"SET later v EXAT {at_s + 500}", "SET lock a NX EX 30"):
        assert script.say(N1, command) == OK
    _stop(script, 100)
    script.start()
    assert script.say(N2, "GET soon") == NIL
    assert script.say(N2, "SET lock b NX EX 30") == OK
    assert int(script.say(N2, "PEXPIRETIME later")[1:]) / 1000 - (at_s + 500) == pytest.approx(0.5, abs=0.5)


def test_a_jump_of_followers_clocks_is_not_taken_for_a_date_that_was_set_back() -> None:
    script = _started()
    for name in (N2, N3):
        script.process(name).runtime.offset += 2 * LOG_EVERY_S
        script.cluster.machines[name].clock_offset += 2 * LOG_EVERY_S
        script.run(2.0)
    _stop(script, 1)
    script.start(N2, N3)
    before_s = _counted_s(script, N2)
    _stop(script, 100)
    script.start(N2, N3)
    assert _counted_s(script, N2) - before_s >= 99, "the downtime was not counted"
