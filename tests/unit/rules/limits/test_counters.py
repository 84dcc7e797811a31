"""In-memory counters are bounded. Idle counters are evicted, but never counters near their limit."""

import tracemalloc
from threading import Lock

import pytest

from kvstore.rules.limits.counters import Counters
from kvstore.rules.limits.limit import BUCKETS, Algorithm, Limit
from tests.support.shares import few


class Clock:
    def __init__(self):
        self.now_ms = 5

        self.meanwhile = None
        """Simulates another thread that runs between reading a counter and charging it."""

    def __call__(self):
        meanwhile, self.meanwhile = self.meanwhile, None
        if meanwhile is not None:
            meanwhile()
        return self.now_ms * 1_000_000


@pytest.fixture
def clock():
    return Clock()


def counters_of(clock, bytes_max=1 << 20):
    return Counters(bytes_max, clock, Lock(), lambda seconds: None)


def limit_of(algorithm, rate=10):
    return Limit(algorithm, rate, 1000, rate if algorithm in BUCKETS else 0)


@pytest.mark.parametrize("algorithm", list(Algorithm))
def test_each_name_is_counted_apart(clock, algorithm):
    counters, limit = counters_of(clock), limit_of(algorithm, 3)
    assert [counters.charge("ann", limit).allowed for _ in range(4)] == [True, True, True, False]
    assert counters.charge("bob", limit).allowed
    counters.reset("ann")
    assert counters.charge("ann", limit, 3).allowed


@pytest.mark.parametrize("algorithm", few(list(Algorithm), 1))
def test_names_that_came_once_are_gone_three_periods_later(clock, algorithm):
    counters, limit = counters_of(clock, 1 << 30), limit_of(algorithm)
    for number in range(2000):
        counters.charge(f"name-{number}", limit)
    for _ in range(1600):
        clock.now_ms += 2
        counters.charge("ann", limit)
    assert len(counters) == 1
    counters.reset("ann")
    assert counters.bytes_reserved == 0


@pytest.mark.parametrize("algorithm", few(list(Algorithm), 1))
def test_made_up_names_push_out_nobody_above_half_of_the_limit(clock, algorithm):
    counters, limit = counters_of(clock, 30_000), limit_of(algorithm)
    for _ in range(6):
        counters.charge("ann", limit)
    for number in range(1000):
        assert counters.charge(f"name-{number}", limit).allowed
        assert counters.bytes_reserved <= counters.bytes_max
    assert counters.charge("ann", limit).remaining == 3
    assert len(counters) > 50


@pytest.mark.parametrize("before", [0, 1])
def test_a_check_overtaken_by_another_thread_is_evaluated_again(clock, before):
    counters, limit = counters_of(clock), limit_of(Algorithm.SLIDING_LOG, 3)
    for _ in range(before):
        counters.charge("ann", limit)
    clock.meanwhile = lambda: counters.charge("ann", limit)
    assert counters.charge("ann", limit).remaining == 1 - before


def test_a_counter_that_goes_while_it_is_charged_begins_anew(clock):
    counters, limit = counters_of(clock), limit_of(Algorithm.SLIDING_LOG, 3)
    counters.charge("ann", limit)
    clock.meanwhile = lambda: counters.reset("ann")
    assert counters.charge("ann", limit).remaining == 2
    assert len(counters) == 1


def test_when_all_are_above_half_a_newcomer_is_evaluated_and_not_remembered(clock):
    counters, limit = counters_of(clock, 10_000), limit_of(Algorithm.FIXED_WINDOW)
    for number in range(100):
        counters.charge(f"name-{number}", limit, 6)
    count = len(counters)
    assert [counters.charge("new", limit, 6).allowed for _ in range(2)] == [True, True]
    assert len(counters) == count
    assert not counters.charge("name-0", limit, 6).allowed


def test_a_log_above_half_of_its_limit_has_the_room_to_grow(clock):
    """An admitted request is always counted, however full the memory is."""
    counters, limit = counters_of(clock, 40_000), Limit(Algorithm.SLIDING_LOG, 1000, 1000)
    names = [f"name-{number}" for number in range(5)]
    for name in names:
        counters.charge(name, limit, 501)
    for number in range(200):
        counters.charge(f"made-up-{number}", limit)
    for name in names:
        assert [counters.charge(name, limit, 100).remaining for _ in range(4)] == [399, 299, 199, 99]
        assert not counters.charge(name, limit, 100).allowed
    assert counters.bytes_reserved <= counters.bytes_max


def test_a_changed_rate_keeps_the_books(clock):
    counters = counters_of(clock)
    for revision, rate in enumerate((10, 500, 20, 3000, 5)):
        counters.charge("ann", Limit(Algorithm.SLIDING_LOG, rate, 1000, revision=revision))
    counters.reset("ann")
    assert counters.bytes_reserved == 0


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Algorithm.SLIDING_LOG, Algorithm.TOKEN_BUCKET])
def test_the_bound_is_one_of_real_memory(clock, algorithm):
    tracemalloc.start()
    try:
        counters, limit = counters_of(clock, 300_000), limit_of(algorithm, 100)
        for number in range(2000):
            counters.charge(f"name-{number}", limit)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used <= counters.bytes_max
