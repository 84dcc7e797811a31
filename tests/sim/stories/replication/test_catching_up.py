"""A member that was away gets the log that it has missed, from the disks of the others."""

import errno
import json
import logging

import pytest
from msgspec.structs import replace

from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.replication import host
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world import slow_apply

SEGMENT = 65_536
VALUE = "v" * 4000
TINY_MEMORY = MaintenanceSettings(
    memory_log_bytes_max=20_000, unflushed_bytes_max=10_000, flush_after_s=1.0, segments_max=1
)


def started(shards=1, **settings):
    script = Script(shards=shards)
    script.cluster.maintenance = replace(TINY_MEMORY, **settings)
    script.start()
    script.lead(N1, *range(shards))
    script.fill(N1, 3)
    script.run(0.5)
    return script


def with_absent_n3(count=100, value=VALUE, **settings):
    script = started(**settings)
    script.kill(N3)
    script.fill(N1, count, "missed", value)
    script.run(6.0)
    return script


def node(script, name):
    return script.process(name).node


def catch_up(script, name=N3):
    """Returns how many snapshots the node has installed."""

    def is_level():
        leaders = (script.replica(script.leader(shard), shard) for shard in script.cluster.shard_map.shards)
        hosted = node(script, name).host.replicas
        return all(
            each.shard in hosted and hosted[each.shard].machine.applied >= each.core.commit
            for each in leaders
        )

    script.run_until(lambda: script.cluster.has_all_leaders() and is_level(), 30.0, f"{name} catches up")
    script.check()
    assert not script.exits
    return node(script, name).replicas.snapshots.installed


def spoil(script, name, needle):
    files = script.cluster.machines[name].files
    paths = [f"/data/wal/{each}" for each in files.list("/data/wal") if each.startswith(("wal-", "kept-"))]
    path = next(each for each in paths if needle in files.read(each))
    file = files.open(path)
    file.write_at(files.read(path).index(needle), b"?")
    file.datasync()


def test_a_returning_member_gets_the_log_and_its_lag_costs_no_memory():
    script = with_absent_n3()
    for name in (N1, N2):
        assert script.replica(name).core.log.bytes_held <= TINY_MEMORY.memory_log_bytes_max
        assert node(script, name).wal.kept_bytes >= 4 * SEGMENT
    script.restart(N3)
    assert catch_up(script) == 0
    script.run(4.0)
    assert [node(script, name).wal.kept_bytes for name in (N1, N2, N3)] == [0, 0, 0]


@pytest.mark.parametrize(("loaded_bytes_max", "state"), [(1 << 20, "intact"), (10_000, "unchecked")])
def test_a_comparison_reads_back_evicted_entries_up_to_a_bound(monkeypatch, loaded_bytes_max, state):
    monkeypatch.setattr("kvstore.node.scrub.exchange.LOADED_BYTES_MAX", loaded_bytes_max)
    script = started()
    slow_apply.slow_down(script.process(N3), bytes_per_s=1000)
    script.fill(N1, 50, "backlog", VALUE)
    script.run(0.5)
    answer = {"run": None, "replicas": None}
    while answer["replicas"] is None:
        body = json.dumps({"run": answer["run"]}).encode()
        answer = json.loads(script.ask(N1, "POST", "/v1/shards/0/verify", body).body)
    assert script.replica(N3).machine.applied < script.replica(N3).core.log.evicted_index
    assert {each["node"]: each["state"] for each in answer["replicas"]}[N3] == state


def test_a_healthy_cluster_reads_no_log():
    script = started()
    script.fill(N1, 100, "more", VALUE)
    script.run(4.0)
    assert [
        (node(script, name).wal.bytes_read, node(script, name).wal.kept_bytes) for name in (N1, N2, N3)
    ] == [(0, 0)] * 3


@pytest.mark.slow
def test_the_status_says_how_much_a_member_lacks_and_whether_it_gains():
    def behind(target="/v1/cluster"):
        return json.loads(script.ask(N2, "GET", target).body).get("behind")

    script = with_absent_n3()
    [lack] = behind()
    assert (lack["node"], lack["gaining"]) == (N3, False)
    assert lack["bytes"] == pytest.approx(100 * len(VALUE), rel=0.1)
    assert behind("/v1/nodes/n1/can-stop") == [lack]
    script.network.delays[N1, N3] = 0.4
    script.restart(N3)
    script.run_until(lambda: script.replica(N3).core.commit > 20, 9.0, "n3 gets entries")
    script.run(1.1)
    assert behind()[0]["gaining"]
    script.network.delays.clear()
    catch_up(script)
    script.fill(N1, 20, "more", VALUE)
    script.run(2.0)
    assert behind() is None


@pytest.mark.slow
def test_a_member_gains_also_in_the_first_seconds_of_a_leader():
    script = with_absent_n3(600)
    script.network.throttle([(N2, N3)], mbit_s=3)
    script.kill(N1)
    script.restart(N3)
    script.run_until(lambda: script.replica(N3).core.commit > 20, 9.0, "n3 gets entries")
    script.run(3.1)
    behind = json.loads(script.ask(N2, "GET", "/v1/cluster").body)["behind"]
    assert {each["node"]: each["gaining"] for each in behind}[N3]


def test_the_next_leader_has_the_log_too():
    script = with_absent_n3()
    script.lead(N2)
    script.fill(N2, 30, "later", VALUE)
    script.run(4.0)
    script.kill(N1)
    script.restart(N3)
    assert catch_up(script) == 0


@pytest.mark.slow
def test_the_kept_log_outlasts_restarts():
    script = with_absent_n3()
    for _ in range(3):
        script.cut_power(N1, N2)
        script.start(N1, N2)
        script.run(4.0)
    script.restart(N3)
    assert catch_up(script) == 0


@pytest.mark.slow
@pytest.mark.parametrize("segments", [0, 2])
def test_beyond_the_budget_a_member_is_given_up_and_gets_one_snapshot(segments):
    script = with_absent_n3(kept_bytes_max=segments * SEGMENT)
    assert [node(script, name).wal.kept_bytes for name in (N1, N2)] == [0, 0], "nobody can use it"
    script.restart(N3)
    assert catch_up(script) == 1


@pytest.mark.slow
def test_the_log_that_is_written_during_a_slow_snapshot_is_kept():
    script = Script(
        edit=lambda old: replace(old, snapshot=replace(old.snapshot, bytes_per_s=20_000, chunk_bytes=4096))
    )
    script.cluster.maintenance = replace(TINY_MEMORY, pinned_log_bytes_max=1000, kept_bytes_max=8 * SEGMENT)
    script.start()
    script.lead(N1)
    script.kill(N3)
    script.fill(N1, 200, "missed", VALUE)
    script.run(4.0)
    script.restart(N3)
    script.run_until(lambda: bool(node(script, N1).replicas.snapshots.pins()), 5.0, "a snapshot is offered")
    script.run(1.0)
    pins = node(script, N1).replicas.snapshots.pins()
    script.fill(N1, 60, "meanwhile", VALUE)
    script.run(5.0)
    assert node(script, N1).replicas.snapshots.pins() == pins
    script.run(90.0)
    assert catch_up(script) == 1


@pytest.mark.slow
@pytest.mark.parametrize("segments", [0, 1])
def test_beyond_the_budget_the_log_after_a_snapshot_stays_until_it_is_sent(segments):
    script = Script(
        edit=lambda old: replace(old, snapshot=replace(old.snapshot, bytes_per_s=20_000, chunk_bytes=4096))
    )
    script.cluster.maintenance = replace(TINY_MEMORY, kept_bytes_max=segments * SEGMENT)
    script.start()
    script.lead(N1)
    script.kill(N3)
    script.fill(N1, 60, "missed", VALUE)
    script.run(4.0)
    script.restart(N3)
    sender = node(script, N1).replicas.snapshots.sender
    script.run_until(lambda: bool(sender.pins()), 5.0, "a snapshot is offered")
    script.fill(N1, 200, "meanwhile", VALUE)
    script.run_until(lambda: node(script, N3).replicas.snapshots.installed, 60.0, "it is installed")
    script.network.delays[N1, N3] = 0.4
    script.run(3.0)
    assert not sender.pins(), "the checkpoint has gone"
    script.network.delays.clear()
    assert catch_up(script) == 1
    script.run(4.0)
    assert node(script, N1).wal.kept_bytes == 0
    assert node(script, N1).wal.segment_count <= 2


@pytest.mark.slow
def test_shards_share_their_reads():
    script = with_absent_n3(600, "v" * 700, shards=16)
    wal = node(script, N1).wal
    script.restart(N3)
    assert catch_up(script) == 0
    assert wal.bytes_written / 2 < wal.bytes_read < 3 * wal.bytes_written, "the log is read over and over"


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_damage_in_the_kept_log_costs_only_a_snapshot(restarts, caplog):
    script = with_absent_n3()
    for name in (N1, N2):
        spoil(script, name, b"missed10")
    if restarts:
        script.kill(N1, N2)
        script.start(N1, N2)
    script.restart(N3)
    with caplog.at_level(logging.ERROR):
        assert catch_up(script) == 1
    assert script.damaged() == {}
    assert "members that lack them will get a snapshot" in caplog.text


@pytest.mark.slow
def test_kept_files_that_cannot_be_read_cost_only_a_snapshot():
    script = with_absent_n3()
    for name in (N1, N2):
        files = script.cluster.machines[name].files

        def refuse_kept(path, opening=files.open):
            if "/kept-" in path:
                raise OSError(errno.EUCLEAN, "Structure needs cleaning")
            return opening(path)

        files.open = refuse_kept
    script.restart(N3)
    assert catch_up(script) == 1
    assert script.damaged() == {}


@pytest.mark.slow
def test_a_start_on_a_disk_with_no_byte_left_deletes_the_kept_log():
    script = with_absent_n3()
    script.kill(N1)
    files = script.cluster.machines[N1].files
    files.capacity_bytes = 1 << 30
    files.capacity_bytes -= files.free_bytes("/data")
    script.restart(N1)
    assert files.free_bytes("/data") >= SEGMENT, "the start has no room"
    files.capacity_bytes = None
    script.run(4.0)
    script.lead(N1)
    script.restart(N3)
    assert catch_up(script) == 1


@pytest.mark.slow
def test_damage_that_reclamation_meets_in_flushed_entries_stops_nothing():
    script = started(shards=2, memory_log_bytes_max=40_000)
    quiet, busy = script.cluster.key_in(1, "quiet"), script.cluster.key_in(0)
    script.put(N1, quiet, "v")
    script.run(3.0)
    spoil(script, N1, quiet.encode())
    for _ in range(60):
        script.put(N1, busy, VALUE)
    script.run(4.0)
    assert (script.exits, script.damaged()) == ([], {})
    assert node(script, N1).wal.oldest_segment > 1


@pytest.mark.slow
def test_a_filling_disk_takes_the_kept_log_before_it_refuses_anything():
    script = with_absent_n3(free_bytes_min=4 * SEGMENT)
    files, maintenance = script.cluster.machines[N1].files, node(script, N1).maintenance
    files.capacity_bytes = 1 << 30
    files.capacity_bytes += 20 * SEGMENT - files.free_bytes("/data")
    while node(script, N1).wal.kept_bytes:
        files.capacity_bytes -= SEGMENT
        script.run(2.0)
        assert files.free_bytes("/data") > 8 * SEGMENT, "the kept log takes the room"
        assert not maintenance.is_filling


@pytest.mark.slow
def test_reclaiming_frees_the_kept_log_also_if_it_keeps_history():
    script = with_absent_n3()
    script.process(N1).runtime.call_soon(node(script, N1).maintenance.shrink_log)
    script.run(3.0)
    assert node(script, N1).wal.kept_bytes == 0
    script.restart(N3)
    assert catch_up(script) == 1


def with_backlog_at_n3():
    """n3 has the whole log, but applies nothing."""
    script = started()
    script.replica(N3).machine.engine.is_stalled = lambda: True
    written = script.fill(N1, 400, "backlog", VALUE)
    script.run(2.0)
    assert script.replica(N3).core.commit == script.replica(N1).core.commit
    return script, written


@pytest.mark.slow
def test_a_backlog_stays_on_disk_and_is_applied_from_there():
    script, _ = with_backlog_at_n3()
    replica = script.replica(N3)
    assert replica.unapplied_bytes > 400 * len(VALUE)
    assert replica.core.log.bytes_held + replica.committed_bytes < replica.unapplied_bytes / 2
    del replica.machine.engine.is_stalled
    assert catch_up(script) == 0
    assert node(script, N3).wal.bytes_read > 0


@pytest.mark.slow
def test_a_slow_follower_fills_its_log_before_it_applies():
    script, _ = with_backlog_at_n3()
    follower, leader = script.replica(N3), script.replica(N1)
    script.part(N3)
    script.fill(N1, 100, "missed", VALUE)
    script.mend()
    script.network.delays[N1, N3] = 0.02
    last_index, applied = follower.core.last_index, follower.machine.applied
    script.run_until(lambda: follower.core.last_index > last_index, 5.0, "entries arrive")
    del follower.machine.engine.is_stalled
    script.run_until(lambda: follower.core.last_index == leader.core.last_index, 5.0, "its log is full")
    assert follower.machine.applied == applied
    assert catch_up(script) == 0


@pytest.mark.slow
@pytest.mark.parametrize("has_backlog", [False, True])
def test_so_it_does_when_appends_are_few_and_far_between(has_backlog):
    """A follower that is short of processor time answers late, so its leader sends it little at a time."""
    script = with_backlog_at_n3()[0] if has_backlog else started()
    follower, leader = script.replica(N3), script.replica(N1).core
    leader.settings = replace(leader.settings, append_bytes_max=len(VALUE), inflight_messages_max=1)
    follower.machine.engine.is_stalled = lambda: True
    script.network.delays[N1, N3] = 0.3
    script.fill(N1, 40, "missed", VALUE)
    lag = follower.lag
    script.run_until(lambda: lag.is_lagging and lag.newest_commit > follower.core.last_index, 5.0, "it lags")
    last_index, applied = follower.core.last_index, follower.machine.applied
    del follower.machine.engine.is_stalled
    script.run(0.8)
    assert last_index < follower.core.last_index < leader.commit
    assert follower.machine.applied == applied
    script.network.delays.clear()
    assert catch_up(script) == 0


@pytest.mark.slow
def test_behind_a_thin_link_a_follower_applies_at_once_for_its_watches():
    script = started()
    follower, leader = script.replica(N3), script.replica(N1).core
    leader.settings = replace(leader.settings, append_bytes_max=len(VALUE))
    script.send(N3, "GET", "/v1/watch?prefix=")
    script.run(0.5)
    script.network.throttle([(N1, N3)], 0.5)
    script.fill(N1, 100, "late", VALUE)
    script.run_until(lambda: follower.lag.is_lagging, 5.0, "it lags")
    for _ in range(20):
        script.run(0.1)
        assert follower.core.last_index < leader.commit
        assert follower.machine.applied == follower.committed_until


@pytest.mark.slow
def test_a_follower_whose_log_is_never_full_applies_all_the_same():
    script = Script()
    script.start()
    script.run(2.0)
    script.lead(N1)
    follower, leader = script.replica(N3), script.replica(N1).core
    leader.settings = replace(leader.settings, append_bytes_max=len(VALUE), inflight_messages_max=8)
    follower.limits = follower.limits._replace(committed_bytes_max=len(VALUE))
    follower.machine.engine.is_stalled = lambda: True
    script.part(N3)
    script.fill(N1, 300, "missed", VALUE)
    script.network.throttle([(N1, N3)], 2)
    script.mend()
    script.run(2.5)
    assert follower.lag.is_lagging
    assert follower.core.is_sated
    applied = follower.machine.applied
    del follower.machine.engine.is_stalled
    script.run(1.3)
    assert follower.core.last_index < leader.commit
    assert follower.machine.applied > applied


@pytest.mark.slow
def test_a_replica_with_its_backlog_on_disk_can_lead():
    script, written = with_backlog_at_n3()
    script.replica(N1).core.transfer_leadership(script.replica(N3).me)
    script.run_until(lambda: script.leader() == N3, 3.0, "n3 leads")
    assert script.replica(N3).may_be_sealed, "it cannot tell yet"
    del script.replica(N3).machine.engine.is_stalled
    assert script.value(N3, "backlog399") == written["backlog399"]
    script.check()


@pytest.mark.slow
def test_damage_in_a_backlog_halts_the_replica():
    script, _ = with_backlog_at_n3()
    spoil(script, N3, b"backlog300")
    del script.replica(N3).machine.engine.is_stalled
    script.run_until(lambda: N3 in script.damaged(), 3.0, "n3 halts")
    assert "cannot be read" in script.damaged()[N3][0]
    script.check()


@pytest.mark.slow
def test_a_follower_that_fills_its_log_behind_a_thin_link_applies_in_each_period():
    script, value = Script(), "v" * 4000
    script.start()
    script.lead(N1)
    follower, leader = script.replica(N3), script.replica(N1).core
    leader.settings = replace(leader.settings, append_bytes_max=len(value))
    script.network.throttle([(N1, N3)], 0.25)
    script.fill(N1, 300, value=value)
    assert follower.core.last_index < leader.commit
    while follower.core.last_index < leader.commit:
        applied, period_s = follower.machine.applied, host.FILL_S_MAX + host.DEFER_S
        script.run_until(
            lambda before=applied: follower.machine.applied > before, 1.5 * period_s, "it applies"
        )
