"""Planted bugs of values that have records of their own."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.store.kv import large_values, mvcc
from tests.sim.planted.plant import planted


@planted(
    0,
    "a touch hands the value that it keeps to compaction",
    shown_by="tests/sim/stories/redis/test_large_values.py::test_a_touched_value_outlives_the_history",
    sign="the value is lost",
)
def touch_releases_its_value() -> Iterator[None]:
    write_head = mvcc.write_head

    def releasing(batch, key, old, value, attributes):
        if value is None:
            large_values.release(batch, old)
        return write_head(batch, key, old, value, attributes)

    with patch.object(mvcc, "write_head", releasing):
        yield
