"""How much history a disk has room for, and how its shards share that."""

import pytest

from kvstore.node.disk.history_room import fair_bound, room_for_history


@pytest.mark.parametrize(
    ("history", "free", "room"),
    [(1000, 320, 1000), (1000, 200, 880), (1000, 0, 680), (100, 160, 50), (10, 152, 10), (60, 100, None)],
)
def test_history_leaves_a_margin_above_a_full_disk(history, free, room):
    assert room_for_history(history, free, 160) == room


@pytest.mark.parametrize(
    ("sizes", "bound"),
    [([500], 100), ([0, 10, 500], 90), ([500, 10, 80], 45), ([10, 20], 90), ([9] * 200, 1)],
)
def test_only_the_largest_histories_lose(sizes, bound):
    assert fair_bound(sizes, 100) == bound
