"""Txns that sort the same range, as those of Go's Mutex, leave room in the log for other writes."""

from itertools import permutations

import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.errors import NoLeader
from kvstore.ports.etcd.service.sorting_writes import RUNNING_MAX
from kvstore.store.etcd.tree import ASCENDING, BY_CREATE
from tests.sim.stages.etcd_ports import Stage
from tests.sim.stages.script import N1, N2
from tests.support.etcd_calls import secured_etcd
from tests.support.users import add_user, token_of


def enqueue(stage, node, name, number):
    return stage.begin(node, "Txn", success=requests_of(name, number))


def requests_of(name, number):
    owner = {"key": name + b"/", "range_end": name + b"0", "sort_order": ASCENDING, "sort_target": BY_CREATE}
    put = {"key": b"%b/%d" % (name, number)}
    return [{"request_put": put}, {"request_range": owner | {"limit": 1}}]


def test_another_mutex_passes_the_crowd_and_a_caller_that_left_writes_nothing():
    stage = Stage()
    crowd = [enqueue(stage, N1, b"m", number) for number in range(3 * RUNNING_MAX)]
    crowd.pop(RUNNING_MAX).cancel()
    other = enqueue(stage, N1, b"other", 0)
    stage.run_until(lambda: all(each.is_ended for each in crowd), 5.0, "all are queued")
    crowd.insert(RUNNING_MAX, other)
    revisions = [each.result().header.revision for each in crowd]
    assert revisions == list(range(revisions[0], revisions[0] + len(crowd)))
    assert not stage.ports[N1].service.keys._sorting_writes._lines


@pytest.mark.slow
def test_without_a_leader_the_whole_line_fails_after_one_timeout():
    stage = Stage()
    stage.part(N2)
    crowd = [enqueue(stage, N2, b"m", number) for number in range(4 * RUNNING_MAX)]
    stage.run(stage.ports[N2].request_s + 0.5)
    assert all(each.failure for each in crowd)


@pytest.mark.slow
def test_a_line_that_moves_causes_no_timeout(monkeypatch):
    stage = Stage()
    space = stage.ports[N1].service.space
    write_all = space.write_all
    monkeypatch.setattr(space, "write_all", lambda *args: stage.world.after(2.0, lambda: write_all(*args)))
    crowd = [enqueue(stage, N1, b"m", number) for number in range(4 * RUNNING_MAX)]
    stage.run(9.0)
    assert all(each.result().succeeded for each in crowd)


@pytest.mark.parametrize("error", [None, NoLeader("none is elected")])
def test_a_grant_that_ends_during_the_wait_allows_no_write(monkeypatch, error):
    node = secured_etcd(ann=["etcd-read m", "etcd-write m"])
    node.call("Txn", success=requests_of(b"m", 0), token=token_of("ann"))
    space, gate = node.port.service.space, Promise()
    write = space.write

    async def write_late(*arguments):
        if not gate.is_done:
            await gate
        return await write(*arguments)

    monkeypatch.setattr(space, "write", write_late)
    for _ in range(RUNNING_MAX):
        node.open("Txn", success=requests_of(b"m", 0), token=token_of("root"))
    last = node.open("Txn", success=requests_of(b"m", 1), token=token_of("ann"))
    add_user(node, "ann", "etcd-read m", by="root")
    node.runtime.run(0.5)
    assert not last.is_ended
    gate.settle(None, error)
    node.runtime.run(0.5)
    assert "permission denied" in str(last.failure)
    assert not node.call("Range", key=b"m/1", token=token_of("root")).kvs


def test_over_a_far_link_more_callers_share_a_round_trip():
    stage = Stage()
    stage.network.delays.update(dict.fromkeys(permutations(stage.ports, 2), 0.075))
    stage.run(6.0)
    crowd = [enqueue(stage, N2, b"m", number) for number in range(4 * RUNNING_MAX)]
    stage.run(0.55)
    assert all(each.is_ended and each.result().succeeded for each in crowd)
