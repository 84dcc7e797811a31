"""The rate limit checker detects violations, and accepts correct histories."""

import pytest

from chaos.checkers.limits import check_limits, check_share, result_of
from chaos.history import Operation

RATE, PERIOD_MS = 3, 1000


def check(
    at_ms: int,
    spent: int,
    *,
    allowed: bool = True,
    cost: int = 1,
    kind: str = "check",
    rate: int = RATE,
    revision: int = 1,
) -> Operation:
    counter = {
        "at_ms": at_ms,
        "rate": rate,
        "spent": spent,
        "after_ms": at_ms - PERIOD_MS,
        "revision": revision,
    }
    argument = {"cost": cost, "subjects": {"api": "ann"}}
    result = {"allowed": allowed, "counters": {"api": counter}}
    return Operation(0, kind, "ann", argument, at_ms / 1000, at_ms / 1000, "ok", result)


def lost(at_ms: int, cost: int = 1) -> Operation:
    return Operation(0, "check", "ann", {"cost": cost, "subjects": {"api": "ann"}}, at_ms / 1000)


def refused(at_ms: int) -> Operation:
    return check(at_ms, 3, allowed=False)


def before_the_policy(at_ms: int, *, has_copies: bool = True) -> Operation:
    operation = check(at_ms, 0)
    operation.result["counters"].clear()
    operation.argument["has_copies"] = has_copies
    return operation


def after_a_failed_attempt(at_ms: int, spent: int, subjects: dict[str, str]) -> Operation:
    operation = check(at_ms, spent)
    operation.argument.update(undone=1, subjects=subjects)
    operation.invoked = 0.0
    return operation


def test_a_failed_attempt_counts_until_its_refund_only_with_several_counters() -> None:
    """Seed 260: one shard charged, the other had no leader, and the retry came before the refund."""
    assert check_limits([after_a_failed_attempt(5, 2, {"api": "ann", "ip": "::1"})]) == []
    assert check_limits([after_a_failed_attempt(5, 3, {"api": "ann", "ip": "::1"})])
    assert check_limits([after_a_failed_attempt(5, 2, {"api": "ann"})])


RIGHT = {
    "a late copy meets a new policy (seeds 222, 361)": [before_the_policy(0), check(5, 2)],
    "to the limit and on": [
        check(0, 1),
        check(5, 2),
        check(9, 3),
        refused(10),
        check(1000, 3),
        check(1005, 3),
    ],
    "at one moment": [check(0, 2), check(0, 1), check(0, 3)],
    "an unknown one counts": [check(0, 1), lost(2), check(5, 3)],
    "or does not": [check(0, 1), lost(2), check(5, 2)],
    "new numbers": [check(0, 1), check(5, 2, revision=2, rate=2), check(9, 3, revision=3, rate=9)],
    "looked at after the limit was lowered": [
        check(0, 3, cost=3),
        check(5, 2, kind="peek", rate=2, revision=2),
    ],
    "looked at": [check(0, 2, cost=2), check(3, 2, kind="peek")],
}

WRONG = {
    "charged without a copy": ([before_the_policy(0, has_copies=False), check(5, 2)], "though only 1"),
    "a late copy is charged twice": ([before_the_policy(0), check(5, 3)], "though only 1"),
    "too many": ([check(at, spent) for spent, at in enumerate((0, 1, 2, 999), start=1)], "4 admitted"),
    "forgotten": ([check(0, 2, cost=2), check(5, 1)], "though 3 were"),
    "charged twice": ([check(0, 1), check(5, 3)], "though only 2"),
    "a refused one is charged": ([check(0, 3, cost=3), refused(10), check(1000, 2)], "though only 1"),
    "seen when looked at": ([check(0, 2, cost=2), check(3, 1, kind="peek")], "1 count"),
    "an older policy": ([check(0, 1, revision=2), check(5, 2, revision=1)], "after 2"),
}


@pytest.mark.parametrize("name", RIGHT)
def test_finds_nothing_in_what_is_right(name: str) -> None:
    assert check_limits(RIGHT[name]) == []


@pytest.mark.parametrize("name", WRONG)
def test_finds_what_is_wrong(name: str) -> None:
    history, sign = WRONG[name]
    assert sign in check_limits(history)[0]


@pytest.mark.parametrize(("passed", "faults"), [(30, 0), (28, 1)])
def test_wants_nearly_all_admitted_when_many_ask(passed: int, faults: int) -> None:
    history = [check(at_ms=100 * number, spent=0, allowed=number % 101 * 1 < passed) for number in range(101)]
    assert len(check_share(history, "api", PERIOD_MS)) == faults


def test_what_a_full_bucket_could_not_save_up_in_an_outage_is_not_missed() -> None:
    history = [
        check(at_ms=start_ms + 10 * number, spent=0, allowed=number % 30 == 0)
        for start_ms in (0, 35_000)
        for number in range(501)
    ]
    assert check_share(history, "api", PERIOD_MS) == []


def test_too_few_checks_prove_nothing() -> None:
    assert check_share([check(0, 1), check(100_000, 1)], "api", PERIOD_MS) == []


@pytest.mark.parametrize(("peek_ms", "is_wrong"), [(1_200, False), (900, True)])
def test_a_peek_may_find_no_window_only_after_the_last_one_has_ended(peek_ms: int, is_wrong: bool) -> None:
    def answered(kind: str, at_ms: int, remaining: int, reset_ms: int) -> Operation:
        limit = {"policy": "w", "period_ms": 1_000, "limit": 5, "revision": 1}
        limit |= {"remaining": remaining, "reset_ms": reset_ms}
        result = result_of({"allowed": True, "at_ms": at_ms, "limits": [limit]}, ["w"])
        return Operation(0, kind, "ann", {"cost": 1, "subjects": {"w": "ann"}}, at_ms, at_ms, "ok", result)

    history = [
        answered("check", 0, 4, 1_000),
        answered("check", 800, 3, 200),
        answered("peek", peek_ms, 5, 0),
    ]
    assert bool(check_limits(history)) == is_wrong
