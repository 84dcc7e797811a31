"""Checks each algorithm by listing its admissions, and counting them in every period."""

from itertools import accumulate

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.errors import Corrupt
from kvstore.rules.limits.algorithms import Charge, end_ms, evaluate, evaluate_all, refund, spent_permille
from kvstore.rules.limits.limit import BUCKETS, Algorithm, Limit, unpack_limit

START_MS = 1_700_000_000_000
ALGORITHMS = list(Algorithm)


@st.composite
def limits(draw, algorithms=tuple(Algorithm)):
    algorithm = draw(st.sampled_from(algorithms))
    burst = draw(st.integers(1, 12)) if algorithm in BUCKETS else 0
    return Limit(algorithm, draw(st.integers(1, 12)), draw(st.integers(1, 60)), burst)


quick = settings(max_examples=80, deadline=None, derandomize=True)
requests = st.lists(
    st.tuples(st.one_of(st.just(0), st.integers(0, 5), st.integers(0, 90)), st.integers(1, 4)), max_size=40
)
"""Pairs of the time since the previous request (often zero) and the cost."""


def run(limit, arrivals, state=None):
    """The admitted requests, as (time, cost, delay)."""
    admitted = []
    times = accumulate((gap for gap, _ in arrivals), initial=START_MS)
    next(times)
    for now_ms, (_, cost) in zip(times, arrivals, strict=True):
        verdict, state = evaluate(state, now_ms, limit, cost)
        if verdict.allowed:
            admitted.append((now_ms, cost, verdict.delay_ms))
    return admitted


def most_in_a_period(admitted, period_ms):
    """The fullest period begins with an admission, so only such periods are counted."""
    return max(
        (sum(cost for at, cost, *_ in admitted if start <= at < start + period_ms) for start, *_ in admitted),
        default=0,
    )


def most_ever(limit):
    match limit.algorithm:
        case Algorithm.SLIDING_LOG:
            return limit.rate
        case Algorithm.SLIDING_COUNTER | Algorithm.FIXED_WINDOW:
            return 2 * limit.rate - 1
        case Algorithm.TOKEN_BUCKET | Algorithm.LEAKY_BUCKET:
            return limit.rate + limit.burst


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_clock_may_begin_at_zero(algorithm):
    limit = Limit(algorithm, 2, 1000, 2 if algorithm in BUCKETS else 0)
    state = None
    for _ in range(2):
        _, state = evaluate(state, 0, limit)
    assert not evaluate(state, 100, limit)[0].allowed
    assert evaluate(state, 2000, limit, 2)[0].allowed


@pytest.mark.slow
@quick
@given(limits(), requests)
def test_no_period_admits_more_than_the_algorithm_promises(limit, arrivals):
    assert most_in_a_period(run(limit, arrivals), limit.period_ms) <= most_ever(limit)


@pytest.mark.slow
@quick
@given(limits([Algorithm.SLIDING_LOG]), requests)
def test_a_sliding_log_refuses_only_what_would_exceed_the_rate(limit, arrivals):
    now_ms, state, admitted = START_MS, None, []
    for gap, cost in arrivals:
        now_ms += gap
        verdict, state = evaluate(state, now_ms, limit, cost)
        spent = sum(cost for at, cost in admitted if at > now_ms - limit.period_ms)
        assert verdict.allowed == (spent + cost <= limit.rate)
        assert verdict.remaining == limit.rate - spent - (cost if verdict.allowed else 0)
        if verdict.allowed:
            admitted.append((now_ms, cost))


def test_a_log_goes_on_for_years():
    """The log stores times in 32 bits, which wrap around after 49 days."""
    day_ms = 86_400_000
    limit, state = Limit(Algorithm.SLIDING_LOG, 31, 31 * day_ms), None
    for day in range(400):
        verdict, state = evaluate(state, START_MS + day * day_ms, limit)
        assert (verdict.allowed, verdict.remaining) == (True, max(0, 30 - day))
        assert not evaluate(state, START_MS + day * day_ms, limit, 31)[0].allowed
    assert end_ms(state) == START_MS + (399 + 31) * day_ms


@pytest.mark.slow
@quick
@given(limits([Algorithm.LEAKY_BUCKET]), requests)
def test_a_leaky_bucket_lets_no_more_than_its_rate_set_out_in_a_period(limit, arrivals):
    admitted = run(limit, [(gap, 1) for gap, _ in arrivals])
    out = [(at + delay, 1) for at, _, delay in admitted]
    assert most_in_a_period(out, limit.period_ms) <= limit.rate


@pytest.mark.slow
@quick
@given(limits(), requests, st.integers(0, 70), st.integers(1, 12))
def test_retry_after_is_the_first_moment_at_which_the_same_request_passes(limit, arrivals, gap, cost):
    cost = min(cost, limit.capacity)
    state, now_ms = None, START_MS
    for each, each_cost in [*arrivals, (gap, cost)]:
        now_ms += each
        before, (verdict, state) = state, evaluate(state, now_ms, limit, each_cost)
    if verdict.allowed:
        assert verdict.retry_after_ms == 0
        return
    assert state is before
    assert verdict.retry_after_ms > 0
    assert evaluate(state, now_ms + verdict.retry_after_ms, limit, cost)[0].allowed
    assert not evaluate(state, now_ms + verdict.retry_after_ms - 1, limit, cost)[0].allowed


@pytest.mark.slow
@quick
@given(limits(), requests)
def test_a_state_may_go_when_it_ends_and_not_before(limit, arrivals):
    state, now_ms = None, START_MS
    for gap, cost in arrivals:
        now_ms += gap
        verdict, state = evaluate(state, now_ms, limit, cost)
        if state is None:
            continue
        if cost > limit.capacity and end_ms(state) <= now_ms:
            # A sliding counter refuses a cost that can never pass with a full period, even if nothing counts.
            assert 0 <= verdict.reset_ms <= limit.period_ms
        else:
            assert max(now_ms, end_ms(state)) == now_ms + verdict.reset_ms
    if state is None:
        return
    end = end_ms(state)
    assert evaluate(state, max(now_ms, end), limit, limit.capacity)[0].allowed
    if end > now_ms:
        assert not evaluate(state, end - 1, limit, limit.capacity)[0].allowed


@pytest.mark.slow
@quick
@given(limits(), requests, requests, st.integers(1, 12), st.integers(1, 12))
def test_a_change_of_the_rate_forgets_nothing(old, before, after, rate, burst):
    """The admissions under both rates together stay within the bound of the higher rate."""
    new = Limit(old.algorithm, rate, old.period_ms, burst if old.burst else 0, revision=1)
    state, now_ms, admitted = None, START_MS, []
    for limit, arrivals in ((old, before), (new, after)):
        for gap, cost in arrivals:
            now_ms += gap
            verdict, state = evaluate(state, now_ms, limit, cost)
            if verdict.allowed:
                admitted.append((now_ms, cost))
    higher = Limit(old.algorithm, max(old.rate, new.rate), old.period_ms, max(old.burst, new.burst))
    assert most_in_a_period(admitted, old.period_ms) <= most_ever(higher)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_lower_rate_counts_what_the_higher_one_admitted(algorithm):
    burst = 8 if algorithm in BUCKETS else 0
    _, state = evaluate(None, START_MS, Limit(algorithm, 8, 1000, burst), 6)
    lower = Limit(algorithm, 4, 1000, burst // 2, revision=1)
    verdict, same = evaluate(state, START_MS, lower)
    assert not verdict.allowed
    assert verdict.remaining == 0
    assert same is state
    higher = Limit(algorithm, 10, 1000, 10 if burst else 0, revision=1)
    verdict, state = evaluate(state, START_MS, higher)
    assert (verdict.allowed, verdict.remaining) == (True, 3)
    assert unpack_limit(state) == higher


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_longer_period_counts_what_the_shorter_one_admitted(algorithm):
    burst = 8 if algorithm in BUCKETS else 0
    _, state = evaluate(None, START_MS, Limit(algorithm, 8, 1000, burst), 6)
    verdict, _ = evaluate(state, START_MS, Limit(algorithm, 8, 60_000, burst, revision=1))
    assert (verdict.allowed, verdict.remaining) == (True, 1)


def test_another_algorithm_begins_at_zero():
    _, state = evaluate(None, START_MS, Limit(Algorithm.SLIDING_LOG, 5, 1000), 5)
    verdict, state = evaluate(state, START_MS, Limit(Algorithm.FIXED_WINDOW, 5, 1000, revision=1), 5)
    assert verdict.allowed
    assert unpack_limit(state).algorithm is Algorithm.FIXED_WINDOW


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_counter_never_goes_back_to_an_older_policy(algorithm):
    newer = Limit(Algorithm.SLIDING_LOG, 2, 1000, revision=7)
    older = Limit(algorithm, 100, 1000, 100 if algorithm in BUCKETS else 0, revision=6)
    _, state = evaluate(None, START_MS, newer)
    verdict, state = evaluate(state, START_MS, older)
    assert (verdict.allowed, verdict.remaining) == (True, 0)
    verdict, state = evaluate(state, START_MS, older)
    assert not verdict.allowed
    assert unpack_limit(state) == newer


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_cost_above_the_whole_limit_is_refused_whatever_the_state(algorithm):
    limit = Limit(algorithm, 5, 1000, 5 if algorithm in BUCKETS else 0)
    _, spent = evaluate(None, START_MS, limit)
    for state in (None, spent):
        for later_ms in (0, 1000, 5000):
            verdict, after = evaluate(state, START_MS + later_ms, limit, 6)
            assert not verdict.allowed
            assert verdict.retry_after_ms > 0
            assert verdict.reset_ms >= 0
            assert after is state


@pytest.mark.slow
@quick
@given(limits(), requests, st.data())
def test_what_is_given_back_lets_no_period_admit_more(limit, arrivals, data):
    """A refunded charge does not count as admitted; all other charges stay within the bound."""
    state, now_ms, admitted = None, START_MS, []
    for gap, cost in arrivals:
        now_ms += gap
        verdict, state = evaluate(state, now_ms, limit, cost)
        if verdict.allowed:
            admitted.append((now_ms, cost))
        if admitted and data.draw(st.integers(0, 3)) == 0:
            at_ms, cost = admitted.pop(data.draw(st.integers(0, len(admitted) - 1)))
            state = refund(state, now_ms, limit, cost, at_ms)
    # The first request of a fixed window may be the refunded request.
    most = most_ever(limit) + (limit.algorithm is Algorithm.FIXED_WINDOW)
    assert most_in_a_period(admitted, limit.period_ms) <= most


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_what_is_given_back_at_once_is_free_again(algorithm):
    limit = Limit(algorithm, 5, 1000, 5 if algorithm in BUCKETS else 0)
    _, state = evaluate(None, START_MS, limit, 2)
    _, state = evaluate(state, START_MS + 10, limit, 3)
    state = refund(state, START_MS + 10, limit, 3, START_MS + 10)
    verdict, _ = evaluate(state, START_MS + 10, limit, 3)
    assert verdict.allowed
    assert not evaluate(state, START_MS + 10, limit, 4)[0].allowed


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_the_only_charge_given_back_leaves_nothing_spent(algorithm):
    limit = Limit(algorithm, 5, 1000, 5 if algorithm in BUCKETS else 0)
    _, state = evaluate(None, START_MS, limit, 3)
    state = refund(state, START_MS, limit, 3, START_MS)
    assert evaluate(state, START_MS, limit, 5)[0].allowed


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_what_counts_no_more_is_not_given_back(algorithm):
    limit = Limit(algorithm, 5, 1000, 5 if algorithm in BUCKETS else 0)
    _, state = evaluate(None, START_MS, limit, 5)
    now_ms = START_MS + 2000
    _, state = evaluate(state, now_ms, limit, 5)
    assert not evaluate(refund(state, now_ms, limit, 5, START_MS), now_ms, limit)[0].allowed


def test_nobody_sets_out_before_the_turn():
    limit = Limit(Algorithm.LEAKY_BUCKET, 3, 1000, burst=3)
    assert [delay for *_, delay in run(limit, [(0, 1)] * 3)] == [0, 334, 667]


def test_after_a_change_nothing_is_given_back():
    old, new = (Limit(Algorithm.FIXED_WINDOW, 5, 1000, revision=revision) for revision in (1, 2))
    _, state = evaluate(None, START_MS, new, 5)
    assert refund(state, START_MS, old, 5, START_MS) is state
    assert refund(None, START_MS, old, 5, START_MS) is None


def test_all_counters_are_charged_or_none():
    wide, narrow = Limit(Algorithm.SLIDING_LOG, 10, 1000), Limit(Algorithm.FIXED_WINDOW, 2, 1000)
    is_allowed, outcomes = evaluate_all([Charge(None, wide, 2), Charge(None, narrow, 2)], START_MS)
    assert is_allowed
    assert [verdict.remaining for verdict, _ in outcomes] == [8, 0]
    states = [state for _, state in outcomes]
    later_ms = START_MS + 100
    is_allowed, outcomes = evaluate_all([Charge(states[0], wide, 1), Charge(states[1], narrow, 1)], later_ms)
    assert not is_allowed
    assert [(verdict.allowed, verdict.remaining, verdict.reset_ms) for verdict, _ in outcomes] == [
        (True, 8, 900),
        (False, 0, 900),
    ]
    assert [state for _, state in outcomes] == states


@pytest.mark.parametrize(
    ("rate", "period_ms"), [(1, 86_400_000), (10_000_000, 1000), (10**12, 86_400_000), (7, 31 * 86_400_000)]
)
def test_a_token_bucket_is_exact_at_any_rate(rate, period_ms):
    limit = Limit(Algorithm.TOKEN_BUCKET, rate, period_ms, burst=rate)
    verdict, state = evaluate(None, START_MS, limit, rate)
    assert (verdict.allowed, verdict.remaining, verdict.reset_ms) == (True, 0, period_ms)
    verdict, _ = evaluate(state, START_MS + period_ms // 2, limit, rate)
    assert (verdict.remaining, verdict.retry_after_ms) == (rate // 2, period_ms // 2)
    assert evaluate(state, START_MS + period_ms, limit, rate)[0].allowed


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_how_much_is_spent(algorithm):
    limit = Limit(algorithm, 10, 1000, 10 if algorithm in BUCKETS else 0)
    _, state = evaluate(None, START_MS, limit, 4)
    assert spent_permille(state, START_MS) == 400
    assert spent_permille(evaluate(state, START_MS, limit, 6)[1], START_MS) == 1000
    assert spent_permille(state, end_ms(state)) == 0


@pytest.mark.parametrize(
    ("algorithm", "body"),
    [
        (Algorithm.SLIDING_LOG, "0000018bcfe56800" + "00000000" * 2 + "00000064"),
        (Algorithm.SLIDING_COUNTER, "0000018bcfe56800" + "0000000000000003" + "0000000000000000"),
        (Algorithm.FIXED_WINDOW, "0000018bcfe56800" + "0000000000000003"),
        (Algorithm.TOKEN_BUCKET, "00000000" + "00000dea4f10b3b8"),
        (Algorithm.LEAKY_BUCKET, "00000000" + "00000dea4f10b3b8"),
    ],
)
def test_states_keep_their_bytes(algorithm, body):
    """States are stored on disk, so a new encoding needs a new algorithm number."""
    limit = Limit(algorithm, 9, 1000, 8 if algorithm in BUCKETS else 0, revision=7)
    _, state = evaluate(None, START_MS, limit, 2)
    _, state = evaluate(state, START_MS + 100, limit, 1)
    numbers = f"{algorithm:02x}" + f"{7:016x}" + f"{9:016x}" + f"{1000:08x}" + f"{limit.burst:016x}"
    assert state.hex() == numbers + body


def test_a_state_of_an_unknown_algorithm_is_not_guessed_at():
    with pytest.raises(Corrupt, match="algorithm 99"):
        unpack_limit(b"\x63" + bytes(28))
