"""Full disks, history that ends without writes, and the reclaim. `bad_day/full_disks.py` has random runs.

One full disk of three refuses no write, and a cluster whose keys are deleted accepts writes again.
"""

from unittest.mock import patch

import msgspec
import pytest

from tests.sim.clients.stream_clients import ChangeReader, full_backup
from tests.sim.runs.bad_day import full_disks
from tests.sim.runs.bad_day.full_disks import FREE_BYTES_MIN, VALUE, leave_free
from tests.sim.stages.recovering import DEAD, ask, lose, recover
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.large_values import values_in_heads


def _started(nodes: int = 3, history_s: float = 600.0) -> Script:
    script = Script(nodes=nodes)
    full_disks.prepare(script.cluster, history_s)
    script.start()
    script.lead(N1)
    return script


def _reclaim(script: Script, query: str = "") -> dict:
    response = script.ask(N1, "POST", f"/v1/cluster/reclaim{query}")
    assert response.status == 200, response
    return msgspec.json.decode(response.body)


def test_history_ends_without_writes_and_then_the_shard_rests() -> None:
    script = _started(nodes=1, history_s=2.0)
    script.fill(N1, 5, value=VALUE)
    script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*")
    machine = script.replica(N1).machine
    script.run(1.5)
    assert machine.compacted == 0
    script.run(6.0)
    assert sum(len(record) for _, record in machine.engine.scan(b"", b"z")) < len(VALUE)
    applied = machine.applied
    script.run(5.0)
    assert machine.applied == applied


@pytest.mark.slow
def test_a_full_node_is_refused_a_transfer_and_loses_the_election() -> None:
    script = _started()
    leave_free(script.cluster, N2, FREE_BYTES_MIN - 1)
    script.run(1.5)
    refusal = script.ask(N1, "POST", "/v1/shards/0/transfer", b'{"to":"n2"}')
    assert (refusal.status, b"nearly full" in refusal.body) == (400, True)
    script.kill(N1)
    script.run_until(lambda: script.leader() is not None, 5.0, "a leader")
    assert script.leader() == N3
    assert script.put(N3, "k", "v").status == 507, "the only majority includes the full disk"
    assert script.ask(N3, "DELETE", "/v1/kv/k").status == 200


@pytest.mark.slow
def test_a_full_node_leads_if_no_other_can() -> None:
    script = _started()
    script.part(N3)
    script.fill(N1, 1)
    leave_free(script.cluster, N2, FREE_BYTES_MIN - 1)
    script.run(1.5)
    script.kill(N1)
    script.mend()
    script.run_until(lambda: script.leader() == N2, 10.0, "the only node with the whole log leads")
    assert script.value(N3, "k0") == "v0"


@values_in_heads
def test_deletes_wait_for_a_rewrite_once_they_have_used_an_eighth_of_a_full_disk() -> None:
    script = _started(nodes=1)
    script.fill(N1, 2, value="v" * 120_000)
    script.run(2.0)
    leave_free(script.cluster, N1, 500_000)
    script.run(1.2)
    disk = script.cluster.machines[N1].disk
    disk.hung_thread, disk.hung_until = "store", script.world.now + 3.0
    script.ask(N1, "DELETE", "/v1/kv/k0")
    script.run(0.3)
    delete = script.send(N1, "DELETE", "/v1/kv/k1")
    script.run(2.5)
    assert not delete.is_done, "the delete was not held"
    script.run(2.0)
    assert delete.status == 200


def test_a_reclaim_says_what_it_has_freed_and_spares_what_it_is_told_to() -> None:
    script = _started(nodes=1)
    script.fill(N1, 20, value=VALUE)
    script.ask(N1, "POST", "/v1/backup?id=b")
    script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*")
    assert _reclaim(script)["kept"] == [{"shard": 0, "reason": "a backup is reading it"}]
    script.ask(N1, "DELETE", "/v1/backup/0/keepalive?id=b")
    _reclaim(script, "?keep_history=1")
    assert script.ask(N1, "GET", "/v1/kv/k0?revision=20").status == 200
    reclaimed = _reclaim(script)
    assert reclaimed["freed_bytes"] > 20 * len(VALUE)
    assert reclaimed["kept"] == []
    assert script.ask(N1, "GET", "/v1/kv/k0?revision=20").status == 410


def _with_a_reader_behind() -> tuple[Script, ChangeReader]:
    script = _started(nodes=1)
    reader = ChangeReader(script, *full_backup(script)).restart()
    reader.caught_up()
    reader.kill()
    script.fill(N1, 5)
    return script, reader


def test_a_reclaim_spares_a_change_reader_that_is_behind() -> None:
    script, reader = _with_a_reader_behind()
    reclaimed = _reclaim(script)
    assert not script.replica(N1).machine.compacted, "the change reader was cut off"
    assert (len(reclaimed["spared"]), reclaimed["cut_off"], reclaimed["kept"]) == (1, [], [])
    reader.restart().caught_up()
    assert _reclaim(script)["spared"] == []
    assert script.replica(N1).machine.compacted


@pytest.mark.parametrize("query", ["?force=1", ""], ids=["forced", "full"])
def test_a_reclaim_names_the_change_reader_that_it_cuts_off(query: str) -> None:
    script, _ = _with_a_reader_behind()
    if not query:
        leave_free(script.cluster, N1, FREE_BYTES_MIN // 2)
    reclaimed = _reclaim(script, query)
    assert (reclaimed["spared"], len(reclaimed["cut_off"])) == ([], 1)
    assert script.replica(N1).machine.compacted


def test_a_reclaim_names_the_node_that_is_down() -> None:
    script = _started()
    script.kill(N3)
    script.run(0.5)
    assert [each["problem"] for each in _reclaim(script)["nodes"]] == [None, None, "does not answer"]


@pytest.mark.parametrize("query", ["", "?id=", f"?id={'x' * 65}"])
def test_a_release_needs_the_id_of_its_backup(query: str) -> None:
    assert _started(nodes=1).ask(N1, "DELETE", f"/v1/backup/0/keepalive{query}").status == 400


def test_nothing_is_applied_while_the_engine_would_block_the_loop() -> None:
    script = _started(nodes=1)
    with patch.object(script.replica(N1).machine.engine, "is_stalled", lambda: True):
        put = script.send(N1, "PUT", "/v1/kv/k", b"v")
        script.run(1.0)
        assert not put.is_done
    script.run(0.1)
    assert put.status == 201


@pytest.mark.slow
def test_a_nearly_full_survivor_is_recovered_unless_the_copy_does_not_fit() -> None:
    script = _started()
    written = script.fill(N1, 5, value=VALUE)
    lose(script, N2, N3)
    leave_free(script.cluster, N1, 50_000)
    script.run(3.0)
    before = dict(script.process(N1).node.host.replicas)
    refusal = ask(script, "take", dead=DEAD)
    assert (refusal.status, b"n1 has no room" in refusal.body) == (409, True)
    assert script.process(N1).node.host.replicas == before
    leave_free(script.cluster, N1, FREE_BYTES_MIN - 200_000)
    script.run(1.5)
    recover(script)
    assert script.values(N1, written) == written
    assert script.put(N1, "more", "v").status == 507
    assert script.ask(N1, "DELETE", "/v1/kv/k0").status == 200


@pytest.mark.slow
def test_a_node_is_removed_although_all_disks_are_nearly_full() -> None:
    script = _started(nodes=4)
    script.kill(N3)
    for name in script.cluster.processes:
        leave_free(script.cluster, name, FREE_BYTES_MIN - 1)
    script.run(5.0)
    assert script.ask(N1, "DELETE", "/v1/nodes/n3?dead=1").status == 202


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_write_straight_after_a_reclaim_is_accepted(nodes: int) -> None:
    script = _started(nodes)
    script.fill(N1, 20, value=VALUE)
    script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*")
    # A full node first frees what it can by itself.
    for _ in range(3):
        for name in script.cluster.processes:
            leave_free(script.cluster, name, FREE_BYTES_MIN - 100_000)
        script.run(4.0)
    assert script.put(N1, "k", "v").status == 507
    assert not any(each["full"] for each in _reclaim(script)["nodes"])
    assert script.put(N1, "k", "v").status == 201


def test_a_read_that_waits_at_a_follower_whose_disk_runs_out_goes_to_the_leader() -> None:
    script = _started()
    assert script.put(N1, "k", "old").status == 201
    script.run(0.5)
    script.cut(N1, N3)
    assert script.put(N1, "k", "new").status == 200
    script.mend()
    script.sift(lambda _source, target, _message: target != N3)
    read = script.send(N3, "GET", "/v1/kv/k")
    script.run_until(lambda: bool(script.replica(N3).reads.indexed), 0.5, "the read waits for the write")
    script.process(N3).node.host.log.is_disk_full = True
    script.run_until(lambda: read.is_done, 0.5, "the read is answered")
    assert read.response.body == b"new"
