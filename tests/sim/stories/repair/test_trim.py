"""When a node releases memory after a burst of writes, and when it does not."""

import pytest

from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.disk.trim import TrimSettings
from tests.sim.stages.script import N1, N2, N3, Script

SETTINGS = TrimSettings(interval_s=1.0, burst_records_min=50, quiet_records_max=10, memory_log_bytes_max=500)
VALUE = "v" * 1000


def started():
    script = Script()
    script.cluster.trim = SETTINGS
    script.start()
    script.lead(N1)
    script.run(5.0)
    return script


def log_bytes(script, name):
    return script.replica(name).core.log.bytes_held


@pytest.mark.slow
def test_after_a_burst_every_node_trims_once_and_a_power_cut_loses_nothing():
    script, released = started(), []
    for name in (N1, N2, N3):
        script.process(name).node.trim.release_memory = lambda name=name: released.append(name)
    written = script.fill(N1, 100, value=VALUE)
    assert log_bytes(script, N1) > 100_000
    script.run(15.0)
    assert sorted(released) == [N1, N2, N3]
    assert all(log_bytes(script, name) <= 500 for name in released)
    script.cut_power(N1, N2, N3)
    script.start()
    assert script.values(N2, written) == written
    script.check()


@pytest.mark.slow
def test_the_log_stays_until_a_peer_that_was_away_has_it():
    script = started()
    script.kill(N3)
    script.fill(N1, 100, value=VALUE)
    script.run(15.0)
    assert log_bytes(script, N1) > 100_000
    script.restart(N3)
    script.run_until(lambda: log_bytes(script, N3) > 100_000, 10.0, "it gets entries, not a snapshot")
    script.run(10.0)
    assert log_bytes(script, N1) <= 500


def test_few_writes_are_no_burst():
    script = started()
    script.fill(N1, 3, value=VALUE)
    script.run(15.0)
    assert log_bytes(script, N1) > 3000


@pytest.mark.slow
def test_nothing_is_trimmed_while_the_writes_go_on():
    script = started()
    for _ in range(16):
        script.fill(N1, 20, value=VALUE)
        script.run(0.5)
    assert log_bytes(script, N1) > 320_000


@pytest.mark.slow
def test_under_a_light_load_the_log_keeps_only_recent_entries_unless_a_peer_is_away():
    script = Script()
    script.cluster.trim = TrimSettings(interval_s=1.0, age_s=3.0)
    script.cluster.maintenance = MaintenanceSettings(flush_after_s=1.0)
    script.start()
    script.lead(N1)

    def write_for(seconds):
        for _ in range(seconds):
            script.fill(N1, 1, value=VALUE)
            script.run(1.0)

    write_for(15)
    assert all(2_000 < log_bytes(script, name) < 9_000 for name in (N1, N2, N3))
    script.fill(N1, 1, "small")
    heads = script.replica(N1).machine._heads
    assert heads.young or heads._old
    script.run(7.0)
    assert heads.young == heads._old == {}
    script.kill(N3)
    write_for(15)
    assert log_bytes(script, N1) > 15_000
