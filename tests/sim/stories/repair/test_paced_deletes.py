"""Deletes copy their values into the history, and the disk's guard keeps them from using the last byte."""

from unittest.mock import patch

import pytest

from kvstore.errors import DiskFull
from kvstore.node.replication import disk_guard
from kvstore.ports.redis.engine.commands import keys as redis_keys
from kvstore.ports.redis.service import sweeps
from kvstore.ports.redis.service.wire import Multi
from kvstore.store.stream import rows
from kvstore.types import NodeId
from tests.sim.clients.stream_clients import ChangeReader, full_backup
from tests.sim.runs.bad_day.full_disks import FREE_BYTES_MIN, has_run_out, leave_free, prepare
from tests.sim.stages.redis_stages import OK, multi
from tests.sim.stages.script import N1, N2, N3
from tests.sim.stages.standby import Standby, cut, keys
from tests.sim.world.large_values import values_in_heads

LARGE = "v" * 50_000


class SmallDisks(Standby):
    def start(self, *names: NodeId) -> None:
        prepare(self.cluster, 600.0)
        super().start(*names)

    def leave_free(self, byte_count: int, *names: NodeId) -> None:
        self.run(1.5)  # The tablets are flushed.
        # A full node first frees what it can by itself.
        for _ in range(3):
            for name in names or self.cluster.processes:
                leave_free(self.cluster, name, byte_count)
            self.run(2.5)

    def hold_deletes(self, name: NodeId) -> None:
        """As during a long rewrite."""
        manual_compaction = self.process(name).node.disk.manual_compaction
        manual_compaction.sweep, manual_compaction.holds_deletes = lambda: None, True
        self.run(1.2)


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes", [FREE_BYTES_MIN - 1, FREE_BYTES_MIN * 3 // 2])
@values_in_heads
def test_flushdb_deletes_more_than_the_disk_has_free(free_bytes: int) -> None:
    script = SmallDisks(nodes=1)
    for number in range(30):
        script.say(N1, f"SET {number} {LARGE}")
    script.leave_free(free_bytes)
    with patch.object(sweeps, "SLICE_BYTES_MAX", 1), patch.object(redis_keys, "_FLUSHED_BYTES_MAX", 60_000):
        assert script.say(N1, "FLUSHDB") == OK
        script.run_until(lambda: not script.replica(N1).machine.key_count, 90.0, "the keys are deleted")
    script.run(2.0)
    assert not has_run_out(script.cluster)


@values_in_heads
def test_an_atomic_delete_that_cannot_fit_is_refused() -> None:
    script = SmallDisks(nodes=1)
    script.fill(N1, 10, value=LARGE)
    script.say(N1, f"SET a {10 * LARGE}")
    script.leave_free(FREE_BYTES_MIN + 100_000)
    with patch.object(disk_guard, "READ_BYTES", 100_000):
        refusal = script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*")
    assert (refusal.status, b"delete fewer keys" in refusal.body) == (507, True)
    assert script.say(N1, "DEL a").startswith(b"-OOM deleted values")
    assert script.ask(N1, "DELETE", "/v1/kv/k0").status == 200


@values_in_heads
def test_a_touch_whose_copy_cannot_fit_is_refused() -> None:
    script, lengths = SmallDisks(nodes=1), {"small": 1, "large": 500_000}
    for key, length in lengths.items():
        script.put(N1, key, "v" * length)
    script.leave_free(FREE_BYTES_MIN - 1)
    touched = [script.ask(N1, "POST", f"/v1/keys/{key}/touch", b'{"ttl": 60}') for key in lengths]
    assert [each.status for each in touched] == [200, 507]


@values_in_heads
def test_while_large_deletes_wait_small_ones_keepalives_and_compaction_go_on() -> None:
    script = SmallDisks(nodes=1)
    script.fill(N1, 1, value=LARGE)
    script.put(N1, "small", "v")
    script.json("POST", "/v1/leases", {"id": "l", "ttl": "20s"})
    script.leave_free(FREE_BYTES_MIN // 2)
    script.hold_deletes(N1)
    large = script.send(N1, "DELETE", "/v1/kv/k0")
    assert script.ask(N1, "DELETE", "/v1/kv/small").status == 200
    assert script.ask(N1, "PUT", "/v1/leases/l/keepalive").status == 200
    assert script.json("POST", "/v1/cluster/reclaim")["kept"] == []
    assert not large.is_done
    script.run(5.0)
    assert (large.status, script.get(N1, "k0").status) == (429, 200)


@pytest.mark.slow
@values_in_heads
def test_a_held_delete_follows_the_leadership() -> None:
    script = SmallDisks()
    script.fill(N1, 1, value=LARGE)
    script.leave_free(3 * FREE_BYTES_MIN, N3)
    script.hold_deletes(N3)
    delete = script.send(N1, "DELETE", "/v1/kv/k0")
    script.run(0.2)
    script.lead(N2)
    assert not delete.is_done
    script.process(N3).node.disk.manual_compaction.holds_deletes = False
    script.run(1.5)
    assert delete.status == 200


@pytest.mark.slow
@values_in_heads
def test_a_majority_with_room_does_not_wait_long_for_one_node() -> None:
    script = SmallDisks()
    script.fill(N1, 1, value=LARGE)
    script.leave_free(FREE_BYTES_MIN // 2, N3)
    script.hold_deletes(N3)
    assert script.ask(N1, "DELETE", "/v1/kv/k0").status == 429
    script.run(6.0)
    assert script.ask(N1, "DELETE", "/v1/kv/k0").status == 200


def test_a_delete_of_large_values_needs_no_room_for_them() -> None:
    script = SmallDisks(nodes=1)
    script.fill(N1, 10, value=LARGE)
    script.leave_free(FREE_BYTES_MIN // 2)
    assert script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*").status == 200
    script.run(2.0)
    assert not has_run_out(script.cluster)


def test_a_full_standby_takes_deletes_and_the_smaller_puts_beside_them() -> None:
    script = SmallDisks(nodes=1)
    script.claim()
    script.feed(keys(("a", LARGE), ("b", LARGE)), cut(1))
    script.leave_free(FREE_BYTES_MIN // 2)
    [growing] = script.steps(keys(("c", "v")), cut(2))
    assert script.step(growing)["status"] == 507
    script.claim()
    script.feed(keys(("c", "v"), ("a", None)), cut(3))
    assert list(script.listed()) == ["b", "c"]
    [growing] = script.steps(keys(("d", LARGE)), cut(4))
    assert script.step(growing)["status"] == 507


@pytest.mark.slow
def test_a_full_standby_that_is_far_behind_takes_the_deletes_of_all_keys() -> None:
    source, standby = SmallDisks(nodes=1), SmallDisks(nodes=1)
    source.fill(N1, 2, value=LARGE)
    position, copy = full_backup(source)
    standby.claim()
    standby.feed(keys(*copy.rows.values()), cut(1))
    standby.leave_free(FREE_BYTES_MIN // 2)
    source.fill(N1, 20, value=LARGE)
    assert source.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*").status == 200
    source.put(N1, "after", "v")
    # The puts are on earlier pages than their deletions.
    with patch.object(rows, "SLICE_WORK", rows.PUT_WORK):
        reader = ChangeReader(source, position, copy).restart()
        reader.caught_up()
    standby.feed(*reader.items)
    assert standby.listed() == {"after": "v"}


def test_a_full_standby_tells_clients_that_it_is_read_only() -> None:
    script = SmallDisks(nodes=1)
    script.claim()
    script.feed(cut(1))
    script.leave_free(FREE_BYTES_MIN // 2)
    assert script.json("PUT", "/v1/kv/k", "v")["code"] == "read-only"


def test_a_node_is_not_ready_while_a_replica_cannot_apply() -> None:
    script = SmallDisks(nodes=1)
    with patch.object(script.replica(N1).machine.engine, "write", side_effect=DiskFull("no space")):
        script.send(N1, "PUT", "/v1/kv/k", b"v")
        script.run(0.5)
        answer = script.ask(N1, "GET", "/readyz?verbose=1")
    assert (answer.status, b"shards [0] cannot apply" in answer.body) == (503, True)
    script.run(1.0)
    assert script.ask(N1, "GET", "/readyz").status == 200


@pytest.mark.slow
def test_queues_are_drained_on_a_full_disk() -> None:
    script = SmallDisks()
    script.say(N1, "XGROUP CREATE x g 0 MKSTREAM")
    for number in range(1, 11):
        script.replies(script.begin(N1, f"RPUSH l {number}", f"XADD x {number} f v"))
    script.leave_free(FREE_BYTES_MIN - 1)
    for number in range(1, 11):
        moves = [
            "BLMOVE l own LEFT LEFT 1",
            f"LREM own 1 {number}",
            "XREADGROUP GROUP g a COUNT 1 STREAMS x >",
        ]
        claims = [
            f"XCLAIM x g b 0 {number}",
            "XAUTOCLAIM x g c 0 0",
            f"XACK x g {number}",
            f"XDEL x {number}",
        ]
        assert not [each for each in script.replies(script.begin(N2, *moves, *claims)) if each[:1] == b"-"]
    assert script.replies(script.begin(N2, "EXISTS l own", "XLEN x")) == [b":0\r\n"] * 2
    assert script.say(N2, "RPUSH l new").startswith(b"-OOM")


@pytest.mark.slow
def test_a_script_or_multi_may_add_data_on_a_full_disk_only_if_it_takes_an_item() -> None:
    script = SmallDisks(nodes=1)
    script.replies(script.begin(N1, "RPUSH l 1 2 3 4 5 6", "ZADD z 1 a 2 b", "SADD s a"))
    script.leave_free(FREE_BYTES_MIN - 1)
    note = "APPEND notes " + "v" * 500
    fetch = "EVAL return(redis.call('sadd','own',redis.call('lpop','l'))) 0"
    takes = ("RPOPLPUSH l active", "ZPOPMIN z", "ZREM z b", "SREM s a")
    for step in (fetch, *(multi(take, note) for take in takes)):
        taken, added = script.replies(script.begin(N1, step, note))
        assert (taken[:2], added[:4]) == (b":1" if step is fetch else b"*2", b"-OOM"), step
    for other in ("LPOP missing", "LREM l 1 missing", "LTRIM l 1 -1", "RENAME notes new"):
        assert script.say(N1, multi(note, other)).startswith(b"-OOM"), other
    assert script.say(N1, multi("LPOP l", f"SETRANGE large {FREE_BYTES_MIN} v")).startswith(b"-OOM")
    assert script.say(N1, "LLEN l") == b":4\r\n"


@pytest.mark.slow
def test_endless_moves_leave_room_for_deletes() -> None:
    script = SmallDisks(nodes=1)
    script.say(N1, "RPUSH 0 " + "v" * 1900)
    script.leave_free(FREE_BYTES_MIN - 1)
    count, replies = 0, []
    for _ in range(800):
        replies.append(script.say(N1, f"LMOVE {count} {count + 1} LEFT LEFT")[:4])
        count += replies[-1] != b"-OOM"
        script.run(0.05)
    assert (replies[0], set(replies[-50:])) == (b"$190", {b"-OOM"})
    assert script.say(N1, f"DEL {count}") == b":1\r\n"
    assert not has_run_out(script.cluster)


def celery_job(number: int) -> str:
    return f'{{"body":"{"v" * 1900}","properties":{{"delivery_tag":"t{number}"}}}}'


def celery_record(number: int) -> Multi:
    return multi(f"ZADD index 1 t{number}", f"HSET held t{number} [{celery_job(number)}]")


def test_celery_records_a_job_that_it_popped_before_the_disk_filled_and_the_leader_changed() -> None:
    script = SmallDisks()
    script.lead(N1)
    script.say(N2, f"LPUSH jobs {celery_job(0)}")
    assert b"t0" in script.say(N2, "BRPOP jobs 1")
    script.lead(N3)
    script.leave_free(FREE_BYTES_MIN - 1)
    for other in (f"LPUSH jobs {celery_job(1)}", multi("ZADD index 1 t1", "HSET held t1 other")):
        assert script.say(N2, other).startswith(b"-OOM")
    assert script.say(N2, celery_record(0)) == b"*2\r\n:1\r\n:1\r\n", "the popped job is lost"


def test_celery_gets_no_job_once_the_margin_is_used_up_but_records_the_one_that_it_has() -> None:
    script = SmallDisks(nodes=1)
    script.say(N1, f"LPUSH jobs {celery_job(0)} {celery_job(1)}")
    script.say(N1, "LPUSH other a b")
    script.leave_free(FREE_BYTES_MIN - 1)
    assert b"t0" in script.say(N1, "BRPOP jobs 1")
    with patch.object(disk_guard.DiskGuard, "admits_move", return_value=False):
        assert script.say(N1, "BRPOP jobs 1").startswith(b"-OOM"), "a job is handed out without room"
        assert script.say(N1, celery_record(0)).startswith(b"*2")
        assert script.replies(script.begin(N1, "LLEN jobs", "RPOP other")) == [b":1\r\n", b"$1\r\na\r\n"]


@pytest.mark.slow
def test_celery_loses_no_job_of_a_backlog_that_outlasts_the_margin() -> None:
    script, count = SmallDisks(nodes=1), 400
    for number in range(count):
        script.say(N1, f"LPUSH jobs {celery_job(number)}")
    script.leave_free(FREE_BYTES_MIN // 2)
    taken = 0
    while (popped := script.say(N1, "BRPOP jobs 1")).startswith(b"*2"):
        assert script.say(N1, celery_record(taken)).startswith(b"*2"), "the popped job is lost"
        taken += 1
        script.run(0.05)
    assert (popped[:4], taken > 0) == (b"-OOM", True)
    assert script.say(N1, "LLEN jobs") == b":%d\r\n" % (count - taken)
    assert not has_run_out(script.cluster)
