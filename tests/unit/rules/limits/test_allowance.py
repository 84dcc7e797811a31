"""Allowances: their size, their lifetime, and the bound on what they can admit."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.rules.limits.algorithms import evaluate
from kvstore.rules.limits.allowance import Allowance, allot, life_ms, outstanding_limit
from kvstore.rules.limits.limit import Algorithm, Limit

LOG = Limit(Algorithm.SLIDING_LOG, 100, 60_000)


def test_how_long_an_allowance_holds():
    assert life_ms(LOG, 0.1) == 1000
    assert life_ms(Limit(Algorithm.SLIDING_LOG, 100, 1000), 0.1) == 100


@pytest.mark.parametrize(
    ("limit", "prefetch"),
    [
        (LOG, 0),
        (LOG, 0.01),
        (Limit(Algorithm.SLIDING_LOG, 100, 5), 0.1),
        (Limit(Algorithm.LEAKY_BUCKET, 100, 60_000, 100), 0.1),
    ],
)
def test_where_every_check_is_exact(limit, prefetch):
    assert outstanding_limit(limit, prefetch) is None
    assert allot(None, None, 5, limit, prefetch, 10) == (0, 0, None, None)


def test_processes_share_what_may_be_out():
    state = outstanding = None
    taken = []
    for _ in range(4):
        granted, _, state, outstanding = allot(state, outstanding, 5, LOG, 0.1, 3)
        taken.append(granted)
    assert taken == [3, 2, 0, 0]
    assert evaluate(state, 5, LOG)[0].remaining == 94


def test_half_of_what_is_left_stays_for_others():
    _, state = evaluate(None, 5, LOG, 96)
    assert allot(state, None, 5, LOG, 0.1, 5).granted == 2
    _, state = evaluate(None, 5, LOG, 99)
    assert allot(state, None, 5, LOG, 0.1, 5).granted == 0


def test_no_allowance_outlives_a_fixed_window():
    window = Limit(Algorithm.FIXED_WINDOW, 100, 60_000)
    _, state = evaluate(None, 0, window)
    assert allot(state, None, 59_700, window, 0.1, 2).life_ms == 300


def test_demand_decides_how_much_is_wanted():
    allowance, now_ms = Allowance(100), 0
    for now_ms in range(0, 200, 10):
        assert not allowance.spend(1, lambda: now_ms)  # noqa: B023
    assert allowance.wanted(now_ms) == 10
    for now_ms in range(200, 600, 50):
        allowance.spend(1, lambda: now_ms)  # noqa: B023
    assert allowance.wanted(now_ms) == 0


def test_the_next_one_is_due_while_one_lasts():
    allowance, now_ms = Allowance(1000), 0
    for now_ms in range(0, 1000, 10):
        allowance.spend(1, lambda: now_ms)  # noqa: B023
    allowance.add(100, 1000, asked_ms=1000, now_ms=1000)
    assert allowance.spend(85, lambda: 1700)
    assert not allowance.is_low
    assert allowance.spend(1, lambda: 1800)
    assert allowance.is_low
    assert allowance.wanted(1800) == 100
    allowance.add(100, 1000, asked_ms=1800, now_ms=1800)
    assert allowance.spend(95, lambda: 2000)
    assert allowance.is_low
    assert allowance.wanted(2000) == 95 * 5, "at the pace at which it was used up"


def test_at_the_end_of_a_fixed_window_the_next_one_is_not_due_before():
    allowance = Allowance(1000)
    allowance.add(100, 200, asked_ms=1000, now_ms=1000)
    assert allowance.spend(1, lambda: 1199)
    assert not allowance.is_low


def test_what_is_held_is_spent_within_its_life():
    allowance = Allowance(100)
    allowance.add(3, 100, asked_ms=1000, now_ms=1000)
    assert [allowance.spend(2, lambda: 1050) for _ in range(2)] == [True, False]
    assert allowance.spend(1, lambda: 1099)
    allowance.add(3, 100, asked_ms=1000, now_ms=1000)
    assert not allowance.spend(1, lambda: 1100)
    assert allowance.left == 0


@pytest.mark.slow
@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    st.sampled_from([Algorithm.SLIDING_LOG, Algorithm.TOKEN_BUCKET]),
    st.sampled_from([0.1, 0.3, 0.5]),
    st.lists(st.tuples(st.integers(0, 12), st.integers(0, 2), st.integers(1, 6)), max_size=120),
)
def test_any_period_admits_at_most_the_limit_and_what_may_be_out(algorithm, prefetch, arrivals):
    """Three processes fetch the largest allowances that they can, and spend them as late as allowed."""
    limit = Limit(algorithm, 20, 100, 20 if algorithm is Algorithm.TOKEN_BUCKET else 0)
    state = outstanding = None
    processes = [Allowance(life_ms(limit, prefetch)) for _ in range(3)]
    admitted, now_ms = [], 0
    for gap, number, wanted in arrivals:
        now_ms += gap
        process = processes[number]
        if process.spend(1, lambda: now_ms):  # noqa: B023
            admitted.append(now_ms)
        else:
            verdict, state = evaluate(state, now_ms, limit)
            if verdict.allowed:
                admitted.append(now_ms)
        if process.is_low:
            granted, life, state, outstanding = allot(state, outstanding, now_ms, limit, prefetch, wanted)
            if granted:
                process.add(granted, life, now_ms, now_ms)
    most = limit.rate + limit.burst + int(limit.rate * prefetch)
    for start in admitted:
        assert sum(start <= at < start + limit.period_ms for at in admitted) <= most
