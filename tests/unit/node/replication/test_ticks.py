"""The steady clock, by which followers measure their promises."""

import pytest

from kvstore.node.replication.ticks import Ticks


@pytest.mark.parametrize(("at", "steady_s"), [(10.05, 0.05), (10.049, 0.049), (99.0, 0.05)])
def test_a_tick_counts_neither_more_than_its_timer_nor_more_than_the_clock(
    at: float, steady_s: float
) -> None:
    ticks = Ticks(0.05)
    ticks.start(10.0)
    ticks.begin(at)
    assert ticks.steady_s == pytest.approx(steady_s)
    ticks.plan_next(at)
    assert ticks.steady_at(at + 0.01) == pytest.approx(steady_s + 0.01)
