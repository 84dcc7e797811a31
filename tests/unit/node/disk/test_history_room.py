"""How much history a disk has room for, and how its shards share that."""

import pytest

from kvstore.node.disk.history_room import fair_bound, room_for_history
from kvstore.node.disk.maintenance import MIB


@pytest.mark.parametrize(
    ("history", "live", "free", "room"),
    [
        (200, 0, 520, 200),
        (200, 80, 520, 160),
        (1000, 0, 320, 744),
        (1000, 5000, 320, 744),
        (100, 0, 160, 25),
        (100, 80, 160, 10),
    ],
)
def test_history_leaves_room_for_a_rewrite_above_a_full_disk(history, live, free, room):
    assert room_for_history(history * MIB, live * MIB, free * MIB, 160 * MIB) == room * MIB


def test_history_has_no_room_on_a_disk_that_is_full_without_it():
    assert room_for_history(60, 0, 100, 160) is None


@pytest.mark.parametrize(
    ("sizes", "bound"),
    [([500], 100), ([0, 10, 500], 90), ([500, 10, 80], 45), ([10, 20], 90), ([9] * 200, 1)],
)
def test_only_the_largest_histories_lose(sizes, bound):
    assert fair_bound(sizes, 100) == bound
