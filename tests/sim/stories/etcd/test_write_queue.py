"""Calls of the etcd port at a leader whose write queue is long."""

import pytest

from kvstore.ports.etcd.api.messages import pb
from tests.sim.stages.etcd_ports import Stage
from tests.sim.stages.script import N1, N2
from tests.sim.world import slow_apply
from tests.support.etcd_calls import LocalCall, result_of


def fill_queue(stage, seconds):
    slow_apply.slow_down(stage.process(N1), 100_000)
    for _ in range(100 * seconds):
        stage.send(N1, "PUT", "/v1/kv/bulk", bytes(1000), {"KV-Timeout": "30s"})
        stage.run(0.002)


@pytest.fixture
def stage():
    stage = Stage()
    stage.call(N1, "Put", key=b"first")
    return stage


@pytest.mark.parametrize("via", [N1, N2], ids=["at the leader", "forwarded"])
@pytest.mark.parametrize("options", [{}, {"prev_kv": True}], ids=["in a shared command", "alone"])
def test_a_cancelled_put_is_dropped_and_the_others_are_written(stage, via, options):
    fill_queue(stage, 2)
    calls = [stage.begin(via, "Put", key=key, **options) for key in (b"x", b"y", b"z")]
    stage.run(0.2)
    calls[1].cancel()
    stage.run(3.0)
    assert all(each.result().header.revision for each in calls[::2])
    assert [each.key for each in stage.call(via, "Range", key=b"x", range_end=b"~").kvs] == [b"x", b"z"]


@pytest.mark.parametrize("via", [N1, N2], ids=["at the leader", "forwarded"])
def test_the_release_of_a_mutex_passes_and_other_deletes_wait(stage, via):
    lease = result_of(stage, LocalCall(stage.ports[via], "LeaseGrant", pb.LeaseGrantRequest(TTL=60))).ID
    stage.call(via, "Put", key=b"mutex/1", lease=lease)
    fill_queue(stage, 3)
    delete, release = (stage.begin(via, "DeleteRange", key=key) for key in (b"first", b"mutex/1"))
    stage.run(1.5)
    assert (release.result().deleted, delete.is_ended) == (1, False)
