"""Batches are built in slices."""

import pytest

from kvstore.base.runtime.turns import SLICE_S
from kvstore.service.keys.batch_queue import BatchQueue
from tests.support.fake_runtime import FakeRuntime


def test_a_turn_builds_a_burst_for_only_a_short_slice():
    """With the usual slice of a `Backlog`, bursts of small batches outrun the applying and time out."""
    runtime, scheduled, built = FakeRuntime(), [], []
    runtime.call_soon = scheduled.append
    queue = BatchQueue(runtime, waiting_max=100)

    def build(waited_s):
        runtime.time += 0.3 * SLICE_S
        built[-1] += 1

    built.append(0)
    for _ in range(20):
        queue.add(500, 0.4, lambda: True, build, pytest.fail)
    while scheduled:
        built.append(0)
        scheduled.pop()()
    assert built == [4] * 5
