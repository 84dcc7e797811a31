"""Old versions give way before filling disks refuse writes, and only then."""

import logging
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.backup_format import reader
from kvstore.errors import OutcomeUnknown
from kvstore.node.disk import history_room
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.server.scrape import fill_disk_use
from kvstore.service.backup.changes import Changes
from kvstore.types import NodeId
from tests.sim.clients.stream_clients import ChangeReader, full_backup
from tests.sim.runs.bad_day import full_disks
from tests.sim.runs.bad_day.full_disks import FREE_BYTES_MIN, VALUE, leave_free
from tests.sim.stages.change_stream import assert_like_a_backup, followed
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.cluster import DATA

WRITES_PER_S = 5
SPARE_BYTES = 2 * FREE_BYTES_MIN
COUNT = 2 * SPARE_BYTES // len(VALUE)
"""So many overwrites leave twice the history that a small disk has room for."""


@pytest.fixture(autouse=True)
def _small_sizes():
    with _scaled():
        yield


def _scaled():
    """A planted bug runs its test without fixtures."""
    return patch.object(history_room, "COUNTED_TABLET_BYTES", len(VALUE))


def _started(*small: NodeId, nodes: int = 3, shards: int = 1, **history) -> Script:
    script = Script(nodes=nodes, shards=shards)
    cluster = script.cluster
    full_disks.prepare(cluster, 600.0)
    cluster.config = replace(cluster.config, history=replace(cluster.config.history, **history))
    cluster.maintenance = replace(cluster.maintenance, memory_log_bytes_max=50_000, segments_max=1)
    script.start()
    script.lead(N1)
    for name in small:
        leave_free(cluster, name, FREE_BYTES_MIN + SPARE_BYTES)
    return script


def _overwrite(script: Script, count: int = COUNT, key: str = "page") -> set[int]:
    """Returns the statuses of the refusals."""
    statuses = set()
    for _ in range(count):
        statuses.add(script.put(N1, key, VALUE).status)
        script.run(1 / WRITES_PER_S)
    return statuses - {200, 201}


def _machine(script: Script, shard: int = 0):
    return script.replica(N1, shard).machine


def test_a_steady_load_sees_no_refusal(caplog) -> None:
    with caplog.at_level(logging.INFO, history_room.log.name):
        script = _started(N1, nodes=1)
        assert not _overwrite(script), "writes are refused"
    assert SPARE_BYTES / 8 < _machine(script).history_bytes() < SPARE_BYTES
    assert len([each for each in caplog.messages if "dropped early" in each]) == 1
    fill_disk_use(metrics := NodeMetrics(), script.process(N1).node)
    live, history, log = (metrics.disk_used_bytes.of(kind).value for kind in ("live", "history", "log"))
    assert history > max(live, SPARE_BYTES / 8)
    files = script.cluster.machines[N1].files
    assert live + history + log == pytest.approx(files.capacity_bytes - files.free_bytes(DATA), rel=0.2)
    assert (metrics.history_lowered.of().value, metrics.history_lowered_bytes.of("0").value > 0) == (1, True)


def test_a_burst_is_refused_before_it_takes_the_room_for_a_flush(caplog) -> None:
    script = _started(N1, nodes=1)
    script.run(1.6)  # The node measures its small disk.
    statuses = set()
    for _ in range(COUNT):
        statuses.add(script.put(N1, "page", VALUE).status)
        script.run(0.002)
    assert statuses - {200, 201} == {507}
    assert not [each for each in caplog.messages if "for now" in each]
    script.run(15)
    assert not _overwrite(script, 1)


@pytest.mark.slow
def test_history_fills_the_disk_if_it_may_not_yield() -> None:
    script = _started(N1, nodes=1, yields=False)
    assert _overwrite(script) == {507}
    assert not _machine(script).compacted


@pytest.mark.slow
def test_history_is_kept_while_a_connected_majority_has_room() -> None:
    script = _started(N3)
    assert not _overwrite(script, COUNT * 3 // 8)
    assert not _machine(script).compacted
    script.kill(N2)
    assert not _overwrite(script)
    assert _machine(script).compacted
    script.check()


@pytest.mark.slow
def test_a_new_leader_goes_on_and_lifts_the_bound_when_there_is_room() -> None:
    script = _started(N1, N2, N3, bytes=1 << 30)
    assert not _overwrite(script, COUNT // 2)
    script.lead(N2)
    assert not _overwrite(script, COUNT // 2)
    assert _machine(script).lowered_history_bytes_max
    for machine in script.cluster.machines.values():
        machine.files.capacity_bytes = None
    script.run(history_room.ALLOWANCE_S + 3)
    compacted = _machine(script).compacted
    assert (_machine(script).lowered_history_bytes_max, _machine(script).history_bytes_max) == (0, 1 << 30)
    assert not _overwrite(script, COUNT // 2)
    assert _machine(script).compacted == compacted
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize(("lacking_bytes", "helps"), [(100_000, True), (FREE_BYTES_MIN - 200_000, False)])
def test_a_disk_that_other_files_fill_drops_history_only_if_that_helps(lacking_bytes, helps) -> None:
    script = _started(nodes=1)
    _overwrite(script, 50)
    script.run(10.0)
    leave_free(script.cluster, N1, FREE_BYTES_MIN - lacking_bytes)
    script.run(15.0)
    assert (bool(_machine(script).compacted), script.put(N1, "k", "v").status < 300) == (helps, helps)


@pytest.mark.slow
@pytest.mark.parametrize(
    "piece_bytes", [history_room.PIECE_BYTES, FREE_BYTES_MIN // 8], ids=["small", "large"]
)
def test_a_rewrite_waits_until_the_history_that_it_copies_fits(piece_bytes) -> None:
    script = _started(N1, nodes=1)
    _overwrite(script, COUNT // 2)
    files, machine, rooms = script.cluster.machines[N1].files, _machine(script), []
    free_bytes, files.capacity_bytes = machine.history_bytes() * 3 // 4, None

    def rewrite(*_, **__) -> None:
        rooms.append(free_bytes - machine.history_bytes())

    with (
        patch.object(history_room, "PIECE_BYTES", piece_bytes),
        patch.object(files, "free_bytes", return_value=free_bytes),
        patch.object(machine.engine, "rewrite", rewrite),
    ):
        script.run(15.0)
    assert min(rooms) > 0


@pytest.mark.slow
def test_rewrites_do_not_wait_for_history_that_a_backup_keeps() -> None:
    script = _started(nodes=1)
    _overwrite(script, 1)
    script.ask(N1, "POST", "/v1/backup?id=b")
    _overwrite(script, 80)
    files, machine = script.cluster.machines[N1].files, _machine(script)
    with patch.object(files, "free_bytes", return_value=machine.history_bytes() * 3 // 4):
        script.run(5.0)
        assert 0 < machine.lowered_history_bytes_max < machine.history_bytes()
        with patch.object(script.process(N1).node.disk.manual_compaction, "rewrite") as rewrite:
            assert script.ask(N1, "DELETE", "/v1/kv/page").status == 200
            script.run(5.0)
    assert rewrite.called


@pytest.mark.slow
def test_rewrites_do_not_wait_for_history_that_a_majority_has_room_for() -> None:
    script = _started(N1, N2, N3)
    _overwrite(script, COUNT // 2)
    script.run(10.0)
    replica, room = script.replica(N3), script.process(N3).node.disk.manual_compaction._room
    machine, free_bytes = replica.machine, replica.machine.history_bytes() // 2
    with patch.object(script.cluster.machines[N3].files, "free_bytes", return_value=free_bytes):
        script.run(15.0)
    assert machine.lowered_history_bytes_max
    assert not room.must_drop_more(replica, free_bytes)


def _rewrites_under_light_load(live_count: int, spare_bytes: int, count: int) -> int:
    """Overwrites a value each second on a disk that is short of space."""
    script = _started(nodes=1)
    script.fill(N1, live_count, value=VALUE)
    script.ask(N1, "POST", "/v1/cluster/reclaim")
    _overwrite(script, 8)
    script.run(10.0)
    leave_free(script.cluster, N1, FREE_BYTES_MIN + spare_bytes)
    engine = _machine(script).engine
    with patch.object(engine, "rewrite", wraps=engine.rewrite) as rewrite:
        for _ in range(count):
            assert script.put(N1, "page", VALUE[:1500]).status == 200
            script.run(1.0)
    assert _machine(script).lowered_history_bytes_max
    return rewrite.call_count


@pytest.mark.slow
def test_a_tablet_is_rewritten_early_only_once_that_frees_enough() -> None:
    assert 1 <= _rewrites_under_light_load(115, FREE_BYTES_MIN * 3 // 2 - 100_000, 40) <= 4


@pytest.mark.slow
def test_a_tablet_is_not_rewritten_early_if_its_copy_would_fill_the_disk() -> None:
    assert not _rewrites_under_light_load(150, FREE_BYTES_MIN * 5 // 4, 25)


@pytest.mark.slow
def test_the_bound_outlasts_a_short_while_with_more_room() -> None:
    script = _started(N1, nodes=1)
    _overwrite(script, COUNT // 2)
    leave_free(script.cluster, N1, 4 * SPARE_BYTES)
    script.run(history_room.LINGER_S / 2)
    assert _machine(script).lowered_history_bytes_max
    script.run(history_room.LINGER_S)
    assert not _machine(script).lowered_history_bytes_max


@pytest.mark.slow
def test_a_quiet_shard_keeps_its_history_and_holds_no_long_log() -> None:
    script = _started(N1, nodes=1, shards=2)
    _overwrite(script, 10, script.cluster.key_in(1, "quiet"))
    assert not _overwrite(script, key=script.cluster.key_in(0, "hot"))
    assert _machine(script, 0).compacted
    assert not _machine(script, 1).compacted


@pytest.mark.slow
def test_a_backup_keeps_what_it_has_pinned() -> None:
    script = _started(N1, nodes=1)
    _overwrite(script, 1)
    script.ask(N1, "POST", "/v1/backup?id=b")
    assert _overwrite(script, COUNT * 5 // 8) == {507}
    assert script.ask(N1, "GET", "/v1/kv/page?revision=1").status == 200
    script.ask(N1, "DELETE", "/v1/backup/0/keepalive?id=b")
    script.run(10.0)
    assert not _overwrite(script, 10)


@pytest.mark.slow
def test_the_pin_of_a_change_reader_advances_by_bytes() -> None:
    with _scaled(), patch.object(reader, "RENEW_BYTES", 5 * len(VALUE)):
        script = _started(N1, nodes=1)
        change_reader = followed(script)
        assert not _overwrite(script), "writes are refused"
        assert_like_a_backup(change_reader)


@pytest.mark.slow
@pytest.mark.parametrize("starts_when_full", [False, True])
def test_a_full_disk_drops_nothing_early_that_a_change_reader_has_not_read(starts_when_full) -> None:
    script = _started()
    change_reader = ChangeReader(script, *full_backup(script))
    if starts_when_full:
        leave_free(script.cluster, N3, FREE_BYTES_MIN - 1)
        script.run(3.0)
    change_reader.restart(reads=False)
    script.run(1.0)
    change_reader.kill()
    _overwrite(script, 40)
    script.run(10.0)
    for name in (N1, N2, N3):
        leave_free(script.cluster, name, FREE_BYTES_MIN - 100_000)
    script.run(10.0)
    assert 0 < _machine(script).lowered_history_bytes_max < _machine(script).history_bytes()
    with patch.object(reader, "RENEW_BYTES", 5 * len(VALUE)):
        change_reader.restart().caught_up()
        script.run(10.0)
    assert _machine(script).compacted


@pytest.mark.slow
def test_a_change_reader_that_a_full_disk_has_cut_off_keeps_no_new_history() -> None:
    script = _started(nodes=1, revisions=8)
    change_reader = followed(script, reads=False)
    script.run(1.0)
    change_reader.kill()
    _overwrite(script, 20)
    leave_free(script.cluster, N1, FREE_BYTES_MIN - 1)
    script.run(5.0)
    script.cluster.machines[N1].files.capacity_bytes = None
    script.run(3.0)
    assert not _overwrite(script, 30)
    assert _machine(script).revision - _machine(script).compacted < 15


@pytest.mark.slow
def test_a_change_reader_starts_although_its_pin_cannot_be_written() -> None:
    script = _started(nodes=1)
    change_reader = followed(script, reads=False)
    script.run(1.0)
    leave_free(script.cluster, N1, 0)
    script.run(3.0)
    with patch.object(Changes, "_write", side_effect=OutcomeUnknown("no room")):
        change_reader.restart(reads=False)
        script.run_until(lambda: change_reader._reader.has_pinned, 3.0, "the first report is answered")


@pytest.mark.slow
def test_an_idle_shard_writes_nothing_while_its_bound_is_lowered() -> None:
    script = _started(N1, nodes=1)
    _overwrite(script, COUNT // 2)
    script.run(20.0)
    applied = _machine(script).applied
    script.run(20.0)
    assert _machine(script).applied == applied
    assert _machine(script).history_bytes() > SPARE_BYTES / 8
