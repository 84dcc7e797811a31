"""Disk maintenance: when tablets are flushed, how far logs are cut, and the effects of a full or dead
disk."""

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.errors import DiskFull, Fatal
from kvstore.node.disk.maintenance import Maintenance, MaintenanceSettings
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.types import Incarnation, LogIndex, ShardId
from tests.support.host_group import N1, SHARD, HostedNode, HostGroup, ignore

FIRST = Incarnation(1)


class MaintainedNode:
    """One node whose maintenance has not been started yet."""

    def __init__(self, shards: int = 1, **settings: Any) -> None:
        self.group = HostGroup(nodes=1, shards=shards)
        self.node: HostedNode = self.group.lead(N1, *range(shards))
        self.node.files.mkdirs("/data")
        self.read_only: list[bool] = []
        self.maintenance = Maintenance(
            self.node.host,
            self.node.log,
            self.node.files,
            "/data",
            MaintenanceSettings(**settings),
            on_read_only=self.read_only.append,
            pins=dict,
            on_long_pin=ignore,
            halted=tuple,
            are_buffers_filling=bool,
        )

    @property
    def replica(self) -> Replica:
        return self.node.replica()

    def fill(self, count: int, value_bytes: int = 1000, shard: int = 0) -> None:
        for number in range(count):
            op = commands.put(b"k%d" % number, bytes(value_bytes))
            self.group.write(N1, op, shard=shard).wait()

    def flush(self, replica: Replica | None = None) -> None:
        self.maintenance.flush(replica or self.replica)
        self.group.run(0.1)


def failing_flush(replica: Replica, error: BaseException) -> None:
    def flush() -> Callable[[], LogIndex]:
        def work() -> LogIndex:
            raise error

        return work

    replica.machine.flush = flush  # type: ignore[method-assign]


class TestFlushing:
    def test_a_flush_makes_durable_what_was_applied_when_it_began(self) -> None:
        maintained = MaintainedNode()
        maintained.fill(3)
        applied = maintained.replica.machine.applied
        maintained.maintenance.flush(maintained.replica)
        assert maintained.maintenance.flushing
        assert maintained.replica.machine.durable_applied < applied
        maintained.group.run(0.1)
        assert maintained.replica.machine.durable_applied == applied
        assert (maintained.maintenance.flushing, maintained.replica.disk.unflushed_bytes) == (set(), 0)

    def test_filling_buffers_flush_the_tablets_that_have_waited_longest(self) -> None:
        maintained = MaintainedNode(shards=4)
        replicas = [maintained.node.host.replicas[ShardId(shard)] for shard in range(3)]
        maintained.flush(replicas[0])
        maintained.flush(replicas[2])
        for shard in range(3):
            maintained.fill(1, shard=shard)
        maintained.maintenance.are_buffers_filling = lambda: True
        maintained.maintenance.start()
        maintained.group.run(1.5)
        assert [replica.disk.unflushed_bytes > 0 for replica in replicas] == [True, False, True]

    def test_one_flush_at_a_time(self) -> None:
        maintained = MaintainedNode()
        maintained.fill(1)
        disk = maintained.node.disk
        disk.hung_thread, disk.hung_until = "store", maintained.group.world.now + 1.0
        maintained.maintenance.flush(maintained.replica)
        maintained.fill(1)
        unflushed = maintained.replica.disk.unflushed_bytes
        assert unflushed
        maintained.maintenance.flush(maintained.replica)
        assert maintained.replica.disk.unflushed_bytes == unflushed

    def test_a_round_flushes_what_has_grown_by_its_share_of_the_bound(self) -> None:
        maintained = MaintainedNode(shards=2, unflushed_bytes_max=8_000)
        maintained.fill(6, shard=0)
        maintained.fill(2, shard=1)
        maintained.maintenance.start()
        maintained.group.run(1.5)
        assert maintained.node.replica(0).disk.unflushed_bytes == 0
        assert maintained.node.replica(1).disk.unflushed_bytes > 2_000

    def test_a_round_flushes_what_has_waited_long(self) -> None:
        maintained = MaintainedNode(flush_after_s=5.0)
        maintained.fill(1)
        maintained.flush()
        maintained.fill(1)
        maintained.maintenance.start()
        maintained.group.run(4.0)
        assert maintained.replica.disk.unflushed_bytes
        maintained.group.run(2.0)
        assert not maintained.replica.disk.unflushed_bytes

    def test_a_long_log_makes_all_replicas_flush(self) -> None:
        maintained = MaintainedNode(segments_max=3)
        maintained.fill(1)
        maintained.node.log.segment_count = 4
        maintained.maintenance.start()
        maintained.group.run(1.2)
        assert not maintained.replica.disk.unflushed_bytes

    def test_nothing_to_flush_costs_no_flush(self) -> None:
        maintained = MaintainedNode(flush_after_s=0.1)
        maintained.fill(1)
        maintained.flush()
        failing_flush(maintained.replica, Fatal("must not be asked"))
        maintained.maintenance.start()
        maintained.group.run(3.0)
        assert not maintained.node.fatal

    def test_pitfall_13_a_full_disk_is_tried_again_and_no_reason_to_stop(self) -> None:
        maintained = MaintainedNode()
        maintained.fill(2)
        unflushed = maintained.replica.disk.unflushed_bytes
        failing_flush(maintained.replica, DiskFull("no space"))
        maintained.flush()
        assert maintained.replica.disk.unflushed_bytes == unflushed
        assert not maintained.maintenance.flushing
        assert not maintained.node.fatal
        del maintained.replica.machine.flush
        maintained.flush()
        assert maintained.replica.machine.durable_applied == maintained.replica.machine.applied

    def test_any_other_failure_ends_the_node(self) -> None:
        maintained = MaintainedNode()
        failing_flush(maintained.replica, Fatal("dead disk"))
        maintained.flush()
        assert [str(error) for error in maintained.node.fatal] == ["dead disk"]

    def test_a_stopped_node_is_left_alone(self) -> None:
        maintained = MaintainedNode(unflushed_bytes_max=1)
        maintained.fill(1)
        maintained.maintenance.start()
        maintained.node.host.stop()
        maintained.group.run(3.0)
        assert maintained.replica.disk.unflushed_bytes
        assert maintained.read_only == []


class TestCutting:
    def test_the_log_is_never_cut_above_what_a_flush_has_made_durable(self) -> None:
        maintained = MaintainedNode(memory_log_bytes_max=0)
        maintained.fill(5)
        maintained.maintenance.cut(maintained.replica)
        assert maintained.replica.core.first_index == 1
        maintained.flush()
        durable = maintained.replica.machine.durable_applied
        maintained.fill(5)
        maintained.maintenance.cut(maintained.replica)
        assert maintained.replica.core.first_index == durable + 1

    def test_what_slow_peers_may_need_is_kept_within_the_budget(self) -> None:
        maintained = MaintainedNode(memory_log_bytes_max=4_000)
        maintained.fill(10)
        maintained.flush()
        core = maintained.replica.core
        held = core.log.bytes_held
        assert 2_500 < held <= 4_000
        assert core.first_index > 1

    def test_the_budget_is_shared_by_all_replicas(self) -> None:
        maintained = MaintainedNode(shards=4, memory_log_bytes_max=16_000)
        maintained.fill(10)
        maintained.flush()
        assert maintained.replica.core.log.bytes_held <= 4_000

    def test_pitfall_18_a_snapshot_under_way_pins_what_follows_it(self) -> None:
        maintained = MaintainedNode(memory_log_bytes_max=0)
        maintained.maintenance.pins = lambda: {SHARD: LogIndex(3)}
        maintained.fill(10)
        maintained.flush()
        assert maintained.replica.core.first_index == 4
        maintained.maintenance.pins = dict
        maintained.maintenance.cut(maintained.replica)
        assert maintained.replica.core.first_index > 10

    @pytest.mark.parametrize(("bytes_max", "is_long"), [(100, True), (1 << 20, False)])
    def test_pitfall_18_a_pin_that_holds_too_much_is_reported(self, bytes_max: int, is_long: bool) -> None:
        maintained = MaintainedNode(pinned_log_bytes_max=bytes_max)
        maintained.maintenance.pins = lambda: {SHARD: LogIndex(3)}
        reported: list[object] = []
        maintained.maintenance.on_long_pin = reported.append
        maintained.fill(10)
        maintained.flush()
        assert reported == [maintained.replica] * is_long

    def test_a_machine_that_was_replaced_meanwhile_cuts_nothing(self) -> None:
        maintained = MaintainedNode(memory_log_bytes_max=0)
        maintained.fill(5)
        maintained.maintenance.flush(maintained.replica)
        old = maintained.replica.machine
        maintained.replica.machine = type(old)(old._engine)
        maintained.group.run(0.1)
        assert old.durable_applied > 0
        assert maintained.replica.core.first_index == 1


class TestReclaiming:
    def test_the_log_learns_what_each_replica_still_needs(self) -> None:
        maintained = MaintainedNode(shards=2, memory_log_bytes_max=0)
        maintained.fill(5)
        maintained.flush()
        maintained.fill(2)
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        [needed] = maintained.node.log.reclaimed
        assert needed == {
            (SHARD, FIRST): maintained.replica.machine.durable_applied + 1,
            (ShardId(1), FIRST): 1,
        }

    def test_a_halted_replica_is_not_named_and_so_keeps_all_it_has(self) -> None:
        maintained = MaintainedNode(shards=2)
        maintained.node.host.halt(maintained.replica, "damaged")
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        assert [set(needed) for needed in maintained.node.log.reclaimed] == [{(ShardId(1), FIRST)}]

    def test_a_halted_replica_needs_what_no_flush_covers_and_is_not_waited_for(self) -> None:
        maintained = MaintainedNode(shards=2)
        maintained.fill(3)
        maintained.flush()
        maintained.fill(2)
        halted = maintained.replica
        maintained.node.host.halt(halted, "damaged")
        maintained.maintenance.halted = lambda: [halted]
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        [needed] = maintained.node.log.reclaimed
        assert needed == {
            (SHARD, FIRST): halted.machine.durable_applied + 1,
            (ShardId(1), FIRST): 1,
        }
        assert needed[SHARD, FIRST] == halted.machine.applied - 1
        assert maintained.node.log.idle == {(SHARD, FIRST)}

    def test_a_long_log_is_cut_without_a_pause(self) -> None:
        maintained = MaintainedNode(segments_max=3)
        maintained.node.log.more_to_reclaim = 4
        maintained.node.log.segment_count = 4
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        assert len(maintained.node.log.reclaimed) == 5
        maintained.node.log.more_to_reclaim = 4
        maintained.node.log.segment_count = 3
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        assert len(maintained.node.log.reclaimed) == 6

    def test_one_at_a_time_and_in_the_order_of_the_log(self) -> None:
        maintained = MaintainedNode()
        maintained.maintenance.reclaim()
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        assert len(maintained.node.log.reclaimed) == 2

    def test_a_single_segment_is_not_worth_it(self) -> None:
        maintained = MaintainedNode()
        maintained.maintenance.start()
        maintained.group.run(2.5)
        assert maintained.node.log.reclaimed == []
        maintained.node.log.segment_count = 2
        maintained.group.run(1.0)
        assert maintained.node.log.reclaimed

    def test_at_rest_nobody_looks_again_until_something_is_flushed_or_a_segment_begins(self) -> None:
        maintained = MaintainedNode(flush_after_s=1.5, memory_log_bytes_max=0)
        maintained.node.log.segment_count = 2
        maintained.maintenance.start()
        maintained.group.run(3.5)
        assert len(maintained.node.log.reclaimed) == 1
        maintained.fill(3)
        maintained.group.run(4.0)
        assert len(maintained.node.log.reclaimed) == 2
        maintained.node.log.segment_count = 3
        maintained.group.run(4.0)
        assert len(maintained.node.log.reclaimed) == 3

    def test_what_a_full_disk_left_undone_is_tried_again(self) -> None:
        maintained = MaintainedNode()
        maintained.node.log.segment_count = 2
        maintained.node.log.failure = DiskFull("full")
        maintained.maintenance.start()
        maintained.group.run(2.5)
        assert maintained.node.log.reclaimed

    @pytest.mark.parametrize(("error", "is_fatal"), [(DiskFull("full"), False), (Fatal("dead"), True)])
    def test_only_a_full_disk_is_forgiven(self, error: BaseException, is_fatal: bool) -> None:
        maintained = MaintainedNode()
        maintained.node.log.failure = error
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        assert bool(maintained.node.fatal) is is_fatal
        maintained.maintenance.reclaim()
        maintained.group.run(0.1)
        assert len(maintained.node.log.reclaimed) == 1


class TestWatching:
    @pytest.mark.parametrize("yields", [False, True])
    def test_a_filling_disk_shortens_a_long_log_only_if_history_yields(self, yields: bool) -> None:
        maintained = MaintainedNode(free_bytes_min=1000, history_yields=yields)
        maintained.node.log.segment_count, maintained.maintenance.free_bytes = 4, 1500
        maintained.fill(5)
        first = maintained.replica.core.first_index
        maintained.flush()
        assert (maintained.replica.core.first_index > first) == yields

    def test_pitfall_13_writes_that_grow_stop_before_the_disk_is_full_and_go_on_after(self) -> None:
        maintained = MaintainedNode(free_bytes_min=1000)
        maintained.node.files.capacity_bytes = 10_000
        maintained.maintenance.start()
        maintained.group.run(1.5)
        assert maintained.maintenance.free_bytes == 10_000
        maintained.node.files.capacity_bytes = 999
        maintained.group.run(1.0)
        maintained.node.files.capacity_bytes = None
        maintained.group.run(1.0)
        assert maintained.read_only == [False, True, False]

    def test_a_disk_that_cannot_be_asked_changes_nothing(self, monkeypatch: pytest.MonkeyPatch) -> None:
        maintained = MaintainedNode()

        def fail(path: str) -> int:
            raise OSError("gone")

        monkeypatch.setattr(maintained.node.files, "free_bytes", fail)
        maintained.maintenance.start()
        maintained.group.run(2.5)
        assert maintained.read_only == []
        assert not maintained.node.fatal

    def test_a_slow_answer_is_waited_for(self) -> None:
        maintained = MaintainedNode()
        maintained.node.disk.hung_until = maintained.group.world.now + 5.0
        maintained.maintenance.start()
        maintained.group.run(4.0)
        assert maintained.read_only == []
        maintained.group.run(2.0)
        assert len(maintained.read_only) <= 2
