"""Writes are sent together while many are in flight, and at once while few are."""

import pytest

from kvstore.base.runtime.batching import WRITES_MIN
from kvstore.store import commands
from kvstore.wire import peer
from tests.support.host_group import N1, N2, HostGroup, result_of


def after_a_batch_of(count: int):
    """n2 has sent a batch of writes that is not answered yet."""
    group = HostGroup()
    group.lead(N1)
    group.network.faults.delay_low = group.network.faults.delay_high = 0.002
    batch = [group.write(N2, commands.incr(b"n")) for _ in range(count)]
    group.run(0.0005)
    return group, batch, group.watch(peer.ForwardWrite)


@pytest.mark.parametrize(
    ("under_way", "more", "leaving"),
    [
        (WRITES_MIN - 1, 1, 1),
        (WRITES_MIN, 2 * WRITES_MIN - 1, 0),
        (WRITES_MIN, 2 * WRITES_MIN, 2 * WRITES_MIN),
    ],
)
def test_writes_wait_behind_many_until_they_are_twice_as_many(under_way, more, leaving) -> None:
    group, _, forwards = after_a_batch_of(under_way)
    for _ in range(more):
        group.write(N2, commands.incr(b"n"))
    group.run(0.0005)
    assert len(forwards) == leaving


def test_waiting_writes_leave_with_the_answer_to_the_batch_as_one_entry_and_in_their_order() -> None:
    group, batch, forwards = after_a_batch_of(WRITES_MIN)
    before = group[N1].replica().core.last_index
    later = []
    for _ in range(3):
        later.append(group.write(N2, commands.incr(b"n")))
        group.run(0.001)
    batch[-1].wait()
    group.run(0.0005)
    assert len(forwards) == 3
    assert [result_of(write.wait())[2] for write in later] == [WRITES_MIN + 1, WRITES_MIN + 2, WRITES_MIN + 3]
    assert group[N1].replica().core.last_index == before + 2
